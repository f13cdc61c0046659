//! Publishes the messages of a `Forward`, and lets the next call start while the broker confirms them.
//!
//! With one worker, the messages of several calls must reach a queue in the order of those calls. Concurrent publishes keep
//! that order under the conditions of `publish_all`: the way to the queue is open, and all messages take the same one. Any other
//! call waits for the earlier ones, and keeps its worker.

use std::collections::HashMap;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::poll;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::task::unconstrained;

use crate::broker::Broker;
use crate::clock::after;
use crate::error::Result;
use crate::handler::Context;
use crate::message::Message;

/// The number of messages of one call that are published at once.
const AT_ONCE: usize = 100;

/// The time after a confirmation for which the way to its queue counts as open. So an outage soon holds up the workers, too.
const OPEN_TIME: Duration = Duration::from_secs(1);

pub(super) struct Outgoing {
    pub(super) queue: String,
    pub(super) message: Message,
    pub(super) delay: Duration,
}

pub(super) struct Pipeline {
    broker: Broker,
    /// Each call that has freed its worker holds a read lock.
    overlapping: RwLock<()>,
    /// The time until which the way to each queue counts as open.
    open_until: Mutex<HashMap<String, Instant>>,
}

impl Pipeline {
    pub(super) fn new(broker: Broker) -> Self {
        Self { broker, overlapping: RwLock::new(()), open_until: Mutex::default() }
    }

    pub(super) async fn publish(&self, messages: Vec<Outgoing>) -> Result<()> {
        let one_by_one = messages.iter().any(|outgoing| self.broker.needs_serial_publishing(&outgoing.queue));
        let published = messages.into_iter().map(|Outgoing { queue, message, delay }| async move {
            match delay {
                Duration::ZERO => self.broker.publish(&queue, message).await,
                delay => self.broker.publish_after(&queue, message, delay).await,
            }
        });
        stream::iter(published).buffered(if one_by_one { 1 } else { AT_ONCE }).try_collect().await
    }

    /// Like [`publish`](Self::publish), but frees the worker of the call once all messages are on their way.
    pub(super) async fn publish_without_worker(
        &self,
        messages: Vec<Outgoing>,
        context: &Context,
    ) -> Result<()> {
        if messages.is_empty() {
            return Ok(());
        }
        let may_overlap = self.may_overlap(&messages, context.clock().now());
        if !may_overlap {
            drop(self.overlapping.write().await);
        }
        let bytes = messages.iter().map(|outgoing| outgoing.message.size()).sum();
        let mut queues = Vec::from_iter(messages.iter().map(|outgoing| outgoing.queue.clone()));
        queues.dedup();
        // A forced yield of tokio would let the messages of the next call overtake these.
        let mut publishing = pin!(unconstrained(self.publish(messages)));
        let published = match poll!(publishing.as_mut()) {
            Poll::Ready(published) => published,
            Poll::Pending => {
                let overlapping = may_overlap.then(|| self.overlapping.try_read().ok()).flatten();
                let _free = overlapping.and_then(|lock| Some((lock, context.free_worker(bytes)?)));
                publishing.await
            }
        };
        self.note(queues, published.is_ok(), context.clock().now());
        published
    }

    /// Returns true if all these messages start at once, and keep their place among those of other calls.
    fn may_overlap(&self, messages: &[Outgoing], now: Instant) -> bool {
        let open_until = self.open_until.lock();
        let keeps_place = |Outgoing { queue, message, .. }: &Outgoing| {
            open_until.get(queue).is_some_and(|end| now < *end)
                && self.broker.keeps_place(queue, message)
                && (messages.len() == 1 || !self.broker.needs_serial_publishing(queue))
        };
        messages.len() <= AT_ONCE && messages.iter().all(keeps_place)
    }

    /// Notes the result of publishing to these queues.
    fn note(&self, queues: Vec<String>, is_confirmed: bool, now: Instant) {
        let mut open_until = self.open_until.lock();
        // A program can have a queue for each customer. Forgets the old ones before the map would grow.
        if open_until.len() == open_until.capacity() {
            open_until.retain(|_, end| now < *end);
        }
        let end = if is_confirmed { after(now, OPEN_TIME) } else { now };
        open_until.extend(queues.into_iter().map(|queue| (queue, end)));
    }
}
