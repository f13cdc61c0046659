//! One queue of a memory broker, and the life of its messages.
//!
//! ```text
//! publish ──> delayed ──> waiting for its key ──> ready ──> in flight ──> acked or dead-lettered
//! ```
//!
//! A message skips the states that do not apply to it. A retry takes it from in flight back to delayed. A requeue, an
//! expired lease or a lost connection returns it without a delay.
//!
//! [`Store`](super::store::Store) owns the queues, and does all that involves more than one. `ready`, `key_groups` and
//! `rotation` are parts of a queue that own their state. `browse` has the methods for the tools, and `extra_deliveries`
//! those for the crash test.

mod browse;
#[cfg(feature = "crash-test")]
mod extra_deliveries;
mod key_groups;
mod ready;
mod rotation;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;

pub(super) use self::browse::ScanCursor;
use self::key_groups::KeyGroups;
use self::ready::Ready;
use self::rotation::Rotation;
pub(super) use self::rotation::RotationRank;
use super::conflict;
use super::history::{Ending, HistoryLog, SettlementNote};
use super::once::OnceKeys;
use crate::broker::topology::standard::standard_queue;
use crate::broker::topology::{DECLARE, QueueSpec};
use crate::clock::{after, earliest};
use crate::codec::queue::{dead_letter_queue, is_dead_letter_queue, taken};
use crate::drivers::rabbitmq::facts::keyed::{check_priority, keyed_queue, obstacle, unsuitable};
use crate::drivers::rabbitmq::facts::priorities::Levels;
use crate::drivers::shared::facts::{BrokerKind, HeaderFormat, Keying, Returning};
use crate::engine::{Action, WaitingRetry};
use crate::error::{Error, ErrorKind, Result};
use crate::message::amqp::Properties;
use crate::message::{Message, PriorityScale};
use crate::source::{DeadLetter, KeyFacts, Settlement};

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

/// The origin of a queue, which gives the settings that it would have on RabbitMQ.
#[derive(Default)]
pub(super) enum QueueSettings {
    /// A queue from a test stands for any queue that production has, so it takes the first declaration.
    #[default]
    Undecided,
    /// Those of `create_queue`.
    Standard,
    /// Those of `create_keyed_queue`.
    Keyed,
    /// From a topology, which the `Connection` with this number has declared.
    Declared { spec: QueueSpec, connection: u64 },
}

/// The connection losses that a test has caused with `cut_connections`. The sources of the queue read them without the
/// lock. An owner also recognizes its queue by the address of this value.
#[derive(Default)]
pub(super) struct Disconnects {
    pub(super) count: AtomicU64,
    /// The deliveries with a lower number have lost their connection.
    pub(super) lost_before: AtomicU64,
}

/// A message that is ready, in flight, or waiting for its key.
struct Stored {
    /// Identifies the message, and orders it among those of its key. It is the first `position`, and survives a
    /// requeue.
    number: u64,
    /// Orders the ready messages of one priority level.
    position: u64,
    /// The time of its publish, or the end of its last delay.
    ready_at: Instant,
    published_at: Instant,
    /// Replaces the expiration of `message`. As on RabbitMQ, its retries and dead letters only have the deadline.
    expires_at: Option<Instant>,
    message: Message,
}

impl Stored {
    /// Returns a copy with `ready_at` as a date. `now` and `wall` are the same moment on the two clocks.
    fn message_at(&self, now: Instant, wall: SystemTime) -> Message {
        self.message.clone().with_ready_at(wall.checked_sub(now.saturating_duration_since(self.ready_at)))
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }
}

/// A new message or a retry, before it is due.
struct Delayed {
    message: Message,
    published_at: Instant,
    /// The position to which it returns. `None` for the end of the queue.
    position: Option<u64>,
    /// The [`Stored::number`] of a retry that keeps blocking its key while it waits.
    number: Option<u64>,
    /// The key of a `latest_only` message, whose next such publish replaces it.
    latest_of: Option<String>,
}

/// A message that was fetched, and is not settled.
struct InFlight {
    stored: Stored,
    /// `None` for a delivery that the crash test has started.
    fetched_at: Option<Instant>,
    /// The source that fetched it.
    source: u64,
    lease: Option<Duration>,
    leased_until: Option<Instant>,
}

