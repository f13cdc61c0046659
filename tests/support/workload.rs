//! A service with steady traffic on a controlled clock, whose log a test can read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tracing::Dispatch;
use tracing::subscriber::DefaultGuard;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::consumer::{Progress, RetryPolicy, Stall};
use windlass::handler::Handler;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{ConsumerHandle, Context, HandlerError, Message, QueueConsumer};

use crate::bench::secs;
use crate::support::{Logs, log_to};

pub(crate) const MINUTE: Duration = secs(60);
pub(crate) const HOUR: Duration = secs(3_600);

/// The text of each error from [`down`].
pub(crate) const ERROR: &str = "the database is down";

pub(crate) fn down() -> Result<(), HandlerError> {
    Err(HandlerError::failed(ERROR))
}

pub(crate) fn for_two_hours() -> RetryPolicy {
    RetryPolicy::for_up_to(2 * HOUR)
}

pub(crate) fn endless() -> RetryPolicy {
    RetryPolicy::backoff(windlass::backoff::Backoff::new(secs(1)), u32::MAX)
}

/// The facts on which the result of a call depends.
pub(crate) struct Call {
    /// The id of the message.
    pub(crate) number: u32,
    pub(crate) attempt: u32,
    /// The time since the start of the workload.
    pub(crate) at: Duration,
}

/// A handler that takes some time, and then returns the result of a function.
pub(crate) struct Job {
    time: Duration,
    start: Instant,
    result: Box<dyn Fn(Call) -> Result<(), HandlerError> + Send + Sync>,
    calls: Arc<AtomicU32>,
}

impl Handler<Bytes> for Job {
    type Output = ();

    async fn handle(&self, _: Bytes, context: Context) -> Result<(), HandlerError> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if !self.time.is_zero() {
            context.clock().sleep(self.time).await;
        }
        let number = context.message().id().parse().unwrap();
        (self.result)(Call { number, attempt: context.attempt(), at: context.clock().now() - self.start })
    }
}

pub(crate) type Consumer = QueueConsumer<Job, Bytes>;

pub(crate) struct Workload {
    pub(crate) clock: ControlledClock,
    pub(crate) memory: MemoryBroker,
    pub(crate) queue: MemoryQueue,
    pub(crate) logs: Logs,
    start: Instant,
    published: AtomicU32,
    calls: Arc<AtomicU32>,
    _logging: (DefaultGuard, Dispatch),
}

impl Workload {
    pub(crate) fn like(broker: &str) -> Self {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::with_clock(clock.clone()).like(broker).unwrap();
        let logs = Logs::default();
        Self {
            queue: memory.queue("work"),
            start: clock.now(),
            published: AtomicU32::new(0),
            calls: Arc::default(),
            _logging: log_to(logs.clone()),
            clock,
            memory,
            logs,
        }
    }

    /// Returns a consumer with 16 workers, whose calls take no time.
    pub(crate) fn consumer(
        &self,
        result: impl Fn(Call) -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> Consumer {
        self.slow_consumer(Duration::ZERO, result).max_concurrent(16)
    }

    /// Returns a consumer with one worker.
    pub(crate) fn slow_consumer(
        &self,
        time: Duration,
        result: impl Fn(Call) -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> Consumer {
        let job = Job { time, start: self.start, result: Box::new(result), calls: Arc::clone(&self.calls) };
        QueueConsumer::with_codec(self.queue.source(), Raw, job)
    }

    /// Returns the next message. The ids count from 0.
    pub(crate) fn message(&self) -> Message {
        Message::new("").with_id(self.published.fetch_add(1, Ordering::Relaxed).to_string())
    }

    pub(crate) fn publish(&self, count: u32) {
        (0..count).for_each(|_| self.queue.publish(self.message()));
    }

    pub(crate) fn publish_with_key(&self, key: &str, count: u32) {
        (0..count).for_each(|_| self.queue.publish(self.message().with_key(key)));
    }

    /// Publishes one message in each `interval`, until `duration` has passed.
    pub(crate) async fn traffic(&self, interval: Duration, duration: Duration) {
        for _ in 0..duration.as_millis() / interval.as_millis() {
            self.publish(1);
            self.clock.advance(interval).await;
        }
    }

    pub(crate) fn published(&self) -> u32 {
        self.published.load(Ordering::Relaxed)
    }

    pub(crate) fn calls(&self) -> u32 {
        self.calls.load(Ordering::Relaxed)
    }

    /// Returns the warnings and errors in the log, apart from dead letters.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let text = self.logs.text();
        let lines = text.lines().filter(|line| line.starts_with("WARN") || line.starts_with("ERROR"));
        lines.filter(|line| !line.contains("a message was dead-lettered")).map(str::to_owned).collect()
    }

    pub(crate) fn warnings_with(&self, text: &str) -> Vec<String> {
        self.warnings().into_iter().filter(|line| line.contains(text)).collect()
    }
}

pub(crate) fn stall(consumer: &ConsumerHandle) -> Option<Stall> {
    if let Progress::Stalled(stall) = consumer.progress() { Some(stall) } else { None }
}
