//! The program that each replica runs. It reads orders from its standard input, and reports on its standard output.

use std::fmt::Debug;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{self, SubscriberExt};
use windlass::clock::{Clock, SystemClock};
use windlass::consumer::RetryPolicy;
use windlass::{Broker, ConsumerHandle, Context, ErrorKind, HandlerError, Message, QueueConsumer, Result};

use crate::support::child;

pub(crate) const TEST: &str = "service::child_that_serves";

/// No single wait queue has this delay, and no message is due before its queue is deleted.
const DELAY: Duration = Duration::from_secs(33);

/// The pause before a failed call is repeated.
const PAUSE: Duration = Duration::from_millis(250);

/// The time for which a consumer runs that is started again and again, and the pause between two such calls.
const MOMENT: Duration = Duration::from_millis(10);

/// What the handler does with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fate {
    /// Fails this number of attempts, and then succeeds.
    Fails(u32),
    DeadLetter,
}

/// The payload of a message, which also identifies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) batch: usize,
    pub(crate) number: usize,
    pub(crate) queue: String,
    pub(crate) fate: Fate,
}

/// A replica runs all its orders concurrently, and treats the queues or jobs of one order concurrently, too.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Creates queues, and publishes the jobs of each as soon as `create_queue` has returned.
    Create(Vec<String>, Vec<Job>),
    Publish(Vec<Job>),
    PublishAfter(Job, Duration),
    /// Starts consumers, with the default retries or with one after this delay. Is done when they run.
    Consume(Vec<String>, Option<Duration>),
    /// Makes handlers wait for `Proceed`.
    Hold,
    Proceed,
    Delete(Vec<String>),
    /// Calls `publish_after` until `Leave`, whether the queues exist or not.
    KeepPublishing(Vec<String>),
    /// Starts and stops consumers until `Leave`, whether the queues exist or not.
    KeepStarting(Vec<String>),
    Leave,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The order with this number is complete.
    Done(usize),
    /// The order with this number, which lasts until `Leave`, has succeeded once on each queue.
    Busy(usize),
    Creating,
    Confirmed(Job),
    Failed(Job, u32),
    Handled(Job),
    /// A warning in the log or a transient error: its kind, and its whole text.
    Warning(String, String),
    /// An error that a service could not recover from.
    Error(String),
}