/// The messages, sources and settings of one queue. The lock of the store protects it.
///
/// - A message is in exactly one of `delayed`, `key_groups` (while it waits for its key), `ready`, `in_flight` and
///   `expired`.
/// - A due message enters through [`insert`](Self::insert), which applies the limit for its key. When it leaves for
///   good, [`release_key`](Self::release_key) must follow, or its key stays blocked for ever.
/// - Deliveries start and end through [`start_delivery`](Self::start_delivery) and
///   [`end_delivery`](Self::end_delivery), which keep `lease_ends` in step with `in_flight`.
/// - Nothing happens by itself: [`advance`](Self::advance) applies the time that has passed.
/// - Positions, and the numbers of messages, deliveries and sources, all come from [`next_number`], so a higher one is
///   later.
#[derive(Default)]
pub(super) struct Queue {
    ready: Ready,
    priority_order: PriorityOrder,
    /// True once the queue is known to get the dead letters of another.
    has_dead_letters: bool,
    key_groups: KeyGroups,
    /// The sources that wait for a message. Empty unless the broker imitates another.
    pub(super) rotation: Rotation,
    /// `Some` for a keyed queue of an imitated RabbitMQ.
    single_consumer: Option<SingleConsumer>,
    /// By the due time, and then by a number that keeps the order of equal times.
    delayed: BTreeMap<(Instant, u64), Delayed>,
    /// The expired messages on their way to the dead-letter queue. `None` if the queue discards them.
    expired: Option<Vec<Stored>>,
    /// By the number of the delivery, which is the token of the driver.
    in_flight: BTreeMap<u64, InFlight>,
    /// The ends of the leases in `in_flight`.
    lease_ends: LeaseEnds,
    /// The lease for sources that open from now on. With `None`, only a lost connection ends a delivery.
    pub(super) lease: Option<Duration>,
    /// True if each delivery adds to the attempt, and not only a retry.
    counts_deliveries: bool,
    /// How the imitated broker treats requeued and retried messages.
    returning: Returning,
    header_format: HeaderFormat,
    /// True if the queue is from `create_queue`. One from a test stands for any queue that production has.
    pub(super) is_from_create_queue: bool,
    settings: QueueSettings,
    /// The consumer group of the first source, if the broker imitates another.
    pub(super) group: Option<String>,
    pub(super) acked: u64,
    /// The number of deliveries that have ended with an ack, a retry or a dead letter.
    settled: u64,
    /// The retries among `settled`.
    retried: u64,
    /// The errors that a test has injected with `fail_next`, oldest first.
    pub(super) faults: VecDeque<(Operation, Error)>,
    /// True if the queue belongs to one source, and is deleted with it.
    pub(super) exclusive: bool,
    /// True from the declaration of an exclusive queue until its source opens.
    awaits_source: bool,
    pub(super) disconnects: Arc<Disconnects>,
    /// For each source, the number below which its deliveries were received by the program. The others are only
    /// prefetched. One number is enough, because a source receives in the order of its fetches. The source raises it
    /// without the lock.
    pub(super) received_before: BTreeMap<u64, Arc<AtomicU64>>,
    /// The last ack or nack for each delivery in `in_flight`, which gives the history its causes.
    notes: BTreeMap<u64, SettlementNote>,
    /// Imitates `RetryStore::Marker`: one value for all retries that wait in a process.
    pub(super) retry_marker: Option<Bytes>,
    /// Imitates `RetryStore::Position`: the retries that wait in a process, by [`Stored::number`].
    retries_by_number: BTreeMap<u64, WaitingRetry>,
    pub(super) history: HistoryLog,
    /// The name of the default dead-letter queue.
    pub(super) dead_letters: String,
    pub(super) once: OnceKeys,
}

impl Queue {
    // Settings

    pub(super) fn new(kind: &BrokerKind, name: &str, settings: QueueSettings) -> Self {
        Self {
            expired: (matches!(settings, QueueSettings::Standard) && !is_dead_letter_queue(name))
                .then(Vec::new),
            priority_order: PriorityOrder::new(kind, name, &settings),
            settings,
            key_groups: KeyGroups::new(kind.has_latest_only),
            dead_letters: dead_letter_queue(name),
            lease: kind.lease,
            counts_deliveries: !kind.has_exact_attempts,
            returning: kind.returning,
            header_format: kind.header_format,
            ..Self::default()
        }
    }

