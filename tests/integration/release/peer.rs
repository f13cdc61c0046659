//! Uses a broker on request. `build` compiles this file with the last release, and the tests with the working tree.
//!
//! The program takes a URL. For each line of JSON on its input, it prints one line of JSON.

use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_sdk_sqs::config::{Credentials, SharedCredentialsProvider};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use windlass::consumer::RetryPolicy;
use windlass::dead_letters::DeadLetters;
use windlass::message::HeaderValue;
use windlass::rabbitmq::Properties;
use windlass::source::{Cause, DeadLetter, Nack, Receipt};
use windlass::sqs::Sqs;
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::{
    Broker, ConsumerHandle, Context, HandlerError, Message, MessageSource, QueueConsumer, Result,
};

pub(crate) const QUEUE: &str = "orders";

/// The delay after a failed call. A consumer needs less time to stop.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// A delay that passes two of RabbitMQ's wait queues, and that no test waits for.
pub(crate) const LONG_DELAY: Duration = Duration::from_secs(1_024 + 512);

/// The rate of the shared limit.
pub(crate) const CALLS_PER_SECOND: u32 = 10;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    CreateQueue,
    /// Creates the queue with one message in flight per key.
    CreateKeyedQueue,
    /// Declares the topology of the README.
    Declare,
    /// Claims the queue. Its source then serves each `Receive`, until `Unclaim`.
    Claim,
    Unclaim,
    /// Creates another queue, and all that a consumer and a delayed message need.
    UseQueue(String),
    /// Publishes the [`sample`].
    Publish,
    /// Publishes the sample to the exchange of the README, with this routing key.
    PublishRouted(String),
    PublishAfter(Duration),
    /// Publishes the sample with this priority, which is also its id.
    PublishWithPriority(u8),
    /// Publishes each number of the range as a message.
    PublishNumbers(Range<u32>),
    PublishKeyed {
        key: String,
        id: String,
    },
    /// Opens a source, settles one message, and closes the source. Returns the message.
    Receive(Outcome),
    /// Like `Receive`, but keeps the message in flight until `Settle`.
    Hold,
    Settle(Outcome),
    /// Returns the routing key of the last received message.
    RoutingKey,
    /// Waits until the shared limit has allowed this number of calls.
    Acquire(u32),
    ListDeadLetters,
    /// Returns the number of redriven messages.
    Redrive,
    /// Starts a consumer of numbers, whose handlers wait for `Proceed`.
    StartConsumer(String),
    /// Declares the [`ledger_topology`], and starts a consumer of numbers, of which some fail twice, and some
    /// [always](fails_always). For each success, it appends the number, the routing key and the priority to this file.
    StartJournal(PathBuf),
    Proceed,
    /// Lets the first attempt of each further number fail.
    FailFirstAttempts,
    /// Returns the numbers for which the handler was called, and has not failed.
    Handled,
    Failed,
    StopConsumers,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Ack,
    RetryAfter(Duration),
    DeadLetter,
}

/// Returns a message with a binary body, all properties, and the types of headers that all brokers carry.
pub(crate) fn sample() -> Message {
    Message::new(vec![0, 0xff, b'a'])
        .with_id("order-7")
        .with_content_type("application/octet-stream")
        .with_content_encoding("identity")
        .with_correlation_id("request-3")
        .with_header("text", "äöü")
        .with_header("number", i64::MIN)
        .with_header("flag", true)
        .with_header("bytes", HeaderValue::Bytes(vec![0, 0xff].into()))
        .with_header("time", HeaderValue::Timestamp(1_700_000_000))
}

/// Describes a message. Leaves out the headers that a broker or a later version adds.
pub(crate) fn describe(message: &Message) -> Value {
    let sample = sample();
    let header = |(name, _)| format!("{name}: {:?}", message.headers().get(name));
    let context = Context::new(message.clone(), Default::default());
    json!({
        "content": {
            "id": message.id(),
            "body": message.body()[..],
            "properties": [message.content_type(), message.content_encoding(), context.correlation_id()],
            "headers": Vec::from_iter(sample.headers().iter().map(header)),
        },
        "attempt": message.attempt(),
        "record": DeadLetter::of(message).map(|record| (record.cause.to_string(), record.attempts, record.queue)),
    })
}

pub(crate) fn fails_always(number: u32) -> bool {
    number.is_multiple_of(10)
}

fn readme_topology() -> Topology {
    let topology = Topology::new().exchange(ExchangeSpec::topic("shop")).queue(QueueSpec::quorum(QUEUE));
    topology.bind(QUEUE, "shop", "order.*")
}

