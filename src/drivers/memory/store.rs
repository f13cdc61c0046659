//! The whole state of a memory broker: its queues, its exchanges and its shared rate limits.
//!
//! [`Store`] does what involves names or several queues: it creates, declares and deletes queues, routes messages, and
//! moves dead letters. What happens inside one queue is in [`Queue`]. `backend.rs` calls the store for a `Broker`, and
//! `driver.rs` for a source.
//!
//! Exchanges, bindings and declarations follow the rules of RabbitMQ, and a broadcast topic is an exchange, too. The store
//! does not check whether the imitated broker supports an operation, because `backend.rs` has done that.
//!
//! # Kinds of queues
//!
//! The origin of a queue decides its [`QueueSettings`], and the dead-letter queue that is created with it:
//!
//! | origin | method | settings | dead-letter queue |
//! |---|---|---|---|
//! | a test (`MemoryBroker::queue`) | `create` | `Undecided`, until a topology declares it | `<name>.dlq` |
//! | `create_queue`, `create_keyed_queue` | `create_standard` | `Standard`, or later `Keyed` | `<name>.dlq` |
//! | a topology (`Broker::declare`) | `declare_queue` | `Declared` | `<name>.dlq`, if windlass adds that default |
//! | `Broker::claim` | `create_exclusive` | `Undecided` | `<name>.dlq` |
//! | `Broker::subscribe` | `create_exclusive` | `Undecided` | one for all subscribers of the topic |
//!
//! The last two are *exclusive*: they belong to one source, and are deleted when it closes. A topology can declare an
//! exclusive queue, too. Until its source opens, that is *reserved* for the connection that has declared it. A
//! `connection` argument is the number of a `Connection` in `backend.rs`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use super::queue::{Operation, Queue, QueueSettings};
use super::{arguments, conflict};
use crate::broker::backend::Schedule;
use crate::broker::topology::routing::{MATCH_MODE, Routes, STANDARD_EXCHANGES, follow};
use crate::broker::topology::{
    BindingSpec, DECLARE, Destination, ExchangeSpec, QueueSpec, Topology, key_for_all_messages,
    subscriber_stem,
};
use crate::clock::Clock;
use crate::codec::queue::{dead_letter_queue, missing, missing_exchange, origin_of};
use crate::drivers::rabbitmq::facts::cause_of_death;
use crate::drivers::shared::facts::{BrokerKind, Routing};
use crate::engine::Action;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Headers, Message};
use crate::source::DeadLetter;

/// The queues, exchanges and rate limits of one broker.
///
/// - One mutex in the broker protects the store, so each method is atomic. Callers must not hold it across an `await`.
/// - The store wakes nobody. After a change that can make a message available, the caller releases the lock and
///   notifies `Shared::changed`. Otherwise, waiting sources sleep on.
/// - No timer runs. Delays, leases and expirations take effect when a caller passes the time, so use
///   [`queue_at`](Self::queue_at) to read or count messages, and [`queue`](Self::queue) for settings.
/// - The destination of each binding exists, so a queue may only be removed through [`delete`](Self::delete).
pub(super) struct Store {
    /// The imitated broker, or the memory broker itself. It decides the settings of new queues.
    kind: BrokerKind,
    clock: Arc<dyn Clock>,
    queues: BTreeMap<String, Queue>,
    exchanges: Exchanges,
    /// The state of each shared rate limit, by its name. This `Schedule` has nothing to do with cron schedules.
    pub(super) limits: BTreeMap<String, Schedule>,
    /// The number of subscriptions so far, which makes the names of their queues unique.
    subscriptions: u64,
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

    /// Returns a queue as it was at its last use, or an error if it does not exist.
    pub(super) fn queue(&mut self, name: &str) -> Result<&mut Queue> {
        self.queues.get_mut(name).ok_or_else(|| missing("find queue", name))
    }