    /// Gives the settings of `spec` to a queue that has none yet. Otherwise, refuses a difference as RabbitMQ would.
    pub(super) fn declare(&mut self, kind: &BrokerKind, spec: &QueueSpec, connection: u64) -> Result<()> {
        if self.exclusive && !(spec.exclusive && self.is_declared_by(connection)) {
            return Err(taken(DECLARE, &spec.name));
        }
        match &self.settings {
            QueueSettings::Undecided => {
                let safest = spec.variants().remove(0);
                if safest.added_dead_letter_queue().is_some() {
                    self.expired.get_or_insert_default();
                }
                self.settings = QueueSettings::Declared { spec: safest, connection };
                self.set_priority_order(PriorityOrder::new(kind, &spec.name, &self.settings));
                self.dead_letters = dead_letter_queue(&spec.stem);
                self.exclusive = spec.exclusive;
                self.awaits_source = spec.exclusive;
                Ok(())
            }
            _ if spec.exclusive && !self.exclusive => {
                let text = format!(
                    "{spec} already exists and is not exclusive; declare it as non-exclusive, or use another \
                     name"
                );
                Err(Error::new(ErrorKind::AlreadyClaimed, DECLARE).with_message(text))
            }
            QueueSettings::Standard => conflict::check_queue(spec, &standard_queue(&spec.name)),
            QueueSettings::Keyed => conflict::check_queue(spec, &keyed_queue(&spec.name)),
            QueueSettings::Declared { spec: existing, .. } => conflict::check_queue(spec, existing),
        }
    }

    /// Returns the description of a queue from a topology.
    pub(super) fn spec(&self) -> Option<&QueueSpec> {
        match &self.settings {
            QueueSettings::Declared { spec, .. } => Some(spec),
            QueueSettings::Undecided | QueueSettings::Standard | QueueSettings::Keyed => None,
        }
    }

    /// Turns a new queue into that of a claim or a subscriber. On RabbitMQ, that is a classic queue without priorities.
    pub(super) fn make_exclusive(&mut self, dead_letters: String, is_rabbitmq: bool) {
        if is_rabbitmq {
            self.set_priority_order(PriorityOrder::RabbitMq(Levels::Classic(0)));
        }
        self.dead_letters = dead_letters;
        self.exclusive = true;
    }

    /// Gives a declared exclusive queue to a source of this connection. Returns false if another connection has
    /// declared it, or if a source has it already.
    pub(super) fn take_reserved(&mut self, connection: u64) -> bool {
        let is_reserved = self.is_reserved_for(connection);
        self.awaits_source &= !is_reserved;
        is_reserved
    }

    pub(super) fn is_reserved_for(&self, connection: u64) -> bool {
        self.awaits_source && self.is_declared_by(connection)
    }

    fn is_declared_by(&self, wanted: u64) -> bool {
        matches!(self.settings, QueueSettings::Declared { connection, .. } if connection == wanted)
    }

    // Publishing

    pub(super) fn publish(&mut self, message: &Message, ready_at: Instant) {
        let new = self.accept(message, ready_at);
        self.make_ready(new, ready_at);
    }

    pub(super) fn publish_after(&mut self, message: &Message, delay: Duration, now: Instant) {
        // A message that is due may become active first, and then this one cannot replace it.
        self.advance(now);
        let new = self.accept(message, now);
        if delay.is_zero() {
            self.make_ready(new, now);
            self.remove_expired(now);
        } else {
            self.delay(new, delay, now);
        }
    }

    /// Returns a new message as the queue stores it, and deletes the one that it replaces.
    fn accept(&mut self, published: &Message, now: Instant) -> Delayed {
        let mut message = self.header_format.convert(published);
        // A broker without AMQP properties has it in the header.
        if let Some(priority) = published.metadata::<Properties>().and_then(|properties| properties.priority)
            && priority > 0
            && message.priority().is_none()
        {
            message = message.with_header(Message::PRIORITY, i64::from(priority));
        }
        let latest_of = self.replace_older(&message);
        Delayed { message, published_at: now, position: None, number: None, latest_of }
    }

