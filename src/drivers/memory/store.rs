//! The queues of a memory broker.

#[cfg(feature = "crash-test")]
mod extra_deliveries;
mod lease_ends;
mod live;
mod ready;
mod rotation;
mod single_consumer;
mod sorting;
mod turns;
mod waiting_retries;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};
use std::borrow::Cow;

use self::lease_ends::LeaseEnds;
use self::ready::Ready;
use self::rotation::Rotation;
use self::single_consumer::SingleConsumer;
use self::sorting::Sorting;
use self::turns::Turns;
use self::waiting_retries::WaitingRetries;
use super::history::{Ending, Log, Note};
use super::once::Keys;
use crate::broker::backend::Schedule;
use crate::broker::topology::{BindingSpec, ExchangeSpec, key_for_all_messages, subscriber_stem, DECLARE, QueueSpec, Destination, Topology};
use crate::clock::{Clock, after, earliest};
use crate::codec::queue::{dead_letter_queue, is_dead_letter_queue, missing, missing_exchange, taken, origin_of};
use crate::drivers::rabbitmq::facts::priorities::Levels;
use crate::drivers::shared::facts::{BrokerKind, HeaderFormat, Returning, Routing};
use crate::engine::Action;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, Headers};
use crate::message::amqp::Properties;
use crate::source::{Settlement, DeadLetter};
use super::arguments::check_topic_key;
use crate::broker::topology::routing::{MATCH_MODE, STANDARD_EXCHANGES, Routes, follow};
use crate::broker::topology::standard::standard_queue;
use crate::drivers::memory::{arguments, conflict};
use crate::drivers::rabbitmq::facts::keyed::keyed_queue;
use crate::drivers::rabbitmq::facts::cause_of_death;

pub(super) use self::live::Bookmark;
pub(super) use self::rotation::Place;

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

pub(super) struct Store {
    /// Has the settings of new queues.
    kind: BrokerKind,
    clock: Arc<dyn Clock>,
    queues: BTreeMap<String, Queue>,
    pub(super) exchanges: Exchanges,
    /// The shared limits.
    pub(super) limits: BTreeMap<String, Schedule>,
    /// The number of subscriptions so far.
    subscriptions: u64,
}

#[derive(Default)]
pub(super) struct Queue {
    ready: Ready,
    sorting: Sorting,
    /// True once the queue is known to get the dead letters of another.
    has_dead_letters: bool,
    turns: Turns,
    /// Empty unless the broker imitates another.
    pub(super) rotation: Rotation,
    single_consumer: Option<SingleConsumer>,
    delayed: BTreeMap<(Instant, u64), Delayed>,
    /// The expired messages on their way to the dead-letter queue. `None` if the queue discards them.
    expired: Option<Vec<Stored>>,
    in_flight: BTreeMap<u64, InFlight>,
    /// The ends of the leases in `in_flight`.
    lease_ends: LeaseEnds,
    pub(super) lease: Option<Duration>,
    /// True if each delivery adds to the attempt, and not only a retry.
    counts_deliveries: bool,
    returning: Returning,
    header_format: HeaderFormat,
    /// True if the queue is from `create_queue`. One from a test stands for any queue that production has.
    pub(super) is_own: bool,
    settings: QueueSettings,
    /// The group of the first source, if the broker imitates another.
    pub(super) group: Option<String>,
    pub(super) acked: u64,
    /// The deliveries that have ended with an ack, a retry or a dead letter, and the retries among them.
    settled: u64,
    retried: u64,
    pub(super) faults: VecDeque<(Operation, Error)>,
    /// The queue belongs to one source.
    pub(super) exclusive: bool,
    /// True from the declaration of an exclusive queue until its source opens.
    awaits_source: bool,
    pub(super) cuts: Arc<Cuts>,
    /// For each source, the number below which its deliveries were received. A source receives in the order of its fetches.
    pub(super) received_before: BTreeMap<u64, Arc<AtomicU64>>,
    /// The last ack or nack of deliveries in `in_flight`.
    notes: BTreeMap<u64, Note>,
    pub(super) waiting_retries: WaitingRetries,
    pub(super) history: Log,
    pub(super) dead_letters: String,
    pub(super) keys: Keys,
}