fn report(report: &Report) {
    child::send(&serde_json::to_string(report).unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the other tests"]
async fn child_that_serves() {
    let subscriber = tracing_subscriber::registry().with(ReportWarnings).with(LevelFilter::WARN);
    tracing::subscriber::set_global_default(subscriber).unwrap();
    let [url] = child::arguments().try_into().unwrap();
    let (sender, mut lines) = mpsc::channel(16);
    std::thread::spawn(move || {
        std::io::stdin().lines().try_for_each(|line| sender.blocking_send(line.unwrap()))
    });

    let service = Service {
        broker: persist(|| windlass::open(&url)).await,
        is_held: watch::Sender::new(false),
        leaves: watch::Sender::new(()),
    };
    let mut tasks = JoinSet::new();
    while let Some(line) = lines.recv().await {
        let (number, order) = serde_json::from_str(&line).unwrap();
        tasks.spawn(service.clone().run(number, order, service.leaves.subscribe()));
    }
}

#[derive(Clone)]
struct Service {
    broker: Broker,
    is_held: watch::Sender<bool>,
    leaves: watch::Sender<()>,
}

impl Service {
    async fn run(self, number: usize, order: Order, leave: watch::Receiver<()>) {
        let broker = &self.broker;
        let mut consumers = Vec::new();
        match &order {
            Order::Create(queues, jobs) => {
                _ = join_all(queues.iter().map(|queue| self.create(queue, jobs))).await
            }
            Order::Publish(jobs) => _ = join_all(jobs.iter().map(|job| self.publish(job))).await,
            Order::PublishAfter(job, delay) => {
                persist(|| broker.publish_after(&job.queue, Message::json(job).unwrap(), *delay)).await;
                report(&Report::Confirmed(job.clone()));
            }
            Order::Consume(queues, delay) => {
                consumers = join_all(queues.iter().map(|queue| persist(|| self.start(queue, *delay)))).await;
            }
            Order::Hold => _ = self.is_held.send_replace(true),
            Order::Proceed => _ = self.is_held.send_replace(false),
            Order::Delete(queues) => {
                join_all(queues.iter().map(|queue| persist(|| broker.delete_queue(queue)))).await;
            }
            Order::KeepPublishing(queues) => {
                keep_calling(number, queues, &leave, |queue| broker.publish_after(queue, "late", DELAY))
                    .await;
            }
            Order::KeepStarting(queues) => {
                keep_calling(number, queues, &leave, |queue| self.start_and_stop(queue)).await;
            }
            Order::Leave => self.leaves.send_replace(()),
        }
        report(&Report::Done(number));
        let watch = |consumer: ConsumerHandle| async move {
            report(&Report::Error(format!("a consumer has ended: {:?}", consumer.wait().await.error)));
        };
        join_all(consumers.into_iter().map(watch)).await;
    }

    async fn create(&self, queue: &str, jobs: &[Job]) {
        report(&Report::Creating);
        persist(|| self.broker.create_queue(queue)).await;
        join_all(jobs.iter().filter(|job| job.queue == queue).map(|job| self.publish(job))).await;
    }

    async fn publish(&self, job: &Job) {
        let message = Message::json(job).unwrap();
        persist(|| self.broker.publish(&job.queue, message.clone())).await;
        report(&Report::Confirmed(job.clone()));
    }

    async fn start(&self, queue: &str, delay: Option<Duration>) -> Result<ConsumerHandle> {
        let is_held = self.is_held.clone();
        let handler = move |job, context| handle(job, context, is_held.subscribe());
        let policy = delay.map_or_else(RetryPolicy::default, |delay| RetryPolicy::delays([delay]));
        QueueConsumer::new(self.broker.source(queue).await?, handler)
            .max_concurrent(16)
            .retry_policy(policy)
            .start()
    }

    async fn start_and_stop(&self, queue: &str) -> Result<()> {
        let handler = |_: bytes::Bytes, _: Context| async { Ok::<_, HandlerError>(()) };
        let source = self.broker.source(queue).await?;
        let consumer = QueueConsumer::with_codec(source, windlass::codec::Raw, handler).start()?;
        SystemClock.sleep(MOMENT).await;
        consumer.stop().await.error.map_or(Ok(()), Err)
    }
}

async fn handle(job: Job, context: Context, mut is_held: watch::Receiver<bool>) -> Result<(), HandlerError> {
    is_held.wait_for(|is_held| !is_held).await.unwrap();
    let error = match job.fate {
        Fate::Fails(attempts) if context.attempt() > attempts => {
            report(&Report::Handled(job));
            return Ok(());
        }
        Fate::Fails(_) => HandlerError::failed("a dependency is down"),
        Fate::DeadLetter => HandlerError::terminal("the job is invalid"),
    };
    report(&Report::Failed(job, context.attempt()));
    Err(error)
}

/// Repeats a call until it succeeds, as a service does that is restarted after an error.
async fn persist<T, F: Future<Output = Result<T>>>(call: impl Fn() -> F) -> T {
    loop {
        match call().await {
            Ok(value) => return value,
            Err(error) if error.is_transient() || error.kind() == ErrorKind::Unconfirmed => {
                let kind = format!("{} has returned {:?}", error.operation(), error.kind());
                report(&Report::Warning(kind, error.to_string()));
            }
            Err(error) => report(&Report::Error(error.to_string())),
        }
        SystemClock.sleep(PAUSE).await;
    }
}

/// Repeats a call on each queue. It is never cancelled, so windlass can finish what it has begun.
async fn keep_calling<'a, F: Future<Output = Result<()>>>(
    order: usize,
    queues: &'a [String],
    leave: &watch::Receiver<()>,
    call: impl Fn(&'a str) -> F,
) {
    let call = &call;
    // Errors are expected, because the queue is being deleted.
    let repeat = |queue: &'a str, ends_at_success: bool| async move {
        while !leave.has_changed().unwrap() {
            if call(queue).await.is_ok() && ends_at_success {
                break;
            }
            SystemClock.sleep(MOMENT).await;
        }
    };
    join_all(queues.iter().map(|queue| repeat(queue, true))).await;
    report(&Report::Busy(order));
    join_all(queues.iter().map(|queue| repeat(queue, false))).await;
}

struct ReportWarnings;

impl<S: Subscriber> Layer<S> for ReportWarnings {
    fn on_event(&self, event: &Event<'_>, _: layer::Context<'_, S>) {
        if !event.metadata().target().starts_with("windlass") {
            return;
        }
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| text += &format!("{field}={value:?} "));
        report(&Report::Warning(event.metadata().name().to_owned(), text));
    }
}