    /// Deletes the `latest_only` message that `new` replaces, whether that waits for its key or for its delay. Returns
    /// their key if `new` is such a message, and this queue obeys that.
    fn replace_older(&mut self, new: &Message) -> Option<String> {
        let key = self.key_groups.latest_key(new)?;
        if let Some(place) = self.key_groups.remove_latest(&key) {
            self.delayed.remove(&place);
        }
        Some(key)
    }

    fn delay(&mut self, delayed: Delayed, delay: Duration, now: Instant) {
        let place = (after(now, delay), next_number());
        if let Some(key) = &delayed.latest_of {
            self.key_groups.note_delayed_latest(key, place);
        }
        self.delayed.insert(place, delayed);
        self.advance(now);
    }

    /// Turns a message whose delay has ended at `ready_at` into a stored one. Its expiration counts from that time.
    fn make_ready(&mut self, delayed: Delayed, ready_at: Instant) {
        let Delayed { message, published_at, position, number, latest_of } = delayed;
        let message = if self.returning.leaves_no_mark { message } else { message.with_returns(0) };
        let expires_at = message.expiration().map(|expiration| after(ready_at, expiration));
        let message = message.without_expiration();
        let position = position.unwrap_or_else(next_number);
        let number = number.unwrap_or(position);
        self.insert(Stored { number, position, ready_at, published_at, expires_at, message });
        if let Some(key) = latest_of {
            self.key_groups.note_latest(&key, number);
        }
    }

    /// Makes a due message ready, or lets it wait if its key is at its limit.
    fn insert(&mut self, stored: Stored) {
        if let Some(stored) = self.key_groups.admit(stored) {
            self.enqueue(stored);
        }
    }

    /// Adds a message that its key does not block to the ready ones, on the level of its priority.
    fn enqueue(&mut self, stored: Stored) {
        let message = &stored.message;
        // In an outbox, the priority is for the destination.
        let priority = message.priority().filter(|priority| {
            *priority == message.priority_in_queue()
                && !(self.has_dead_letters && DeadLetter::of(message).is_some())
        });
        self.ready.insert(self.priority_order.level_of(priority), stored);
    }

    // Delivering

    /// Returns the number of messages that a source may fetch now.
    pub(super) fn fetch_share(&self, rank: RotationRank) -> usize {
        match &self.single_consumer {
            Some(sources) if sources.is_active(rank.source) => self.ready.len(),
            Some(_) => 0,
            None => self.rotation.share(rank, self.ready.len()),
        }
    }

    /// Returns true if no message is ready.
    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Starts deliveries until there are `max`, or until they have `bytes`. Returns each message with the number of its
    /// delivery. The caller has called [`advance`](Self::advance).
    pub(super) fn fetch(
        &mut self,
        max: usize,
        bytes: usize,
        source: u64,
        lease: Option<Duration>,
        (now, wall): (Instant, SystemTime),
    ) -> Vec<(Message, u64)> {
        let leased_until = lease.map(|lease| after(now, lease));
        let (mut fetched, mut size) = (Vec::with_capacity(max.min(self.ready.len())), 0);
        while fetched.len() < max
            && size < bytes
            && let Some(stored) = self.ready.pop_front()
        {
            size += stored.message.size();
            let delivery = next_number();
            fetched.push((stored.message_at(now, wall), delivery));
            self.start_delivery(
                delivery,
                InFlight { stored, fetched_at: Some(now), source, lease, leased_until },
            );
            self.remove_expired(now);
        }
        fetched
    }

    fn start_delivery(&mut self, delivery: u64, entry: InFlight) {
        if let Some(end) = entry.leased_until {
            self.lease_ends.add(end);
        }
        self.in_flight.insert(delivery, entry);
    }

    fn end_delivery(&mut self, delivery: u64) -> Option<InFlight> {
        let entry = self.in_flight.remove(&delivery)?;
        if let Some(end) = entry.leased_until {
            self.lease_ends.remove(end);
        }
        Some(entry)
    }

    pub(super) fn is_in_flight(&self, delivery: u64) -> bool {
        self.in_flight.contains_key(&delivery)
    }

    fn is_received(&self, delivery: u64, entry: &InFlight) -> bool {
        self.received_before.get(&entry.source).is_some_and(|before| delivery < before.load(Ordering::SeqCst))
    }

    /// Returns the unsettled messages that were `received`, or the others.
    pub(super) fn fetched(&self, received: bool) -> Vec<Message> {
        let chosen =
            self.in_flight.iter().filter(|(delivery, entry)| self.is_received(**delivery, entry) == received);
        chosen.map(|(_, entry)| entry.stored.message.clone()).collect()
    }