/// The lost connections of a queue. Its sources read them without the lock.
#[derive(Default)]
pub(super) struct Cuts {
    pub(super) count: AtomicU64,
    /// The deliveries with a lower number have lost their connection.
    pub(super) lost_before: AtomicU64,
}

struct Stored {
    /// The first position, which is the place of the message among those of its key.
    number: u64,
    position: u64,
    ready_at: Instant,
    published_at: Instant,
    /// Replaces the expiration of `message`. As on RabbitMQ, its retries and dead letters only have the deadline.
    expires_at: Option<Instant>,
    message: Message,
}

impl Stored {
    fn message_at(&self, now: Instant, wall: SystemTime) -> Message {
        self.message.clone().with_ready_at(wall.checked_sub(now.saturating_duration_since(self.ready_at)))
    }
}

struct Delayed {
    message: Message,
    published_at: Instant,
    /// The position to which it returns. `None` for the end of the queue.
    position: Option<u64>,
    /// The number of a retry that keeps its turn.
    number: Option<u64>,
    /// The key whose next marked publish replaces it.
    latest_of: Option<String>,
}

struct InFlight {
    stored: Stored,
    fetched_at: Option<Instant>,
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

/// Removes the next error that a test has set for this operation.
fn take_fault(faults: &mut VecDeque<(Operation, Error)>, operation: Operation) -> Option<Error> {
    if faults.is_empty() {
        return None;
    }
    let position = faults.iter().position(|(faulty, _)| *faulty == operation)?;
    faults.remove(position).map(|(_, error)| error)
}

impl Store {
    pub(super) fn new(kind: &BrokerKind, clock: Arc<dyn Clock>) -> Self {
        Self {
            kind: *kind,
            clock,
            queues: BTreeMap::new(),
            exchanges: if kind.routing == Routing::Exchanges {
                Exchanges::predeclared()
            } else {
                Exchanges::default()
            },
            limits: BTreeMap::new(),
            subscriptions: 0,
        }
    }

    /// Returns the name for the queue of a new subscriber.
    pub(super) fn name_subscriber(&mut self, topic: &str) -> String {
        self.subscriptions += 1;
        format!("{topic}.subscriber-{}", self.subscriptions)
    }

    pub(super) fn names(&self) -> Vec<&String> {
        self.queues.keys().collect()
    }

    pub(super) fn queue(&mut self, name: &str) -> Result<&mut Queue> {
        self.queues.get_mut(name).ok_or_else(|| missing("find queue", name))
    }

    /// Returns a queue, after the delays and leases that are over.
    pub(super) fn queue_at(&mut self, now: Instant, name: &str) -> Result<&mut Queue> {
        self.collect_expired(name, now);
        let queue = self.queue(name)?;
        queue.advance(now);
        Ok(queue)
    }

    /// Returns a queue. Creates it and its dead-letter queue if necessary, unless it is from a topology.
    pub(super) fn create(&mut self, name: &str) -> &mut Queue {
        if self.queues.get(name).and_then(Queue::spec).is_none() {
            self.create_alone(&dead_letter_queue(name), QueueSettings::Undecided);
        }
        self.create_alone(name, QueueSettings::Undecided)
    }

    /// Returns a queue. Creates it and its dead-letter queue if necessary, with the settings of `create_queue`.
    pub(super) fn create_standard(&mut self, name: &str) -> &mut Queue {
        self.create_alone(&dead_letter_queue(name), QueueSettings::Standard);
        self.create_alone(name, QueueSettings::Standard)
    }

