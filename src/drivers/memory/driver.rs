//! Implements [`Driver`] for one source of a memory broker.
//!
//! The messages are in the [`Store`]. Each call locks it briefly, and notifies `Shared::changed` after releasing the
//! lock if it may have made a message available. [`wait`](Driver::wait) relies on that, because it never polls.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, select};

use super::Shared;
use super::dead_letters::DeadLettering;
use super::queue::{Disconnects, Operation, QueueSettings, RotationRank, next_number};
use super::store::Store;
use crate::broker::Broker;
use crate::broker::topology::QueueSpec;
use crate::clock::{LONGEST_WAIT, within};
use crate::codec::queue::taken;
use crate::engine::{Action, Driver, EditMarker, Fetch, RetryStore, SortedQueue, SourceFacts, WaitingRetry};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{
    Capabilities, Destination, KeyFacts, LastKeyFacts, Nack, RetryLimits, Settlement, SourceOptions,
};

/// The timeout for publishing a dead letter to another broker.
const OTHER_BROKER_TIMEOUT: Duration = Duration::from_secs(5);

/// The relation of a source to its queue.
pub(super) enum Access {
    /// Any number of sources may consume the queue.
    Shared,
    /// The source owns the queue of a claim or of a subscription.
    Claimed,
    /// The source owns an exclusive queue from a topology.
    Declared { spec: QueueSpec, connection: u64 },
}

/// Fetches and settles the messages of one queue for one source.
pub(crate) struct MemoryDriver {
    shared: Arc<Shared>,
    queue: String,
    /// The name for events. Subscribers of a topic have different queues, and share a name.
    name: String,
    dead_letters: DeadLettering,
    /// The broker with the dead-letter queue, if that is another one.
    pub(super) dead_letter_broker: Option<Broker>,
    access: Access,
    /// The number by which the queue knows this source.
    source: u64,
    /// The facts from the opening of the source.
    facts: SourceFacts,
    /// Shared with the queue. Its address also identifies the queue: if the queue of this name has another `Arc`, it was
    /// deleted and created again.
    disconnects: Arc<Disconnects>,
    /// Shared with the queue: the deliveries below this number have reached the program.
    received_before: Arc<AtomicU64>,
    /// The number of the last fetched delivery, which gives this source its rank in the rotation.
    last_delivery: AtomicU64,
    /// The state of the keys at the last fetch.
    keys: LastKeyFacts,
    leaves_order_to_consumer: bool,
}

impl MemoryDriver {
    pub(super) fn new(shared: Arc<Shared>, queue: String, name: &str) -> Self {
        Self::with_options(shared, queue, name, &SourceOptions::default())
    }

    pub(super) fn with_options(
        shared: Arc<Shared>,
        queue: String,
        name: &str,
        options: &SourceOptions,
    ) -> Self {
        let mut store = shared.lock();
        let found = match options.discard_dead_letters {
            true => store.create_alone(&queue, QueueSettings::Undecided),
            false => store.create(&queue),
        };
        let lease = found.lease;
        let has_single_consumer = found.has_single_consumer();
        let leaves_order_to_consumer = found.leaves_order_to_consumer();
        let sorted = found.rabbitmq_scale().map(|scale| SortedQueue { scale, pushed: 0 });
        let disconnects = Arc::clone(&found.disconnects);
        let dead_letters = DeadLettering::new(&queue, found, options);
        drop(store);
        let capabilities = Capabilities::new()
            .with_lease(lease)
            .with_wait_queues(shared.kind.wait_queues.are_used(false))
            .with_exact_attempts(shared.kind.has_exact_attempts)
            .with_retries_overtake(shared.kind.returning.retries_overtake);
        let facts = SourceFacts {
            // `wait` misses nothing, so there is no need to poll.
            poll_interval: LONGEST_WAIT,
            is_subscriber: name != queue,
            retry_limits: if has_single_consumer { RetryLimits::NONE } else { shared.kind.retry_limits },
            has_single_consumer,
            retry_store: shared.kind.retry_store,
            sorted,
            ..SourceFacts::new("memory", capabilities)
        };
        let (name, source, received_before) = (name.to_owned(), next_number(), Arc::default());
        Self {
            shared,
            queue,
            name,
            dead_letters,
            dead_letter_broker: None,
            access: Access::Shared,
            source,
            facts,
            disconnects,
            received_before,
            last_delivery: AtomicU64::new(0),
            keys: LastKeyFacts::default(),
            leaves_order_to_consumer,
        }
    }

    pub(super) fn set_access(&mut self, access: Access) {
        self.access = access;
        self.facts.capabilities.wait_queues = self.shared.kind.wait_queues.are_used(self.is_owner());
        if self.is_owner() && self.facts.retry_store == RetryStore::Marker {
            self.facts.retry_store = RetryStore::None;
        }
    }

    fn is_owner(&self) -> bool {
        !matches!(self.access, Access::Shared)
    }