    // Settling

    /// Starts the lease of a delivery again. Returns `None` if the delivery has ended.
    pub(super) fn renew(&mut self, delivery: u64, now: Instant) -> Option<Result<()>> {
        let entry = self.in_flight.get_mut(&delivery)?;
        if let Some(fault) = take_fault(&mut self.faults, Operation::Extend) {
            return Some(Err(fault));
        }
        if let (Some(lease), Some(end)) = (entry.lease, &mut entry.leased_until) {
            self.lease_ends.remove(*end);
            *end = after(now, lease);
            self.lease_ends.add(*end);
        }
        Some(Ok(()))
    }

    /// Keeps an ack or a nack until its action arrives.
    pub(super) fn note_settlement(&mut self, delivery: u64, attempt: u32, settlement: &Settlement) {
        if self.in_flight.contains_key(&delivery) {
            self.notes.insert(delivery, SettlementNote { attempt, settlement: settlement.clone() });
        }
    }

    /// Adds an action to the history. Leaves out renewals, and the return of prefetched messages.
    pub(super) fn record(&mut self, delivery: u64, action: &Action, error: Option<ErrorKind>, now: Instant) {
        let Some(entry) = self.in_flight.get(&delivery) else { return };
        let message = &entry.stored.message;
        let note = self.notes.get(&delivery).filter(|note| note.explains(action)).cloned();
        let (attempt, ending) = match (note.or_else(|| SettlementNote::infer(action, message)), error) {
            (Some(SettlementNote { attempt, settlement }), None) => (attempt, Ending::Settled(settlement)),
            (Some(SettlementNote { attempt, settlement }), Some(kind)) => {
                (attempt, Ending::Failed { settlement, kind })
            }
            (None, None) if matches!(action, Action::Requeue) && self.is_received(delivery, entry) => {
                (message.attempt(), Ending::Returned)
            }
            (None, _) => return,
        };
        self.history.add(message.id(), attempt, ending, now);
    }

    /// Ends a delivery whose action has succeeded. The caller has already stored the copy of a dead letter.
    pub(super) fn finish_delivery(&mut self, delivery: u64, action: &Action, now: Instant) {
        let note = self.notes.remove(&delivery);
        let settled = self.end_delivery(delivery);
        let mut number = settled.as_ref().map(|entry| entry.stored.number);
        // A requeued message keeps blocking its key, and so does a retry in an ordered queue. Then `number` stays
        // `Some`.
        let leaving = number.take_if(|number| match action {
            Action::Retry { .. } => !self.key_groups.retry_stays_active(*number),
            action => !matches!(action, Action::Requeue),
        });
        leaving.into_iter().for_each(|number| self.release_key(number));
        self.settled += u64::from(!matches!(action, Action::Requeue));
        match action {
            // Any other note is that of a discarded dead letter.
            Action::Remove => {
                self.acked += u64::from(note.is_none_or(|note| note.settlement == Settlement::Ack))
            }
            Action::Requeue => {
                settled.into_iter().for_each(|entry| self.requeue(entry.stored, note.as_ref()))
            }
            Action::Retry { message, delay } => {
                self.retried += 1;
                let published_at = settled.as_ref().map_or(now, |entry| entry.stored.published_at);
                let position = settled
                    .as_ref()
                    .filter(|_| self.returning.retries_overtake)
                    .map(|entry| entry.stored.position);
                let attempt = match settled.filter(|_| self.counts_deliveries) {
                    Some(entry) => entry.stored.message.attempt().saturating_add(1),
                    None => message.attempt(),
                };
                let message = message.clone().with_attempt(attempt).with_unsettled_deliveries(0);
                self.delay(Delayed { message, published_at, position, number, latest_of: None }, *delay, now);
            }
            Action::DeadLetter(_) | Action::Extend => {}
        }
    }

    /// Carries out [`Action::Requeue`]. A message that the program has dropped without settling it is marked as such.
    fn requeue(&mut self, mut stored: Stored, note: Option<&SettlementNote>) {
        if let Some(SettlementNote { settlement: Settlement::Nack(nack), .. }) = note
            && nack.cause().code() == Message::DROPPED
        {
            stored.message = stored.message.marked_as_dropped();
        }
        if self.returning.requeues_at_end {
            stored.position = next_number();
        }
        self.reinsert(stored);
    }