    /// Creates an exclusive queue. All subscribers of a topic share a dead-letter queue.
    pub(super) fn create_exclusive(&mut self, name: &str, topic: Option<&str>) -> Result<&mut Queue> {
        if let Some(topic) = topic {
            let exchange = self.exchanges.create(ExchangeSpec::fanout(topic));
            let key = key_for_all_messages(topic, &exchange.spec.kind)?;
            exchange.bind("subscribe", BindingSpec::queue(name, topic, key))?;
        }
        let dead_letters = match topic {
            Some(topic) if self.kind.facts.system == "rabbitmq" => dead_letter_queue(&subscriber_stem(topic)),
            _ => dead_letter_queue(topic.unwrap_or(name)),
        };
        self.create_alone(&dead_letters, QueueSettings::Undecided);
        let is_rabbitmq = self.kind.facts.system == "rabbitmq";
        let queue = self.create_alone(name, QueueSettings::Undecided);
        if is_rabbitmq {
            queue.set_sorting(Sorting::RabbitMq(Levels::Classic(0)));
        }
        queue.dead_letters = dead_letters;
        queue.exclusive = true;
        Ok(queue)
    }

    /// Returns a queue. Creates it if necessary, without a dead-letter queue. An existing one keeps its settings.
    pub(super) fn create_alone(&mut self, name: &str, settings: QueueSettings) -> &mut Queue {
        self.queues.entry(name.to_owned()).or_insert_with(|| Queue {
            expired: (matches!(settings, QueueSettings::Standard) && !is_dead_letter_queue(name))
                .then(Vec::new),
            sorting: Sorting::new(&self.kind, name, &settings),
            settings,
            turns: Turns::new(self.kind.has_latest_only),
            dead_letters: dead_letter_queue(name),
            lease: self.kind.lease,
            counts_deliveries: !self.kind.has_exact_attempts,
            returning: self.kind.returning,
            header_format: self.kind.header_format,
            ..Queue::default()
        })
    }

    pub(super) fn delete(&mut self, name: &str) {
        self.collect_expired(&dead_letter_queue(name), self.clock.now());
        self.queues.remove(name);
        self.exchanges.unbind_everywhere(name);
    }

    pub(super) fn publish_to_each(
        &mut self,
        queues: &BTreeSet<String>,
        message: &Message,
        now: Instant,
    ) -> Result<()> {
        for name in queues {
            self.queue(name)?.publish(message, now);
        }
        Ok(())
    }

    pub(super) fn is_in_flight(&self, name: &str, delivery: u64) -> bool {
        self.queues.get(name).is_some_and(|queue| queue.in_flight.contains_key(&delivery))
    }

    /// Carries out an action. `bury` stores a dead letter.
    pub(super) fn settle(
        &mut self,
        name: &str,
        bury: impl FnOnce(&mut Self, &Message) -> Result<()>,
        delivery: u64,
        action: &Action,
        now: Instant,
    ) -> Result<()> {
        let stale = || Error::new(ErrorKind::Stale, "settle");
        let queue = self.queues.get_mut(name).ok_or_else(stale)?;
        if let Action::Extend = action {
            return queue.renew(delivery, now).unwrap_or_else(|| Err(stale()));
        }
        if !queue.in_flight.contains_key(&delivery) {
            return Err(stale());
        }
        let mut result = queue.fail(match action {
            Action::Remove => Operation::Ack,
            Action::Requeue => Operation::Requeue,
            Action::Retry { .. } => Operation::Retry,
            Action::DeadLetter(_) => Operation::DeadLetter,
            Action::Extend => Operation::Extend,
        });
        if let (Ok(()), Action::DeadLetter(letter)) = (&result, action) {
            result = bury(self, letter);
        }
        let queue = self.queue(name)?;
        queue.record(delivery, action, result.as_ref().err().map(Error::kind), now);
        result?;
        let note = queue.notes.remove(&delivery);
        let settled = queue.end_delivery(delivery);
        let mut number = settled.as_ref().map(|entry| entry.stored.number);
        let leaving = number.take_if(|number| match action {
            Action::Retry { .. } => !queue.turns.keeps_place(*number),
            action => !matches!(action, Action::Requeue),
        });
        leaving.into_iter().for_each(|number| queue.leave_line(number));
        queue.settled += u64::from(!matches!(action, Action::Requeue));
        match action {
            // Any other note is that of a discarded dead letter.
            Action::Remove => {
                queue.acked += u64::from(note.is_none_or(|note| note.settlement == Settlement::Ack))
            }
            Action::Requeue => {
                settled.into_iter().for_each(|entry| queue.requeue(entry.stored, note.as_ref()))
            }
            Action::Retry { message, delay } => {
                queue.retried += 1;
                let published_at = settled.as_ref().map_or(now, |entry| entry.stored.published_at);
                let position = settled
                    .as_ref()
                    .filter(|_| queue.returning.retries_overtake)
                    .map(|entry| entry.stored.position);
                let attempt = match settled.filter(|_| queue.counts_deliveries) {
                    Some(entry) => entry.stored.message.attempt().saturating_add(1),
                    None => message.attempt(),
                };
                let message = message.clone().with_attempt(attempt).with_unsettled_deliveries(0);
                queue.delay(
                    Delayed { message, published_at, position, number, latest_of: None },
                    *delay,
                    now,
                );
            }
            Action::DeadLetter(_) | Action::Extend => {}
        }
        Ok(())
    }
}

impl Queue {
    pub(super) fn publish(&mut self, message: &Message, ready_at: Instant) {
        let new = self.accept(message, ready_at);
        self.make_ready(new, ready_at);
    }

