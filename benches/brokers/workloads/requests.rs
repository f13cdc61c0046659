//! The rate of requests and replies on RabbitMQ. The callers and the worker share one process.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions};
use lapin::types::ShortString;
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use windlass::codec::Raw;
use windlass::{Broker, Context, QueueConsumer};

use super::publish::{numbers, warm_up_and_measure};
use crate::job::{Job, Task};
use crate::meter::Measurement;
use crate::report;
use crate::stage::Stage;
use crate::traffic::sized_body;

const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Case {
    callers: usize,
    bytes: usize,
    /// True if lapin also answers the calls of windlass.
    has_plain_worker: bool,
    time: Duration,
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let sides = stage.sides();
    let usual =
        Case { callers: 64, bytes: 200, has_plain_worker: false, time: stage.options.turn_time() / 2 };
    for (name, case) in [
        ("64 callers", usual),
        ("64, lapin replies", Case { has_plain_worker: true, ..usual }),
        ("1 caller", Case { callers: 1, ..usual }),
        ("2,000 callers", Case { callers: 2_000, ..usual }),
        ("64 callers, 32 kB", Case { bytes: 32_000, ..usual }),
    ] {
        let results = stage.compare(&sides, Task::Requests(case), stage.options.turns()).await;
        report::rates(stage, name, &sides, &results);
    }
}

pub(crate) async fn run(job: &Job, case: Case) -> Measurement {
    let plain_worker = match job.is_plain || case.has_plain_worker {
        true => Some(tokio::spawn(serve(job.clone(), case.callers))),
        false => None,
    };
    let measurement = if job.is_plain {
        let caller = PlainCaller::connect(job).await;
        measure_calls(case, |number, body| caller.call(&job.queue, number, body)).await
    } else {
        let broker = job.open().await;
        let _worker = match plain_worker {
            Some(_) => None,
            None => {
                let worker = QueueConsumer::with_codec(broker.source(&job.queue).await.unwrap(), Raw, echo);
                Some(worker.max_concurrent(case.callers).start().unwrap())
            }
        };
        measure_calls(case, |_, body| call(&broker, &job.queue, body)).await
    };
    plain_worker.inspect(tokio::task::JoinHandle::abort);
    measurement
}

async fn measure_calls<F: Future<Output = Bytes>>(
    case: Case,
    call: impl Fn(usize, Bytes) -> F,
) -> Measurement {
    let checked_call = async |number| {
        let body = Bytes::from(sized_body(number, case.bytes));
        assert!(call(number, body.clone()).await == body, "the reply belongs to its request");
    };
    let calls = async |time| {
        stream::iter(numbers(time)).map(checked_call).buffer_unordered(case.callers).count().await
    };
    warm_up_and_measure(case.time, calls).await
}

async fn call(broker: &Broker, queue: &str, body: Bytes) -> Bytes {
    broker.request(queue, body, Duration::from_mins(1)).await.unwrap().body().clone()
}

async fn echo(body: Bytes, context: Context) -> windlass::Result<()> {
    context.reply(body).await
}

async fn connect(job: &Job) -> (Connection, Channel) {
    let connection = Connection::connect(&job.address.url, ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    channel.confirm_select(Default::default()).await.unwrap();
    (connection, channel)
}

async fn publish(channel: &Channel, key: ShortString, body: &[u8], properties: BasicProperties) {
    let sent = channel.basic_publish("".into(), key, BasicPublishOptions::default(), body, properties);
    assert!(sent.await.unwrap().await.unwrap().is_ack());
}

/// Like windlass, acks a request when its reply is confirmed.
async fn serve(job: Job, workers: usize) {
    let (_connection, channel) = connect(&job).await;
    channel.basic_qos(2_000, BasicQosOptions::default()).await.unwrap();
    let requests = channel.basic_consume(job.queue.into(), "".into(), Default::default(), Default::default());
    let answer = async |request: lapin::Result<lapin::message::Delivery>| {
        let request = request.unwrap();
        let id = request.properties.correlation_id().clone().unwrap();
        let address = request.properties.reply_to().clone().unwrap();
        publish(&channel, address, &request.data, BasicProperties::default().with_correlation_id(id)).await;
        request.ack(BasicAckOptions::default()).await.unwrap();
    };
    requests.await.unwrap().for_each_concurrent(workers, answer).await;
}

/// Uses direct replies, and persistent requests with confirms.
struct PlainCaller {
    _connection: Connection,
    channel: Channel,
    waiting: Arc<Mutex<HashMap<ShortString, oneshot::Sender<Vec<u8>>>>>,
}

impl PlainCaller {
    async fn connect(job: &Job) -> Self {
        let (_connection, channel) = connect(job).await;
        let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
        let replies = channel.basic_consume(DIRECT_REPLY_TO.into(), "".into(), options, Default::default());
        let mut replies = replies.await.unwrap();
        let caller = Self { _connection, channel, waiting: Arc::default() };
        let waiting = Arc::clone(&caller.waiting);
        tokio::spawn(async move {
            while let Some(Ok(reply)) = replies.next().await {
                let id = reply.properties.correlation_id().as_ref().unwrap();
                waiting.lock().unwrap().remove(id).unwrap().send(reply.data).unwrap();
            }
        });
        caller
    }

    async fn call(&self, queue: &str, number: usize, body: Bytes) -> Bytes {
        let (id, (caller, reply)) = (ShortString::from(number.to_string()), oneshot::channel());
        self.waiting.lock().unwrap().insert(id.clone(), caller);
        let properties = BasicProperties::default().with_delivery_mode(2).with_correlation_id(id);
        publish(&self.channel, queue.into(), &body, properties.with_reply_to(DIRECT_REPLY_TO.into())).await;
        reply.await.unwrap().into()
    }
}