    /// Returns a queue, after applying the delays, leases and expirations that have ended by `now`. A dead-letter queue also
    /// gets the messages that have expired in its origin.
    pub(super) fn queue_at(&mut self, now: Instant, name: &str) -> Result<&mut Queue> {
        self.collect_expired(name, now);
        let queue = self.queue(name)?;
        queue.advance(now);
        Ok(queue)
    }

    /// Returns a queue for a test or a source. Creates it if necessary, and its dead-letter queue too, unless the queue
    /// is from a topology, which decides itself where dead letters go.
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

    /// Creates the queue of a claim, or with `topic`, that of a subscriber, which is bound to the topic's exchange. All
    /// subscribers of a topic share a dead-letter queue. The caller has checked that `name` is free.
    pub(super) fn create_exclusive(&mut self, name: &str, topic: Option<&str>) -> Result<&mut Queue> {
        if let Some(topic) = topic {
            let exchange = self.exchanges.create(ExchangeSpec::fanout(topic));
            let key = key_for_all_messages(topic, &exchange.spec.kind)?;
            exchange.bind("subscribe", BindingSpec::queue(name, topic, key))?;
        }
        // RabbitMQ reserves names that start with `amq.`, so `subscriber_stem` renames such a topic there.
        let dead_letters = match topic {
            Some(topic) if self.kind.facts.system == "rabbitmq" => dead_letter_queue(&subscriber_stem(topic)),
            _ => dead_letter_queue(topic.unwrap_or(name)),
        };
        self.create_alone(&dead_letters, QueueSettings::Undecided);
        let is_rabbitmq = self.kind.facts.system == "rabbitmq";
        let queue = self.create_alone(name, QueueSettings::Undecided);
        queue.make_exclusive(dead_letters, is_rabbitmq);
        Ok(queue)
    }

    /// Returns a queue. Creates it if necessary, without a dead-letter queue. An existing one keeps its settings.
    pub(super) fn create_alone(&mut self, name: &str, settings: QueueSettings) -> &mut Queue {
        self.queues.entry(name.to_owned()).or_insert_with(|| Queue::new(&self.kind, name, settings))
    }

    /// Deletes a queue with its messages and bindings. Its dead-letter queue stays, and first gets the messages that
    /// have expired, which would otherwise be lost.
    pub(super) fn delete(&mut self, name: &str) {
        self.collect_expired(&dead_letter_queue(name), self.clock.now());
        self.queues.remove(name);
        self.exchanges.unbind_everywhere(name);
    }