    pub(super) fn publish_after(&mut self, message: &Message, delay: Duration, now: Instant) {
        // A message that is due gets its turn before this one can replace it.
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

    fn delay(&mut self, delayed: Delayed, delay: Duration, now: Instant) {
        let place = (after(now, delay), next_number());
        self.turns.delayed_latest.extend(delayed.latest_of.clone().map(|key| (key, place)));
        self.delayed.insert(place, delayed);
        self.advance(now);
    }

    fn make_ready(&mut self, delayed: Delayed, ready_at: Instant) {
        let Delayed { message, published_at, position, number, latest_of } = delayed;
        let message = if self.returning.leaves_no_mark { message } else { message.with_returns(0) };
        let expires_at = message.expiration().map(|expiration| after(ready_at, expiration));
        let message = message.without_expiration();
        let position = position.unwrap_or_else(next_number);
        let number = number.unwrap_or(position);
        self.insert(Stored { number, position, ready_at, published_at, expires_at, message });
        if let Some(key) = latest_of {
            self.turns.note_latest(&key, number);
        }
    }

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

    /// Starts the lease of a delivery again. Returns `None` if the delivery has ended.
    fn renew(&mut self, delivery: u64, now: Instant) -> Option<Result<()>> {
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

    /// Keeps an ack or a nack until its action arrives.
    pub(super) fn note(&mut self, delivery: u64, attempt: u32, settlement: &Settlement) {
        if self.in_flight.contains_key(&delivery) {
            self.notes.insert(delivery, Note { attempt, settlement: settlement.clone() });
        }
    }

    /// Adds an action to the history. Leaves out renewals, and the return of prefetched messages.
    fn record(&mut self, delivery: u64, action: &Action, error: Option<ErrorKind>, now: Instant) {
        let Some(entry) = self.in_flight.get(&delivery) else { return };
        let message = &entry.stored.message;
        let note = self.notes.get(&delivery).filter(|note| note.explains(action)).cloned();
        let (attempt, ending) = match (note.or_else(|| Note::infer(action, message)), error) {
            (Some(Note { attempt, settlement }), None) => (attempt, Ending::Settled(settlement)),
            (Some(Note { attempt, settlement }), Some(kind)) => {
                (attempt, Ending::Failed { settlement, kind })
            }
            (None, None) if matches!(action, Action::Requeue) && self.is_received(delivery, entry) => {
                (message.attempt(), Ending::Returned)
            }
            (None, _) => return,
        };
        self.history.add(message.id(), attempt, ending, now);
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

    /// Returns the next error that a test has set for this operation.
    pub(super) fn fail(&mut self, operation: Operation) -> Result<()> {
        take_fault(&mut self.faults, operation).map_or(Ok(()), Err)
    }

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
                self.take_back(delivery, Ending::LeaseExpired, end);
            }
        }
        self.remove_expired(now);
    }