    /// Returns a delivered message to its position.
    fn reinsert(&mut self, mut stored: Stored) {
        stored.message = stored.message.into_requeued();
        if self.counts_deliveries {
            // The broker cannot distinguish a crash from a retry.
            let attempt = stored.message.attempt().saturating_add(1);
            stored.message = stored.message.with_attempt(attempt).with_unsettled_deliveries(0);
        }
        self.insert(stored);
    }

    /// Fails with the next error that a test has injected for this operation, if there is one.
    pub(super) fn check_fault(&mut self, operation: Operation) -> Result<()> {
        take_fault(&mut self.faults, operation).map_or(Ok(()), Err)
    }

    /// Imitates `RetryStore::Message`: stores the attempt and the due time of a retry in the message itself. That the
    /// message was dropped is not copied, because [`requeue`](Self::requeue) takes that from the nack.
    pub(super) fn mark(&mut self, delivery: u64, marked: &Message) {
        if let (Some(entry), Some(due)) = (self.in_flight.get_mut(&delivery), marked.retry_at()) {
            let message = &mut entry.stored.message;
            *message = message.clone().with_attempt(marked.attempt()).with_retry_at(due);
        }
    }

    /// Stores the retry of a delivery, or with `None` removes it.
    pub(super) fn store_retry(&mut self, delivery: u64, retry: Option<WaitingRetry>) {
        let Some(number) = self.in_flight.get(&delivery).map(|entry| entry.stored.number) else { return };
        match retry {
            Some(retry) => self.retries_by_number.insert(number, retry),
            None => self.retries_by_number.remove(&number),
        };
    }

    pub(super) fn retry_of(&self, delivery: u64) -> Option<WaitingRetry> {
        self.retries_by_number.get(&self.in_flight.get(&delivery)?.stored.number).copied()
    }

    // Delays, leases, expiration and lost connections

