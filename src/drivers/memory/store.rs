//! The queues of a memory broker.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::exchange::Exchange;
use crate::broker::QueueStats;
use crate::clock::after;
use crate::engine::Action;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, missing};

/// An operation that [`MemoryQueue::fail_next`](super::MemoryQueue::fail_next) can make fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum Operation {
    Publish,
    Receive,
    Ack,
    Retry,
    DeadLetter,
    Requeue,
    Extend,
}

#[derive(Default)]
pub(super) struct Store {
    queues: BTreeMap<String, Queue>,
    pub(super) exchanges: BTreeMap<String, Exchange>,
}

#[derive(Default)]
pub(super) struct Queue {
    /// Sorted by position, so that requeued messages keep their place.
    ready: VecDeque<Stored>,
    delayed: BTreeMap<(Instant, u64), Message>,
    in_flight: BTreeMap<u64, InFlight>,
    pub(super) lease: Option<Duration>,
    pub(super) acked: u64,
    pub(super) faults: VecDeque<(Operation, Error)>,
    /// The queue belongs to one source.
    pub(super) exclusive: bool,
    /// Deliveries with a smaller number were lost with their connection.
    pub(super) lost_before: Arc<AtomicU64>,
    pub(super) dead_letters: String,
}

struct Stored {
    position: u64,
    message: Message,
}

struct InFlight {
    stored: Stored,
    /// The source that fetched it.
    source: u64,
    lease: Option<Duration>,
    leased_until: Option<Instant>,
}

/// Returns a number that is unique in this process.
pub(super) fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Store {
    pub(super) fn names(&self) -> Vec<&String> {
        self.queues.keys().collect()
    }

    pub(super) fn queue(&mut self, name: &str) -> Result<&mut Queue> {
        self.queues.get_mut(name).ok_or_else(|| missing("find queue", name))
    }

    /// Returns a queue, after the delays and leases that are over.
    pub(super) fn queue_at(&mut self, now: Instant, name: &str) -> Result<&mut Queue> {
        let queue = self.queue(name)?;
        queue.advance(now);
        Ok(queue)
    }

    /// Returns a queue. Creates it and its dead-letter queue if necessary.
    pub(super) fn create(&mut self, name: &str) -> &mut Queue {
        self.create_with(name, dead_letter_queue(name))
    }

    /// Creates the queue of one subscriber. All subscribers of a topic share a dead-letter queue.
    pub(super) fn subscribe(&mut self, topic: &str) -> String {
        let name = format!("{topic}.subscriber-{}", next_number());
        self.create_with(&name, dead_letter_queue(topic)).exclusive = true;
        let fanout = Exchange { is_fanout: true, ..Exchange::default() };
        self.exchanges
            .entry(topic.to_owned())
            .or_insert(fanout)
            .bindings
            .insert((name.clone(), String::new()));
        name
    }

    fn create_with(&mut self, name: &str, dead_letters: String) -> &mut Queue {
        for name in [name, &dead_letters] {
            if !self.queues.contains_key(name) {
                let queue = Queue { dead_letters: dead_letters.clone(), ..Queue::default() };
                self.queues.insert(name.to_owned(), queue);
            }
        }
        self.queues.entry(name.to_owned()).or_default()
    }

    pub(super) fn delete(&mut self, name: &str) {
        self.queues.remove(name);
        self.exchanges.values_mut().for_each(|exchange| exchange.bindings.retain(|(queue, _)| queue != name));
    }

    pub(super) fn settle(
        &mut self,
        name: &str,
        dead_letters: &str,
        delivery: u64,
        action: &Action,
        now: Instant,
    ) -> Result<()> {
        let stale = || Error::new(ErrorKind::Stale, "settle");
        let queue = self.queues.get_mut(name).ok_or_else(stale)?;
        if !queue.in_flight.contains_key(&delivery) {
            return Err(stale());
        }
        queue.fail(match action {
            Action::Remove => Operation::Ack,
            Action::Requeue => Operation::Requeue,
            Action::Retry { .. } => Operation::Retry,
            Action::DeadLetter(_) => Operation::DeadLetter,
            Action::Extend => Operation::Extend,
        })?;
        if let Action::DeadLetter(letter) = action {
            self.queue(dead_letters)?.publish(letter.as_sent());
        }
        let queue = self.queue(name)?;
        if let Action::Extend = action {
            queue.in_flight.entry(delivery).and_modify(|entry| {
                entry.leased_until = entry.lease.map(|lease| after(now, lease));
            });
            return Ok(());
        }
        let settled = queue.in_flight.remove(&delivery);
        match action {
            Action::Remove => queue.acked += 1,
            Action::Requeue => settled.into_iter().for_each(|entry| queue.put_back(entry.stored)),
            Action::Retry { message, delay } => {
                queue.publish_after(message.clone().with_unsettled_deliveries(0), *delay, now);
            }
            Action::DeadLetter(_) | Action::Extend => {}
        }
        Ok(())
    }
}