    /// Returns the unsettled messages of a closed source to the queue.
    pub(super) fn take_back_from(&mut self, source: u64, now: Instant) {
        self.disconnect(|owner| owner == source, now);
        self.received_before.remove(&source);
        self.single_consumer.iter_mut().for_each(|sources| sources.leave(source));
    }

    /// Returns all unsettled messages to the queue.
    pub(super) fn cut_connections(&mut self, now: Instant) {
        self.cuts.lost_before.store(next_number(), Ordering::Relaxed);
        self.cuts.count.fetch_add(1, Ordering::Relaxed);
        self.disconnect(|_| true, now);
    }

    fn disconnect(&mut self, is_lost: impl Fn(u64) -> bool, now: Instant) {
        let lost = self.in_flight.iter().filter(|(_, entry)| is_lost(entry.source));
        for delivery in Vec::from_iter(lost.map(|(delivery, _)| *delivery)) {
            self.take_back(delivery, Ending::ConnectionLost, now);
        }
    }

    /// Returns a message to the queue, because its delivery has ended without a settlement.
    fn take_back(&mut self, delivery: u64, ending: Ending, at: Instant) {
        let Some(entry) = self.end_delivery(delivery) else { return };
        let is_received = self.is_received(delivery, &entry);
        let Stored { number, position, ready_at, published_at, expires_at, message } = entry.stored;
        if is_received {
            self.history.add(message.id(), message.attempt(), ending, at);
        }
        self.notes.remove(&delivery);
        let unsettled = message.unsettled_deliveries().saturating_add(1);
        self.put_back(Stored {
            number,
            position,
            ready_at,
            published_at,
            expires_at,
            message: message.with_unsettled_deliveries(unsettled),
        });
    }

    fn requeue(&mut self, mut stored: Stored, note: Option<&Note>) {
        if let Some(Note { settlement: Settlement::Nack(nack), .. }) = note
            && nack.cause().code() == Message::DROPPED
        {
            stored.message = stored.message.marked_as_dropped();
        }
        if self.returning.requeues_at_end {
            stored.position = next_number();
        }
        self.put_back(stored);
    }

    /// Returns a delivered message to its place.
    fn put_back(&mut self, mut stored: Stored) {
        stored.message = stored.message.put_back();
        if self.counts_deliveries {
            // The broker cannot distinguish a crash from a retry.
            let attempt = stored.message.attempt().saturating_add(1);
            stored.message = stored.message.with_attempt(attempt).with_unsettled_deliveries(0);
        }
        self.insert(stored);
    }

    fn insert(&mut self, stored: Stored) {
        if let Some(stored) = self.turns.admit(stored) {
            self.enqueue(stored);
        }
    }

