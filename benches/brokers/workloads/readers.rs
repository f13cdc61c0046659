//! The programs that wait for the broker after each message, unless windlass overlaps those waits.

use bytes::Bytes;
use futures::TryStreamExt;
use serde::de::IgnoredAny;
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::handler::Forward;
use windlass::{Context, HandlerError, QueueConsumer};

use super::{coordinates_consumers, drain};
use crate::consumer;
use crate::job::Job;
use crate::meter::{Measurement, Meter};
use crate::stage::Stage;
use crate::support::bounded;
use crate::tally::Tally;
use crate::traffic::{Keys, Order, Reader, Traffic};

/// The largest backlog for each second of a turn, if each message waits for the ack of the last one with its key.
const MAX_ORDERED_RATE: usize = 5_000;

pub(super) async fn measure(stage: &Stage<'_>) {
    let one_worker = Traffic { workers: 1, ..drain::uniform(stage) };
    let cases = [
        ("consumer, 1 worker", Reader::Consumer),
        ("loop over deliveries", Reader::Deliveries),
        ("loop over payloads", Reader::Payloads),
        ("Forward, 1 worker", Reader::Forward),
    ];
    let cases = cases.map(|(name, reader)| (name.to_owned(), Traffic { reader, ..one_worker }));
    for side in stage.versions() {
        drain::compare_cases(stage, &side, &cases).await;
    }
}

pub(super) async fn measure_few_keys(stage: &Stage<'_>) {
    let keyed = coordinates_consumers(stage.driver.name).then_some(("keyed queue", Order::KeyedQueue));
    for (name, order) in [("ordered", Order::ByKey)].into_iter().chain(keyed) {
        let cases = [1, 16].map(|keys| {
            let traffic =
                Traffic { small: MAX_ORDERED_RATE, keys: Keys::Cycle(keys), order, ..Traffic::EMPTY };
            (format!("{name}, keys: {keys}"), traffic)
        });
        for side in stage.versions() {
            drain::compare_cases(stage, &side, &cases).await;
        }
    }
}

/// Measures until the stream is dropped, which waits for its last acks.
pub(crate) async fn run_loop(job: &Job, traffic: Traffic) -> Measurement {
    let (broker, tally, policy) = (job.open().await, Tally::new(traffic.healthy()), RetryPolicy::default());
    let source = broker.source(&job.queue).await.unwrap();
    let meter = Meter::start();
    let mut deliveries = match traffic.reader {
        Reader::Payloads => {
            Box::pin(source.clone().payloads::<IgnoredAny>().map_ok(|(_, delivery)| delivery))
        }
        _ => source.clone().deliveries(),
    };
    let handling = async {
        while tally.missing() > 0 {
            let delivery = deliveries.try_next().await.unwrap().unwrap();
            tally.add(delivery.message().body());
            delivery.settle(Ok::<_, HandlerError>(()), &policy).await.unwrap();
        }
    };
    bounded("all messages arrive", handling).await;
    drop(deliveries);
    consumer::read(job, &meter, tally)
}

pub(crate) async fn run_forward(job: &Job, traffic: Traffic) -> Measurement {
    let (broker, tally) = (job.open().await, Tally::new(traffic.healthy()));
    let next = format!("{}-next", job.queue);
    broker.create_queue(&next).await.unwrap();
    let source = broker.source(&job.queue).await.unwrap();
    let destination = next.clone();
    let pass_on = move |body: Bytes, _: Context| {
        tally.add(&body);
        std::future::ready(Ok::<_, HandlerError>(Forward::new().publish(destination.clone(), body)))
    };
    let meter = Meter::start();
    let consumer = QueueConsumer::with_codec(source, Raw, Forward::with(broker.clone(), pass_on));
    let consumer = consumer.max_concurrent(traffic.workers).start().unwrap();
    consumer::until_acked(&consumer, tally).await;
    let measurement = consumer::read(job, &meter, tally);
    assert_eq!(consumer.stats().retried, 0, "a publish failed");
    for queue in [&format!("{next}.dlq"), &next] {
        broker.delete_queue(queue).await.unwrap();
    }
    measurement
}
