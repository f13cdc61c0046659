//! A queue on a controlled clock, with a journal for its consumers.

use std::time::Duration;

use bytes::Bytes;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::consumer::{ConsumerHandle, Journal, ShutdownReport};
use windlass::handler::Handler;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{Message, QueueConsumer};

use crate::support::{drive, short_retries};

pub(crate) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) struct Bench {
    pub(crate) clock: ControlledClock,
    pub(crate) queue: MemoryQueue,
    pub(crate) journal: Journal,
}

/// Creates a queue with the messages `m-0`, `m-1` and so on.
pub(crate) fn bench(messages: usize) -> Bench {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    let bench = Bench { clock, queue, journal: Journal::new() };
    bench.publish(0, messages);
    bench
}

impl Bench {
    pub(crate) fn publish(&self, first: usize, count: usize) {
        (first..first + count)
            .for_each(|number| self.queue.publish(Message::new("").with_id(format!("m-{number}"))));
    }

    /// Returns a consumer with [`short_retries`].
    pub(crate) fn consumer<H: Handler<Bytes>>(&self, handler: H) -> QueueConsumer<H, Bytes, H::Output> {
        QueueConsumer::with_codec(self.queue.source(), Raw, handler)
            .retry_policy(short_retries())
            .on_event(self.journal.recorder())
    }

    pub(crate) async fn stop(&self, consumer: ConsumerHandle) -> ShutdownReport {
        drive(&self.clock, async move { consumer.stop().await }).await
    }

    pub(crate) fn expect(&self, lines: &[&str]) {
        let journal = self.journal.to_string();
        assert_eq!(journal.lines().collect::<Vec<_>>(), lines);
    }
}