    /// Returns the number of messages that a source may fetch now.
    pub(super) fn share(&self, place: Place) -> usize {
        match &self.single_consumer {
            Some(sources) if sources.is_active(place.source) => self.ready.len(),
            Some(_) => 0,
            None => self.rotation.share(place, self.ready.len()),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Returns the time at which the next message becomes available.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let delay_end = self.delayed.first_key_value().map(|((end, _), _)| *end);
        earliest(delay_end, self.lease_ends.first())
    }
}

// JOINED: Keeps exchanges with their bindings.

/// The exchanges of a broker. Each has a type that [`check_type`] accepts, and the destination of each binding exists.
#[derive(Default)]
pub(super) struct Exchanges(BTreeMap<String, Exchange>);

pub(super) struct Exchange {
    pub(super) spec: ExchangeSpec,
    pub(super) bindings: Vec<BindingSpec>,
}

/// Refuses an exchange that the memory broker cannot route.
pub(super) fn check_type(spec: &ExchangeSpec) -> Result<()> {
    if matches!(&*spec.kind, "direct" | "fanout" | "topic" | "headers") {
        return Ok(());
    }
    let text = format!(
        "{spec} has the type {:?}, which the memory broker does not support; use `direct`, `fanout`, `topic` \
         or `headers`, or run this test on RabbitMQ",
        spec.kind
    );
    Err(Error::new(ErrorKind::Unsupported, DECLARE).with_message(text))
}

impl Exchanges {
    /// Returns the exchanges of a new virtual host.
    pub(super) fn predeclared() -> Self {
        let mut exchanges = Self::default();
        for (name, kind) in STANDARD_EXCHANGES {
            exchanges.create(ExchangeSpec::new(name, kind));
        }
        exchanges.create(ExchangeSpec::topic("amq.rabbitmq.trace").internal(true));
        exchanges
    }

    pub(super) fn get(&self, name: &str) -> Option<&Exchange> {
        self.0.get(name)
    }

    pub(super) fn bindings(&self) -> impl Iterator<Item = &BindingSpec> {
        self.0.values().flat_map(|exchange| &exchange.bindings)
    }

    pub(super) fn find(&mut self, name: &str) -> Option<&mut Exchange> {
        self.0.get_mut(name)
    }

    /// Returns an exchange, and creates it if necessary. An existing one keeps its settings.
    pub(super) fn create(&mut self, spec: ExchangeSpec) -> &mut Exchange {
        self.0.entry(spec.name.clone()).or_insert(Exchange { spec, bindings: Vec::new() })
    }

    pub(super) fn unbind_everywhere(&mut self, queue: &str) {
        for exchange in self.0.values_mut() {
            exchange.bindings.retain(|binding| !binding.binds_queue(queue));
        }
    }
}

impl Exchange {
    pub(super) fn bind(&mut self, operation: &'static str, binding: BindingSpec) -> Result<()> {
        match &*self.spec.kind {
            "headers" => check_match_mode(&binding)?,
            "topic" => check_topic_key(operation, &binding)?,
            _ => {}
        }
        if !self.bindings.contains(&binding) {
            self.bindings.push(binding);
        }
        Ok(())
    }

    /// Removes the bindings of a queue with this key, whatever their arguments are.
    pub(super) fn unbind(&mut self, queue: &str, key: &str) {
        self.bindings.retain(|binding| !(binding.binds_queue(queue) && binding.key == key));
    }
}

fn check_match_mode(binding: &BindingSpec) -> Result<()> {
    let Some(mode) = binding.arguments.get(MATCH_MODE) else { return Ok(()) };
    if matches!(mode.as_str(), Some("all" | "any" | "all-with-x" | "any-with-x")) {
        return Ok(());
    }
    let text =
        format!("{binding} has an unknown `{MATCH_MODE}`; use `all`, `any`, `all-with-x` or `any-with-x`");
    Err(Error::new(ErrorKind::Refused, DECLARE).with_message(text).with_transient(false))
}




// JOINED: Finds the queues that get a message from an exchange.

impl Store {
    /// Returns the queues that get a message that a program publishes.
    pub(crate) fn route(&self, exchange: &str, key: &str, headers: &Headers) -> Result<BTreeSet<String>> {
        match self.exchange(exchange) {
            None if !exchange.is_empty() => Err(missing_exchange("publish", exchange)),
            Some(spec) if spec.internal => {
                let text = format!("{spec} is internal; publish to an exchange that routes to it");
                Err(Error::new(ErrorKind::Refused, "publish").with_message(text).with_transient(false))
            }
            _ => {
                let mut queues = follow(self, exchange, key, headers).queues;
                // The default exchange takes any key for the name of a queue.
                queues.retain(|queue| self.queues.contains_key(queue));
                Ok(queues)
            }
        }
    }
}

impl Routes for Store {
    fn exchange(&self, name: &str) -> Option<&ExchangeSpec> {
        self.exchanges.get(name).map(|exchange| &exchange.spec)
    }