    /// Makes messages available whose delay or lease is over, and removes expired ones.
    pub(super) fn advance(&mut self, now: Instant) {
        while let Some(entry) = self.delayed.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((due, _), delayed) = entry.remove_entry();
            self.make_ready(delayed, due);
        }
        if self.lease_ends.first().is_some_and(|end| end <= now) {
            let ends =
                self.in_flight.iter().filter_map(|(delivery, entry)| Some((entry.leased_until?, *delivery)));
            for (end, delivery) in BTreeSet::from_iter(ends.filter(|(end, _)| *end <= now)) {
                self.requeue_unsettled(delivery, Ending::LeaseExpired, end);
            }
        }
        self.remove_expired(now);
    }

    /// Returns the time at which the next message becomes available.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let delay_end = self.delayed.first_key_value().map(|((end, _), _)| *end);
        earliest(delay_end, self.lease_ends.first())
    }

    /// Removes the messages that have waited for longer than their expiration. Checks only the head of the queue, as
    /// RabbitMQ does, so other messages need no index and no timer.
    fn remove_expired(&mut self, now: Instant) {
        while self.ready.front().is_some_and(|head| head.is_expired(now))
            && let Some(head) = self.ready.pop_front()
        {
            self.release_key(head.number);
            if let Some(expired) = &mut self.expired {
                expired.push(head);
            }
        }
    }

    /// Removes the messages that must go to the dead-letter queue, and returns each with the time of its expiry. Returns
    /// `None` if this queue discards expired messages.
    pub(super) fn take_expired(&mut self, now: Instant) -> Option<Vec<(Message, Instant)>> {
        self.expired.as_ref()?;
        self.advance(now);
        let expired = self.expired.replace(Vec::new())?;
        Some(expired.into_iter().map(|stored| (stored.message, stored.expires_at.unwrap_or(now))).collect())
    }

    /// Returns the unsettled messages of a closed source to the queue.
    pub(super) fn disconnect_source(&mut self, source: u64, now: Instant) {
        self.disconnect(|owner| owner == source, now);
        self.received_before.remove(&source);
        self.single_consumer.iter_mut().for_each(|sources| sources.leave(source));
    }

    /// Returns all unsettled messages to the queue.
    pub(super) fn cut_connections(&mut self, now: Instant) {
        self.disconnects.lost_before.store(next_number(), Ordering::Relaxed);
        self.disconnects.count.fetch_add(1, Ordering::Relaxed);
        self.disconnect(|_| true, now);
    }

    fn disconnect(&mut self, is_lost: impl Fn(u64) -> bool, now: Instant) {
        let lost = self.in_flight.iter().filter(|(_, entry)| is_lost(entry.source));
        for delivery in Vec::from_iter(lost.map(|(delivery, _)| *delivery)) {
            self.requeue_unsettled(delivery, Ending::ConnectionLost, now);
        }
    }

    /// Returns a message to the queue, because its delivery has ended without a settlement.
    fn requeue_unsettled(&mut self, delivery: u64, ending: Ending, at: Instant) {
        let Some(entry) = self.end_delivery(delivery) else { return };
        let is_received = self.is_received(delivery, &entry);
        let Stored { number, position, ready_at, published_at, expires_at, message } = entry.stored;
        if is_received {
            self.history.add(message.id(), message.attempt(), ending, at);
        }
        self.notes.remove(&delivery);
        let unsettled = message.unsettled_deliveries().saturating_add(1);
        self.reinsert(Stored {
            number,
            position,
            ready_at,
            published_at,
            expires_at,
            message: message.with_unsettled_deliveries(unsettled),
        });
    }

    // Keyed queues

    pub(super) fn max_per_key(&self) -> Option<u32> {
        self.key_groups.limit()
    }

    pub(super) fn key_facts(&self) -> KeyFacts {
        self.key_groups.facts()
    }

    /// Returns true for a keyed queue of an imitated RabbitMQ or Kafka.
    pub(super) fn leaves_order_to_consumer(&self) -> bool {
        self.has_single_consumer() || self.key_groups.leaves_order_to_consumer()
    }

    /// Removes a message from the group of its key. Its successor goes to the end of its priority level, so that keys
    /// alternate.
    fn release_key(&mut self, number: u64) {
        if let Some(next) = self.key_groups.remove(number) {
            self.enqueue(Stored { position: next_number(), ..next });
        }
    }

    /// Changes the limit for each key, and groups the messages again. `None` makes the queue a plain one.
    ///
    /// Messages in flight stay active, even beyond the new limit. All others are admitted again, oldest first.
    pub(super) fn convert(&mut self, limit: Option<u32>, keying: Keying) {
        if limit == self.key_groups.limit() {
            return;
        }
        let waiting = self.key_groups.reset(limit, keying != Keying::Partitions);
        let mut backlog = Vec::from_iter(waiting.into_values().chain(self.ready.extract(|_| true)));
        backlog.sort_by_key(|stored| stored.number);
        self.delayed.values_mut().for_each(|delayed| delayed.latest_of = None);
        for entry in self.in_flight.values_mut() {
            entry.stored.position = entry.stored.number;
            self.key_groups.add_active(&entry.stored);
        }
        backlog.into_iter().for_each(|stored| self.insert(Stored { position: stored.number, ..stored }));
    }

    /// Gives a queue the settings of `create_keyed_queue`, unless it exists with others. Refuses those as RabbitMQ would.
    pub(super) fn choose_single_consumer(&mut self, name: &str, is_new: bool) -> Result<()> {
        let spec = match &self.settings {
            _ if is_new => keyed_queue(name),
            QueueSettings::Undecided | QueueSettings::Keyed => keyed_queue(name),
            QueueSettings::Standard => standard_queue(name),
            QueueSettings::Declared { spec, .. } => spec.clone(),
        };
        if let Some(obstacle) = obstacle(&spec.arguments) {
            return Err(unsuitable(name, obstacle));
        }
        if self.spec().is_none() {
            self.settings = QueueSettings::Keyed;
            self.set_priority_order(PriorityOrder::RabbitMq(Levels::Quorum));
        }
        self.single_consumer.get_or_insert_default();
        Ok(())
    }

    /// Treats a queue from a topology as a keyed one if it has such arguments, as the RabbitMQ driver does.
    pub(super) fn adopt_keyed_arguments(&mut self) {
        if self.spec().is_some_and(|spec| obstacle(&spec.arguments).is_none()) {
            self.single_consumer.get_or_insert_default();
        }
    }

    pub(super) fn has_single_consumer(&self) -> bool {
        self.single_consumer.is_some()
    }

    /// Adds a source to the candidates for the single active consumer, unless it is among them.
    pub(super) fn subscribe(&mut self, source: u64) {
        if let Some(SingleConsumer(sources)) = &mut self.single_consumer
            && !sources.contains(&source)
        {
            sources.push(source);
        }
    }

    // Priorities

    /// Refuses a priority that this queue would ignore, or that would break its order.
    pub(super) fn check_priority(&self, name: &str, message: &Message) -> Result<()> {
        check_priority(name, message, || self.has_single_consumer())?;
        match self.priority_order {
            PriorityOrder::RabbitMq(levels) => levels.check(name, message),
            PriorityOrder::None | PriorityOrder::Full => Ok(()),
        }
    }

    /// Returns the levels of a queue that imitates RabbitMQ, if a source may reorder its messages by them.
    pub(super) fn rabbitmq_scale(&self) -> Option<PriorityScale> {
        match self.priority_order {
            PriorityOrder::RabbitMq(levels) if !self.has_single_consumer() && !self.has_dead_letters => {
                levels.scale()
            }
            _ => None,
        }
    }

    fn set_priority_order(&mut self, priority_order: PriorityOrder) {
        self.priority_order = priority_order;
        self.sort_again();
    }

    /// Keeps the dead letters in this queue in the order of their arrival, whatever its name is. Other messages still sort.
    pub(super) fn expect_dead_letters(&mut self) {
        if !std::mem::replace(&mut self.has_dead_letters, true) {
            self.sort_again();
        }
    }

    fn sort_again(&mut self) {
        let mut all = self.ready.extract(|_| true);
        all.sort_by_key(|stored| stored.position);
        all.into_iter().for_each(|stored| self.enqueue(stored));
    }
}