    fn rank(&self) -> RotationRank {
        RotationRank { last_delivery: self.last_delivery.load(Ordering::Relaxed), source: self.source }
    }

    /// Publishes the dead letters of a batch to the other broker, if there is one. Returns a result for each action.
    async fn publish_to_other_broker(&self, batch: &[(u64, Action)]) -> Vec<Result<()>> {
        let Some(broker) = &self.dead_letter_broker else { return Vec::new() };
        let publish = async |delivery: u64, action: &Action| {
            let is_current = self.shared.lock().is_in_flight(&self.queue, delivery);
            let (Action::DeadLetter(letter), true) = (action, is_current) else { return Ok(()) };
            let published = broker.publish(&self.dead_letters.plan.queue, letter.as_sent().into_copy());
            let timeout = || {
                Error::new(ErrorKind::Timeout, "dead-letter")
                    .with_context("queue", &self.dead_letters.plan.queue)
            };
            within(&*broker.clock(), OTHER_BROKER_TIMEOUT, published).await.ok_or_else(timeout)?
        };
        let mut published = Vec::new();
        for (delivery, action) in batch {
            published.push(publish(*delivery, action));
        }
        join_all(published).await
    }

    /// Creates an exclusive queue again if it was deleted. Returns an error while another queue has its name.
    fn restore_exclusive_queue(&self, store: &mut Store) -> Result<()> {
        let exists = match store.queue(&self.queue) {
            Ok(queue) if Arc::ptr_eq(&queue.disconnects, &self.disconnects) => return Ok(()),
            found => found.is_ok(),
        };
        let is_regained = match &self.access {
            Access::Declared { spec, connection } => {
                // The program may have declared it again already.
                if !exists {
                    store.declare_queue(spec, *connection)?;
                }
                store.queue(&self.queue)?.take_reserved(*connection)
            }
            _ if exists => false,
            _ => {
                let topic = Some(&*self.name).filter(|name| *name != self.queue);
                store.create_exclusive(&self.queue, topic)?;
                true
            }
        };
        if !is_regained {
            return Err(taken("receive", &self.queue).with_transient(true));
        }
        store.queue(&self.queue)?.disconnects = Arc::clone(&self.disconnects);
        Ok(())
    }

    /// Returns the unsettled messages of this source to the queue. Deletes a queue that only this source may consume.
    fn disconnect(&self) {
        let now = self.shared.clock.now();
        {
            let mut store = self.shared.lock();
            match store.queue_at(now, &self.queue) {
                // The queue may have been deleted, and created again for another source.
                Ok(queue) if !Arc::ptr_eq(&queue.disconnects, &self.disconnects) => {}
                Ok(_) if self.is_owner() => store.delete(&self.queue),
                Ok(queue) => queue.disconnect_source(self.source, now),
                Err(_) => {}
            }
        }
        self.shared.changed.notify_waiters();
    }
}

impl Driver for MemoryDriver {
    type Token = u64;

    fn queue_name(&self) -> &str {
        &self.name
    }

    fn dead_letter_destination(&self, letter: &Message) -> Destination {
        match &self.dead_letter_broker {
            Some(broker) => Destination::OtherBroker {
                system: broker.system(),
                queue: self.dead_letters.plan.queue.clone(),
            },
            None => self.dead_letters.plan.destination(letter),
        }
    }

    fn facts(&self) -> SourceFacts {
        SourceFacts {
            keys: KeyFacts { is_left_to_consumer: self.leaves_order_to_consumer, ..self.keys.get() },
            lost_connections: self.disconnects.count.load(Ordering::Relaxed),
            ..self.facts
        }
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, u64)>> {
        let (now, wall) = (self.shared.clock.now(), self.shared.clock.wall());
        let messages = {
            let mut store = self.shared.lock();
            if self.is_owner() {
                self.restore_exclusive_queue(&mut store)?;
            }
            store.collect_expired(&self.queue, now);
            let queue = store.queue(&self.queue)?;
            if queue.exclusive && !self.is_owner() {
                return Err(taken("receive", &self.queue).with_transient(true));
            }
            queue.check_fault(Operation::Receive)?;
            queue.advance(now);
            queue.subscribe(self.source);
            self.keys.set(queue.key_facts());
            queue.received_before.entry(self.source).or_insert_with(|| Arc::clone(&self.received_before));
            queue.fetch(
                max.min(queue.fetch_share(self.rank())),
                bytes,
                self.source,
                self.facts.capabilities.lease,
                (now, wall),
            )
        };
        if let Some((_, delivery)) = messages.last() {
            self.last_delivery.store(*delivery, Ordering::Relaxed);
            self.shared.changed.notify_waiters();
        }
        Ok(messages)
    }