    fn queue(&self, name: &str) -> Option<&QueueSpec> {
        self.queues.get(name).and_then(Queue::spec)
    }

    fn bindings_from(&self, exchange: &str) -> Cow<'_, [BindingSpec]> {
        Cow::Borrowed(self.exchanges.get(exchange).map_or(&[], |exchange| &exchange.bindings))
    }

    fn bindings_of_queue(&self, queue: &str) -> Vec<BindingSpec> {
        self.exchanges.bindings().filter(|binding| binding.binds_queue(queue)).cloned().collect()
    }
}




// JOINED: Creates the objects of a topology, and reserves its exclusive queues for their connection.

/// The settings that a queue would have on RabbitMQ.
#[derive(Default)]
pub(crate) enum QueueSettings {
    /// A queue from a test stands for any queue that production has, so it takes the first declaration.
    #[default]
    Undecided,
    /// Those of `create_queue`.
    Standard,
    /// Those of `create_keyed_queue`.
    Keyed,
    Declared {
        spec: QueueSpec,
        connection: u64,
    },
}

impl Store {
    pub(crate) fn declare(&mut self, topology: &Topology, connection: u64) -> Result<()> {
        topology.exchanges().iter().try_for_each(check_type)?;
        topology.queues().iter().try_for_each(check_queue_type)?;
        topology.queues().iter().try_for_each(arguments::check_queue)?;
        topology.exchanges().iter().try_for_each(|spec| self.declare_exchange(spec))?;
        topology.queues().iter().try_for_each(|spec| self.declare_queue(spec, connection))?;
        for spec in topology.queues() {
            self.add_dead_letter_queue(spec);
        }
        topology.bindings().iter().try_for_each(|spec| self.declare_binding(spec))
    }

    fn declare_exchange(&mut self, spec: &ExchangeSpec) -> Result<()> {
        if spec.name.starts_with("amq.") && self.exchanges.find(&spec.name).is_none() {
            let text = format!("{spec} starts with `amq.`, which RabbitMQ reserves; choose another name");
            return Err(Error::new(ErrorKind::Refused, DECLARE).with_message(text).with_transient(false));
        }
        conflict::check_exchange(spec, &self.exchanges.create(spec.clone()).spec)
    }

    /// Creates the dead-letter queue of a queue that has all its defaults.
    fn add_dead_letter_queue(&mut self, spec: &QueueSpec) {
        let declared = self.queues.get(&spec.name).and_then(Queue::spec);
        if let Some(name) = declared.and_then(QueueSpec::added_dead_letter_queue) {
            self.create_alone(&name, QueueSettings::Standard);
        }
    }