/// The dead-letter exchange drops a message that has lost its key.
pub(crate) fn ledger_topology() -> Topology {
    let orders = QueueSpec::quorum(QUEUE)
        .argument("x-delivery-limit", 1_000)
        .argument("x-dead-letter-exchange", "failed");
    Topology::new()
        .exchange(ExchangeSpec::topic("shop"))
        .exchange(ExchangeSpec::topic("failed"))
        .queue(orders)
        .queue(QueueSpec::quorum("parked"))
        .queue(QueueSpec::quorum("audit"))
        .binding(BindingSpec::queue(QUEUE, "shop", "order.*"))
        .binding(BindingSpec::queue("audit", "shop", "#"))
        .binding(BindingSpec::queue("parked", "failed", "order.*"))
}

pub(crate) struct Peer {
    pub(crate) broker: Broker,
    claimed: Option<Arc<dyn MessageSource>>,
    held: Option<(Arc<dyn MessageSource>, Receipt)>,
    routing_key: Option<String>,
    consumers: Vec<ConsumerHandle>,
    may_proceed: watch::Sender<bool>,
    calls: Arc<Mutex<Calls>>,
}

#[derive(Default)]
struct Calls {
    fails_first_attempts: bool,
    handled: Vec<u32>,
    failed: Vec<u32>,
}

impl Peer {
    /// Connects to a broker. An `http://` URL is the endpoint of a server for SQS.
    pub(crate) async fn connect(url: &str) -> Result<Self> {
        let broker = if url.starts_with("http://") { sqs(url)? } else { windlass::open(url).await? };
        Ok(Self {
            broker,
            claimed: None,
            held: None,
            routing_key: None,
            consumers: Vec::new(),
            may_proceed: watch::Sender::new(false),
            calls: Arc::default(),
        })
    }

    pub(crate) async fn run(&mut self, request: Request) -> Result<Value> {
        let letters = DeadLetters::new(&self.broker, QUEUE);
        match request {
            Request::Receive(outcome) => return self.receive(outcome).await,
            Request::Hold => return self.hold().await,
            Request::ListDeadLetters => return Ok(letters.list().await?.iter().map(describe).collect()),
            Request::Redrive => return Ok(letters.redrive().await?.done.into()),
            Request::Handled => return Ok(json!(self.calls.lock().unwrap().handled)),
            Request::Failed => return Ok(json!(self.calls.lock().unwrap().failed)),
            Request::RoutingKey => return Ok(json!(self.routing_key)),
            Request::CreateQueue => self.broker.create_queue(QUEUE).await?,
            Request::CreateKeyedQueue => self.broker.create_keyed_queue(QUEUE, 1).await?,
            Request::Declare => self.broker.declare(&readme_topology()).await?,
            Request::Claim => self.claimed = Some(self.broker.claim(QUEUE).await?),
            Request::Unclaim => self.claimed.take().expect("the queue is claimed").close().await?,
            Request::UseQueue(queue) => self.use_queue(&queue).await?,
            Request::PublishRouted(key) => self.broker.publish_to("shop", &key, sample()).await?,
            Request::Publish => self.broker.publish(QUEUE, sample()).await?,
            Request::PublishAfter(delay) => self.broker.publish_after(QUEUE, sample(), delay).await?,
            Request::PublishWithPriority(priority) => {
                self.broker
                    .publish(QUEUE, sample().with_id(priority.to_string()).with_priority(priority))
                    .await?;
            }
            Request::PublishNumbers(numbers) => {
                for number in numbers {
                    self.broker.publish(QUEUE, number.to_string()).await?;
                }
            }
            Request::PublishKeyed { key, id } => {
                self.broker.publish(QUEUE, sample().with_key(key).with_id(id)).await?;
            }
            Request::Settle(outcome) => self.settle(outcome).await?,
            Request::Acquire(calls) => self.acquire(calls).await?,
            Request::StartConsumer(queue) => self.consumers.push(self.start_consumer(&queue).await?),
            Request::StartJournal(path) => self.consumers.push(self.start_journal(&path).await?),
            Request::FailFirstAttempts => self.calls.lock().unwrap().fails_first_attempts = true,
            Request::Proceed => self.may_proceed.send_modify(|may| *may = true),
            Request::StopConsumers => {
                let consumers = std::mem::take(&mut self.consumers);
                for report in join_all(consumers.iter().map(ConsumerHandle::stop)).await {
                    report.error.map_or(Ok(()), Err)?;
                }
            }
        }
        Ok(Value::Null)
    }

