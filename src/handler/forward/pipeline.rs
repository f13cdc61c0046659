//! Publishes the messages of a `Forward`, and lets the next call start while the broker confirms them.
//!
//! The messages for each destination are a bulk, and keep their order by the rules of `publish_all`. With one worker, those of
//! several calls must also reach a queue in the order of the calls. They do if all start at once, on a way that is open. Any
//! other call waits for the earlier ones, and keeps its worker.

use std::collections::HashMap;
use std::iter::repeat;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::poll;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::task::unconstrained;

use crate::broker::{Admission, Broker};
use crate::clock::after;
use crate::error::Result;
use crate::handler::Context;
use crate::message::Message;

/// The number of bulks of one call that are published at once.
const AT_ONCE: usize = 100;

/// The time after a confirmation for which the way to its queue counts as open. So an outage soon holds up the workers, too.
const OPEN_TIME: Duration = Duration::from_secs(1);

pub(super) struct Outgoing {
    pub(super) queue: String,
    pub(super) message: Message,
    pub(super) delay: Duration,
}

/// The messages of one call with the same queue and the same delay, in their order.
struct Bulk {
    queue: String,
    delay: Duration,
    messages: Vec<Message>,
    is_open: bool,
}

pub(super) struct Pipeline {
    broker: Broker,
    /// Each call that has freed its worker holds a read lock.
    overlapping: RwLock<()>,
    /// The time until which the way to each queue, with each delay, counts as open.
    open_until: Mutex<HashMap<(String, Duration), Instant>>,
}

impl Pipeline {
    pub(super) fn new(broker: Broker) -> Self {
        Self { broker, overlapping: RwLock::new(()), open_until: Mutex::default() }
    }

    pub(super) async fn publish(&self, messages: Vec<Outgoing>, context: &Context) -> Result<()> {
        self.publish_bulks(self.bulks(messages, context.clock().now()), context).await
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
        let bytes = messages.iter().map(|outgoing| outgoing.message.size()).sum();
        let bulks = self.bulks(messages, context.clock().now());
        let starts_at_once = |Bulk { queue, messages, is_open, .. }: &Bulk| {
            self.admission(queue, messages.len(), *is_open).starts_at_once(messages)
        };
        let may_overlap = bulks.len() <= AT_ONCE && bulks.iter().all(starts_at_once);
        if !may_overlap {
            drop(self.overlapping.write().await);
        }
        // A forced yield of tokio would let the messages of the next call overtake these.
        let mut publishing = pin!(unconstrained(self.publish_bulks(bulks, context)));
        if let Poll::Ready(published) = poll!(publishing.as_mut()) {
            return published;
        }
        let overlapping = may_overlap.then(|| self.overlapping.try_read().ok()).flatten();
        let _free = overlapping.and_then(|lock| Some((lock, context.free_worker(bytes)?)));
        publishing.await
    }

    fn bulks(&self, messages: Vec<Outgoing>, now: Instant) -> Vec<Bulk> {
        let (mut bulks, mut places) = (Vec::new(), HashMap::new());
        let open_until = self.open_until.lock();
        for Outgoing { queue, message, delay } in messages {
            let place = *places.entry((queue, delay)).or_insert_with_key(|way| {
                let is_open = open_until.get(way).is_some_and(|end| now < *end);
                bulks.push(Bulk { queue: way.0.clone(), delay, messages: Vec::new(), is_open });
                bulks.len() - 1
            });
            bulks[place].messages.push(message);
        }
        bulks
    }

    fn admission<'a>(&self, queue: &'a str, count: usize, is_open: bool) -> Admission<'a> {
        // A queue that drops repeated ids would keep a message that has overtaken a failed one in front of it.
        let is_serial = count > 1 && self.broker.needs_serial_publishing(queue);
        Admission::new(&self.broker, queue, if is_serial { 1 } else { usize::MAX }).on_open_way(is_open)
    }

    async fn publish_bulks(&self, bulks: Vec<Bulk>, context: &Context) -> Result<()> {
        stream::iter(bulks)
            .map(Ok)
            .try_for_each_concurrent(AT_ONCE, |bulk| self.publish_bulk(bulk, context))
            .await
    }

    async fn publish_bulk(&self, bulk: Bulk, context: &Context) -> Result<()> {
        let Bulk { queue, delay, messages, is_open } = bulk;
        let admission = self.admission(&queue, messages.len(), is_open);
        let opens_way = messages.iter().any(|message| admission.takes_usual_way(message));
        let messages = stream::iter(messages.into_iter().zip(repeat(())));
        let results = self.broker.publish_stream(admission, messages, (!delay.is_zero()).then_some(delay));
        let published = results.map(|((), result)| result).try_collect::<()>().await;
        self.note((queue, delay), opens_way && published.is_ok(), context.clock().now());
        published
    }

    /// Notes whether a way is open.
    fn note(&self, way: (String, Duration), is_open: bool, now: Instant) {
        let mut open_until = self.open_until.lock();
        // A program can have a queue for each customer. Forgets the old ones before the map would grow.
        if open_until.len() == open_until.capacity() {
            open_until.retain(|_, end| now < *end);
        }
        open_until.insert(way, if is_open { after(now, OPEN_TIME) } else { now });
    }
}