impl Queue {
    pub(super) fn publish(&mut self, message: Message) {
        self.ready.push_back(Stored { position: next_number(), message });
    }

    pub(super) fn publish_after(&mut self, message: Message, delay: Duration, now: Instant) {
        self.delayed.insert((after(now, delay), next_number()), message);
        self.advance(now);
    }

    pub(super) fn fetch(
        &mut self,
        max: usize,
        bytes: usize,
        source: u64,
        lease: Option<Duration>,
        now: Instant,
    ) -> Vec<(Message, u64)> {
        let leased_until = lease.map(|lease| after(now, lease));
        let (mut count, mut size) = (0, 0);
        while count < max.min(self.ready.len()) && size < bytes {
            size += self.ready[count].message.size();
            count += 1;
        }
        let fetched = self.ready.drain(..count).map(|stored| {
            let (message, delivery) = (stored.message.clone(), next_number());
            self.in_flight.insert(delivery, InFlight { stored, source, lease, leased_until });
            (message, delivery)
        });
        fetched.collect()
    }

    /// Returns the next error that a test has set for this operation.
    pub(super) fn fail(&mut self, operation: Operation) -> Result<()> {
        let position = self.faults.iter().position(|(faulty, _)| *faulty == operation);
        position.and_then(|index| self.faults.remove(index)).map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Makes messages available whose delay or lease is over.
    pub(super) fn advance(&mut self, now: Instant) {
        while let Some(entry) = self.delayed.first_entry().filter(|entry| entry.key().0 <= now) {
            let message = entry.remove();
            self.publish(message);
        }
        if self.lease.is_some() {
            self.take_back(|entry| entry.leased_until.is_some_and(|until| until <= now));
        }
    }

    /// Returns the unsettled messages of a closed source to the queue.
    pub(super) fn take_back_from(&mut self, source: u64) {
        self.take_back(|entry| entry.source == source);
    }

    /// Returns all unsettled messages to the queue.
    pub(super) fn cut_connections(&mut self) {
        self.lost_before.store(next_number(), Ordering::Relaxed);
        self.take_back(|_| true);
    }

    fn take_back(&mut self, is_lost: impl Fn(&InFlight) -> bool) {
        let (lost, kept) = take(&mut self.in_flight).into_iter().partition(|(_, entry)| is_lost(entry));
        self.in_flight = kept;
        for InFlight { stored: Stored { position, message }, .. } in BTreeMap::into_values(lost) {
            let unsettled = message.unsettled_deliveries().saturating_add(1);
            self.put_back(Stored { position, message: message.with_unsettled_deliveries(unsettled) });
        }
    }

    fn put_back(&mut self, stored: Stored) {
        let index = self.ready.partition_point(|other| other.position < stored.position);
        self.ready.insert(index, stored);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Returns the time at which the next message becomes available.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let lease_ends = self.in_flight.values().filter_map(|entry| entry.leased_until);
        self.delayed.keys().map(|(due, _)| *due).take(1).chain(lease_ends).min()
    }

    pub(super) fn messages(&self, limit: usize) -> Vec<Message> {
        self.ready.iter().take(limit).map(|stored| stored.message.clone()).collect()
    }

    pub(super) fn stats(&self) -> QueueStats {
        QueueStats {
            ready: self.ready.len() as u64,
            delayed: Some(self.delayed.len() as u64),
            in_flight: Some(self.in_flight.len() as u64),
        }
    }
}