    async fn receive(&mut self, outcome: Outcome) -> Result<Value> {
        let message = self.hold().await?;
        self.settle(outcome).await?;
        Ok(message)
    }

    async fn hold(&mut self) -> Result<Value> {
        let source = match &self.claimed {
            Some(source) => Arc::clone(source),
            None => self.broker.source(QUEUE).await?,
        };
        let delivery = source.receive().await?;
        // Otherwise the source could prefetch the next attempt, which NATS would count.
        source.release().await?;
        self.routing_key = delivery.message.routing_key().map(str::to_owned);
        self.held = Some((source, delivery.receipt));
        Ok(describe(&delivery.message))
    }

    async fn settle(&mut self, outcome: Outcome) -> Result<()> {
        let (source, receipt) = self.held.take().expect("a message is in flight");
        let cause = Cause::new("declined").with_detail("no funds");
        let settled = match outcome {
            Outcome::Ack => source.ack(receipt),
            Outcome::RetryAfter(delay) => source.nack(receipt, Nack::retry_after(delay, cause)),
            Outcome::DeadLetter => source.nack(receipt, Nack::dead_letter(cause)),
        };
        settled.await?;
        if self.claimed.is_some() { Ok(()) } else { source.close().await }
    }

    async fn use_queue(&self, queue: &str) -> Result<()> {
        self.broker.create_queue(queue).await?;
        self.broker.source(queue).await?.close().await?;
        self.broker.publish_after(queue, sample(), LONG_DELAY).await
    }

    async fn acquire(&self, calls: u32) -> Result<()> {
        let limit = self.broker.shared_limit("payments", CALLS_PER_SECOND, Duration::from_secs(1)).await?;
        for _ in 0..calls {
            limit.acquire().await?;
        }
        Ok(())
    }

    async fn start_consumer(&self, queue: &str) -> Result<ConsumerHandle> {
        let (calls, may_proceed) = (Arc::clone(&self.calls), self.may_proceed.clone());
        let handle = move |number: u32, context: Context| {
            let mut calls = calls.lock().unwrap();
            let fails = calls.fails_first_attempts && context.attempt() == 1;
            if fails { &mut calls.failed } else { &mut calls.handled }.push(number);
            let mut may_proceed = may_proceed.subscribe();
            async move {
                may_proceed.wait_for(|may| *may).await.expect("the handler owns a sender");
                if fails { Err(HandlerError::failed("the first attempt fails")) } else { Ok(()) }
            }
        };
        let consumer = QueueConsumer::new(self.broker.source(queue).await?, handle);
        consumer.max_concurrent(4).retry_policy(RetryPolicy::delays([RETRY_DELAY])).start()
    }

    async fn start_journal(&self, path: &Path) -> Result<ConsumerHandle> {
        self.broker.declare(&ledger_topology()).await?;
        let journal = File::options().create(true).append(true).open(path).expect("the journal opens");
        let handle = move |number: u32, context: Context| {
            if fails_always(number) || number % 5 == 1 && context.attempt() < 3 {
                return std::future::ready(Err(HandlerError::failed("planned")));
            }
            let message = context.message();
            let priority = message.metadata::<Properties>().and_then(|properties| properties.priority);
            let line = format!("{}\n", json!([number, [message.routing_key(), priority]]));
            std::future::ready((&journal).write_all(line.as_bytes()).map_err(HandlerError::failed))
        };
        let consumer = QueueConsumer::new(self.broker.source(QUEUE).await?, handle).max_concurrent(4);
        consumer.retry_policy(RetryPolicy::delays([400, 1_500, 1].map(Duration::from_millis))).start()
    }
}

/// Returns a broker that reaches only this endpoint, and ignores the environment.
fn sqs(endpoint: &str) -> Result<Broker> {
    let config = SdkConfig::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new("us-east-1"))
        .endpoint_url(endpoint)
        .credentials_provider(SharedCredentialsProvider::new(Credentials::new(
            "test", "test", None, None, "test",
        )))
        .http_client(aws_smithy_http_client::Builder::new().build_http());
    Sqs::new(config.build()).broker()
}

#[allow(dead_code, clippy::print_stdout)] // the tests call `Peer` directly
#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut peer = Peer::connect(&std::env::args().nth(1).expect("the argument is a URL")).await?;
    for line in std::io::stdin().lines() {
        println!("{}", peer.run(serde_json::from_str(&line?)?).await?);
    }
    Ok(peer.broker.close().await?)
}