    async fn settle(&self, batch: &[(u64, Action)]) -> Result<Vec<Result<()>>> {
        let mut published = self.publish_to_other_broker(batch).await.into_iter();
        let now = self.shared.clock.now();
        let results = {
            let mut store = self.shared.lock();
            if let Ok(queue) = store.queue(&self.queue) {
                queue.advance(now);
            }
            batch
                .iter()
                .map(|(delivery, action)| {
                    let published = published.next();
                    let store_letter = |store: &mut Store, letter: &Message| {
                        published.unwrap_or_else(|| {
                            self.dead_letters.store_letter(store, &self.queue, letter, now)
                        })
                    };
                    store.settle(&self.queue, store_letter, *delivery, action, now)
                })
                .collect()
        };
        // A renewal makes no message available.
        if !batch.iter().all(|(_, action)| matches!(action, Action::Extend)) {
            self.shared.changed.notify_waiters();
        }
        Ok(results)
    }

    fn note_settlement(&self, delivery: &u64, attempt: u32, settlement: &Settlement) {
        // The usual case needs no lock, because its action says everything.
        if attempt == 1 && *settlement == Settlement::Ack {
            return;
        }
        if let Ok(queue) = self.shared.lock().queue(&self.queue) {
            queue.note_settlement(*delivery, attempt, settlement);
            if !matches!(settlement, Settlement::Nack(Nack::RequeueNow { .. })) {
                queue.store_retry(*delivery, None);
            }
        }
    }

    fn note_mark(&self, delivery: &u64, marked: &Message) {
        if let Ok(queue) = self.shared.lock().queue(&self.queue) {
            queue.mark(*delivery, marked);
        }
    }

    fn note_retry(&self, delivery: &u64, retry: WaitingRetry) {
        if let Ok(queue) = self.shared.lock().queue(&self.queue) {
            queue.store_retry(*delivery, Some(retry));
        }
    }

    fn noted_retry(&self, delivery: &u64) -> Option<WaitingRetry> {
        self.shared.lock().queue(&self.queue).ok()?.retry_of(*delivery)
    }

    async fn read_retry_marker(&self) -> Result<Vec<Bytes>> {
        Ok(Vec::from_iter(self.shared.lock().queue(&self.queue)?.retry_marker.clone()))
    }

    async fn edit_retry_marker(&self, edit: EditMarker<'_>) -> Result<()> {
        if let Ok(queue) = self.shared.lock().queue(&self.queue) {
            queue.retry_marker = edit(queue.retry_marker.as_slice());
        }
        Ok(())
    }

    fn set_in_use(&self, delivery: &u64, in_use: bool) -> bool {
        if in_use {
            self.received_before.fetch_max(delivery + 1, Ordering::SeqCst);
            if self.shared.is_watched.load(Ordering::SeqCst) {
                self.shared.changed.notify_waiters();
            }
        }
        true
    }

    async fn wait(&self) {
        let rank = self.rank();
        let _waiting = self.shared.is_imitation().then(|| Waiting::begin(self, rank));
        loop {
            // Created before the queue is read, so that no change in between is missed.
            let changed = self.shared.changed.notified();
            let now = self.shared.clock.now();
            // Sleeps only while this source may fetch nothing. It also returns if the queue is gone, or if messages have
            // begun or ceased to wait for their key, because only a fetch reports those to the engine.
            let due = match self.shared.lock().queue(&self.queue) {
                Ok(queue)
                    if queue.fetch_share(rank) == 0
                        && queue.key_facts().has_waiting == self.keys.get().has_waiting =>
                {
                    queue.next_due()
                }
                _ => return,
            };
            if due.is_some_and(|due| due <= now) {
                return;
            }
            let due = async {
                match due {
                    Some(due) => self.shared.clock.sleep_until(due).await,
                    None => pending().await,
                }
            };
            // A lease may have been renewed since, so its end is only a reason to check again.
            select(pin!(changed), pin!(due)).await;
        }
    }

    fn is_lost(&self, delivery: &u64) -> bool {
        *delivery < self.disconnects.lost_before.load(Ordering::Relaxed)
    }

    async fn close(&self) -> Result<()> {
        self.disconnect();
        Ok(())
    }
}

impl Drop for MemoryDriver {
    fn drop(&mut self) {
        self.disconnect();
    }
}

/// Keeps a source in the rotation of its queue until it is dropped.
struct Waiting<'a> {
    driver: &'a MemoryDriver,
    rank: RotationRank,
}

impl<'a> Waiting<'a> {
    fn begin(driver: &'a MemoryDriver, rank: RotationRank) -> Self {
        if let Ok(queue) = driver.shared.lock().queue(&driver.queue) {
            queue.rotation.join(rank);
        }
        Self { driver, rank }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let MemoryDriver { shared, queue, .. } = self.driver;
        let has_messages = shared.lock().queue(queue).is_ok_and(|queue| {
            queue.rotation.leave(self.rank);
            !queue.is_empty()
        });
        // This source may have been next, and may not fetch after all, so the others must check again.
        if has_messages {
            shared.changed.notify_waiters();
        }
    }
}