/// The levels by which a queue sorts its ready messages. A higher level is delivered first.
#[derive(Clone, Copy, Default, PartialEq)]
enum PriorityOrder {
    #[default]
    None,
    /// Each priority has its own level.
    Full,
    /// As in a queue of the latest RabbitMQ.
    RabbitMq(Levels),
}

impl PriorityOrder {
    fn new(kind: &BrokerKind, name: &str, settings: &QueueSettings) -> Self {
        match settings {
            // The commands for dead letters rely on the order of arrival.
            _ if !kind.facts.has_priorities || is_dead_letter_queue(name) => Self::None,
            QueueSettings::Declared { spec, .. } => Self::RabbitMq(Levels::of(&spec.arguments, None)),
            _ if kind.facts.system == "rabbitmq" => Self::RabbitMq(Levels::Quorum),
            _ => Self::Full,
        }
    }

    fn level_of(self, priority: Option<u8>) -> u8 {
        match self {
            Self::None => 0,
            Self::Full => priority.unwrap_or(0),
            Self::RabbitMq(levels) => levels.level_of(priority),
        }
    }
}

/// Imitates a keyed queue of RabbitMQ, which delivers to one source while the others stand by.
///
/// Has the sources in the order of their first fetch. The first one is active until it closes.
#[derive(Default)]
struct SingleConsumer(Vec<u64>);

impl SingleConsumer {
    fn is_active(&self, source: u64) -> bool {
        self.0.first().is_none_or(|first| *first == source)
    }

    fn leave(&mut self, source: u64) {
        self.0.retain(|other| *other != source);
    }
}

/// The number of leases that end at each time, so that the next end is known without a scan. Leases are fetched and
/// renewed together, so there are few such times.
#[derive(Default)]
struct LeaseEnds(BTreeMap<Instant, usize>);

impl LeaseEnds {
    fn first(&self) -> Option<Instant> {
        self.0.first_key_value().map(|(end, _)| *end)
    }

    fn add(&mut self, end: Instant) {
        *self.0.entry(end).or_default() += 1;
    }

    fn remove(&mut self, end: Instant) {
        if let Entry::Occupied(mut count) = self.0.entry(end) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Returns a number that is unique in this process.
pub(super) fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Removes the next error that a test has set for this operation.
fn take_fault(faults: &mut VecDeque<(Operation, Error)>, operation: Operation) -> Option<Error> {
    if faults.is_empty() {
        return None;
    }
    let position = faults.iter().position(|(faulty, _)| *faulty == operation)?;
    faults.remove(position).map(|(_, error)| error)
}