    pub(crate) fn declare_queue(&mut self, spec: &QueueSpec, connection: u64) -> Result<()> {
        let kind = self.kind;
        let queue = self.create_alone(&spec.name, QueueSettings::Undecided);
        if queue.exclusive && !(spec.exclusive && queue.is_declared_by(connection)) {
            return Err(taken(DECLARE, &spec.name));
        }
        match &queue.settings {
            QueueSettings::Undecided => {
                let safest = spec.variants().remove(0);
                if safest.added_dead_letter_queue().is_some() {
                    queue.expired.get_or_insert_default();
                }
                queue.settings = QueueSettings::Declared { spec: safest, connection };
                queue.set_sorting(Sorting::new(&kind, &spec.name, &queue.settings));
                queue.dead_letters = dead_letter_queue(&spec.stem);
                queue.exclusive = spec.exclusive;
                queue.awaits_source = spec.exclusive;
                Ok(())
            }
            _ if spec.exclusive && !queue.exclusive => {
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

    fn declare_binding(&mut self, spec: &BindingSpec) -> Result<()> {
        let has_destination = match &spec.destination {
            Destination::Exchange(name) => self.exchanges.find(name).is_some(),
            Destination::Queue(name) => self.queues.contains_key(name),
        };
        let missing = match self.exchanges.find(&spec.source) {
            Some(source) if has_destination => return source.bind(DECLARE, spec.clone()),
            Some(_) => spec.destination.to_string(),
            None => format!("exchange {:?}", spec.source),
        };
        let text = format!("{missing} does not exist; add it to the topology, or remove the {spec}");
        Err(Error::new(ErrorKind::NotFound, DECLARE).with_message(text))
    }

    /// Deletes the exclusive queues that a connection has declared and not opened. The others end with their sources.
    pub(crate) fn delete_reserved(&mut self, connection: u64) {
        let reserved = self.queues.iter().filter(|(_, queue)| queue.is_reserved_for(connection));
        for name in Vec::from_iter(reserved.map(|(name, _)| name.clone())) {
            self.delete(&name);
        }
    }
}

impl Queue {
    /// Returns the description of a queue from a topology.
    pub(crate) fn spec(&self) -> Option<&QueueSpec> {
        match &self.settings {
            QueueSettings::Declared { spec, .. } => Some(spec),
            QueueSettings::Undecided | QueueSettings::Standard | QueueSettings::Keyed => None,
        }
    }

    /// Gives a declared exclusive queue to a source of this connection. Returns false if that may not have it.
    pub(crate) fn occupy(&mut self, connection: u64) -> bool {
        let is_reserved = self.is_reserved_for(connection);
        self.awaits_source &= !is_reserved;
        is_reserved
    }

    pub(crate) fn is_reserved_for(&self, connection: u64) -> bool {
        self.awaits_source && self.is_declared_by(connection)
    }

    fn is_declared_by(&self, wanted: u64) -> bool {
        matches!(self.settings, QueueSettings::Declared { connection, .. } if connection == wanted)
    }
}

fn check_queue_type(spec: &QueueSpec) -> Result<()> {
    match spec.kind() {
        None | Some("classic" | "quorum" | "stream") => Ok(()),
        Some(kind) => {
            let text = format!("{spec} has the unknown type {kind:?}; use `classic`, `quorum` or `stream`");
            Err(Error::new(ErrorKind::Unsupported, DECLARE).with_message(text))
        }
    }
}




// JOINED: Removes the messages that have waited for longer than their expiration.
// JOINED:
// JOINED: As on RabbitMQ, a queue with the settings of `create_queue` dead-letters them. They wait in it until someone looks at the
// JOINED: dead letters.

impl Stored {
    fn is_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }
}

impl Queue {
    /// Looks only at the head of the queue, as RabbitMQ does. So other messages need no index and no timer.
    fn remove_expired(&mut self, now: Instant) {
        while self.ready.front().is_some_and(|head| head.is_expired(now))
            && let Some(head) = self.ready.pop_front()
        {
            self.leave_line(head.number);
            if let Some(expired) = &mut self.expired {
                expired.push(head);
            }
        }
    }
}

impl Store {
    /// Brings a dead-letter queue the messages that have expired in its queue. Does nothing for any other name.
    pub(crate) fn collect_expired(&mut self, dead_letters: &str, now: Instant) {
        let Some(name) = origin_of(dead_letters).filter(|_| self.queues.contains_key(dead_letters)) else {
            return;
        };
        let Some(origin) = self.queues.get_mut(name).filter(|origin| origin.expired.is_some()) else {
            return;
        };
        origin.advance(now);
        let expired = origin.expired.replace(Vec::new()).unwrap_or_default();
        let wall = self.clock.wall();
        let Some(queue) = self.queues.get_mut(dead_letters) else { return };
        for Stored { message, expires_at, .. } in expired {
            let end = expires_at.unwrap_or(now);
            let at = wall.checked_sub(now.saturating_duration_since(end)).unwrap_or(wall);
            let record = DeadLetter::new(cause_of_death("expired"), message.attempt(), name, at);
            queue.publish(&record.write_to(&message), end);
        }
    }
}