    /// Adds a copy of a message to each of the queues that `route` has returned. Errors from `fail_next` do not apply here.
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
        self.queues.get(name).is_some_and(|queue| queue.is_in_flight(delivery))
    }

    /// Carries out an action of the engine on a delivery from the queue `name`. `delivery` is the number that `Queue::fetch`
    /// has returned with the message. Returns `Stale` if the delivery has ended, or the queue is gone.
    ///
    /// `store_letter` stores the copy for [`Action::DeadLetter`]. It runs before the original is removed, so after any
    /// other error the message is still in flight, and is not lost.
    pub(super) fn settle(
        &mut self,
        name: &str,
        store_letter: impl FnOnce(&mut Self, &Message) -> Result<()>,
        delivery: u64,
        action: &Action,
        now: Instant,
    ) -> Result<()> {
        let stale = || Error::new(ErrorKind::Stale, "settle");
        let queue = self.queues.get_mut(name).ok_or_else(stale)?;
        if let Action::Extend = action {
            return queue.renew(delivery, now).unwrap_or_else(|| Err(stale()));
        }
        if !queue.is_in_flight(delivery) {
            return Err(stale());
        }
        // An error that a test has injected with `fail_next` takes the place of the action.
        let mut result = queue.check_fault(match action {
            Action::Remove => Operation::Ack,
            Action::Requeue => Operation::Requeue,
            Action::Retry { .. } => Operation::Retry,
            Action::DeadLetter(_) => Operation::DeadLetter,
            Action::Extend => Operation::Extend,
        });
        if let (Ok(()), Action::DeadLetter(letter)) = (&result, action) {
            result = store_letter(self, letter);
        }
        // `store_letter` has borrowed the whole store.
        let queue = self.queue(name)?;
        // The history also shows failed actions, so this comes before `result?`. It reads the message in flight, so it
        // must also come before `finish_delivery`.
        queue.record(delivery, action, result.as_ref().err().map(Error::kind), now);
        result?;
        queue.finish_delivery(delivery, action, now);
        Ok(())
    }

    /// Returns the queues that get a message published to `exchange`. The empty name is the default exchange.
    pub(super) fn route(&self, exchange: &str, key: &str, headers: &Headers) -> Result<BTreeSet<String>> {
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

    /// Creates the exchanges, queues and bindings of a topology, or compares them with existing ones. `connection`
    /// identifies the owner of its exclusive queues.
    ///
    /// Types and queue arguments are checked before anything is created. After a later error, the earlier objects stay.
    pub(super) fn declare(&mut self, topology: &Topology, connection: u64) -> Result<()> {
        topology.exchanges().iter().try_for_each(check_exchange_type)?;
        topology.queues().iter().try_for_each(check_queue_type)?;
        topology.queues().iter().try_for_each(arguments::check_queue)?;
        topology.exchanges().iter().try_for_each(|spec| self.declare_exchange(spec))?;
        topology.queues().iter().try_for_each(|spec| self.declare_queue(spec, connection))?;
        // After all declarations, so that a dead-letter queue in the topology gets its own settings, and not the standard
        // ones. Bindings come last, because both of their ends must exist.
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

    /// Creates the dead-letter queue that windlass adds by default, if the declared queue has that default.
    fn add_dead_letter_queue(&mut self, spec: &QueueSpec) {
        let declared = self.queues.get(&spec.name).and_then(Queue::spec);
        if let Some(name) = declared.and_then(QueueSpec::added_dead_letter_queue) {
            self.create_alone(&name, QueueSettings::Standard);
        }
    }

    /// Creates a queue from a topology, or gives its settings to an `Undecided` one. Compares any other with `spec`.
    pub(super) fn declare_queue(&mut self, spec: &QueueSpec, connection: u64) -> Result<()> {
        let kind = self.kind;
        self.create_alone(&spec.name, QueueSettings::Undecided).declare(&kind, spec, connection)
    }

    /// Binds a queue to an exchange. Creates that as a topic exchange if it is missing.
    pub(super) fn bind(&mut self, queue: &str, exchange: &str, pattern: &str) -> Result<()> {
        self.queue(queue)?;
        self.exchanges
            .create(ExchangeSpec::topic(exchange))
            .bind("bind", BindingSpec::queue(queue, exchange, pattern))
    }

    pub(super) fn unbind(&mut self, queue: &str, exchange: &str, pattern: &str) {
        if let Some(exchange) = self.exchanges.find(exchange) {
            exchange.unbind(queue, pattern);
        }
    }

    /// Adds a binding from a topology. Unlike `bind`, it fails if the exchange is missing.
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
    pub(super) fn delete_reserved(&mut self, connection: u64) {
        let reserved = self.queues.iter().filter(|(_, queue)| queue.is_reserved_for(connection));
        for name in Vec::from_iter(reserved.map(|(name, _)| name.clone())) {
            self.delete(&name);
        }
    }

    /// Fills the dead-letter queue `dead_letters`, such as `orders.dlq`, with the messages that have expired in its origin,
    /// `orders`. Does nothing if that is not the name of an existing dead-letter queue, so callers may pass any name.
    ///
    /// As on RabbitMQ, a queue dead-letters its expired messages if it is from `create_queue`, or from a topology with the
    /// default dead-letter queue. A [`Queue`] cannot reach another one, so it keeps them until this is called, which must
    /// happen before the dead letters are read.
    pub(super) fn collect_expired(&mut self, dead_letters: &str, now: Instant) {
        let Some(name) = origin_of(dead_letters).filter(|_| self.queues.contains_key(dead_letters)) else {
            return;
        };
        let Some(expired) = self.queues.get_mut(name).and_then(|origin| origin.take_expired(now)) else {
            return;
        };
        let wall = self.clock.wall();
        let Some(queue) = self.queues.get_mut(dead_letters) else { return };
        for (message, end) in expired {
            // The dead letter is dated at the expiry `end`, and not at this call, which can be much later.
            let at = wall.checked_sub(now.saturating_duration_since(end)).unwrap_or(wall);
            let record = DeadLetter::new(cause_of_death("expired"), message.attempt(), name, at);
            queue.publish(&record.write_to(&message), end);
        }
    }
}

/// Lets the routing rules in `broker::topology` read the exchanges and bindings.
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

/// The exchanges of a broker, by name. Each has a type that [`check_exchange_type`] accepts.
#[derive(Default)]
struct Exchanges(BTreeMap<String, Exchange>);

impl Exchanges {
    /// Returns the exchanges of a new virtual host.
    fn predeclared() -> Self {
        let mut exchanges = Self::default();
        for (name, kind) in STANDARD_EXCHANGES {
            exchanges.create(ExchangeSpec::new(name, kind));
        }
        exchanges.create(ExchangeSpec::topic("amq.rabbitmq.trace").internal(true));
        exchanges
    }

    fn get(&self, name: &str) -> Option<&Exchange> {
        self.0.get(name)
    }

    fn bindings(&self) -> impl Iterator<Item = &BindingSpec> {
        self.0.values().flat_map(|exchange| &exchange.bindings)
    }

    fn find(&mut self, name: &str) -> Option<&mut Exchange> {
        self.0.get_mut(name)
    }

    /// Returns an exchange, and creates it if necessary. An existing one keeps its settings.
    fn create(&mut self, spec: ExchangeSpec) -> &mut Exchange {
        self.0.entry(spec.name.clone()).or_insert(Exchange { spec, bindings: Vec::new() })
    }

    fn unbind_everywhere(&mut self, queue: &str) {
        for exchange in self.0.values_mut() {
            exchange.bindings.retain(|binding| !binding.binds_queue(queue));
        }
    }
}

struct Exchange {
    spec: ExchangeSpec,
    bindings: Vec<BindingSpec>,
}

impl Exchange {
    /// Adds a binding, unless the same one exists. Refuses one that RabbitMQ would refuse for this type of exchange.
    fn bind(&mut self, operation: &'static str, binding: BindingSpec) -> Result<()> {
        match &*self.spec.kind {
            "headers" => check_match_mode(&binding)?,
            "topic" => arguments::check_topic_key(operation, &binding)?,
            _ => {}
        }
        if !self.bindings.contains(&binding) {
            self.bindings.push(binding);
        }
        Ok(())
    }

    /// Removes the bindings of a queue with this key, whatever their arguments are.
    fn unbind(&mut self, queue: &str, key: &str) {
        self.bindings.retain(|binding| !(binding.binds_queue(queue) && binding.key == key));
    }
}

/// Refuses an exchange that the memory broker cannot route.
fn check_exchange_type(spec: &ExchangeSpec) -> Result<()> {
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

fn check_queue_type(spec: &QueueSpec) -> Result<()> {
    match spec.kind() {
        None | Some("classic" | "quorum" | "stream") => Ok(()),
        Some(kind) => {
            let text = format!("{spec} has the unknown type {kind:?}; use `classic`, `quorum` or `stream`");
            Err(Error::new(ErrorKind::Unsupported, DECLARE).with_message(text))
        }
    }
}

/// Refuses a binding to a headers exchange if its `x-match` argument has an unknown value.
fn check_match_mode(binding: &BindingSpec) -> Result<()> {
    let Some(mode) = binding.arguments.get(MATCH_MODE) else { return Ok(()) };
    if matches!(mode.as_str(), Some("all" | "any" | "all-with-x" | "any-with-x")) {
        return Ok(());
    }
    let text =
        format!("{binding} has an unknown `{MATCH_MODE}`; use `all`, `any`, `all-with-x` or `any-with-x`");
    Err(Error::new(ErrorKind::Refused, DECLARE).with_message(text).with_transient(false))
}
