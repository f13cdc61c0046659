//! Remembers what a program has declared, and decides which exchanges, queues and bindings (*objects*) the restorer
//! (`restore.rs`) declares again after a lost connection. Does no I/O.
//!
//! | the program has called | term | stored in |
//! |---|---|---|
//! | `Broker::declare` | *topology* | `exchanges`, `queues` and `bindings` |
//! | `Broker::claim`, for an exclusive queue | *claim* | `claims` |
//! | `create_queue` or `bind` | *calls* | `calls` |
//! | `Broker::subscribe` | *subscriber* | `subscribers`, only to know the route |
//!
//! If a topology and a call describe the same object, the settings of the topology apply. The `for_*` methods return
//! objects to declare. Their caller sorts those by kind, and removes duplicates.
//!
//! The record also tracks the *abandoned* objects: auto-delete queues and exchanges that the program has stopped using.
//! RabbitMQ deletes such a queue when its last consumer leaves, and such an exchange when its last binding is removed.
//! If a reconnect declared them again, they would never get either, and so stay for ever. Their settings are kept,
//! because a later source or publish may need them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::object::{Edge, Node, Object, Scope, reach, reversed};
use super::own_calls::OwnCalls;
use crate::broker::topology::routing::Routes;
use crate::broker::topology::standard::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY, standard_queue};
use crate::broker::topology::{BindingSpec, Destination, ExchangeSpec, QueueSpec};
#[cfg(feature = "rabbitmq")]
use crate::drivers::rabbitmq::facts::keyed::keyed_queue;

/// The number of abandoned queues and exchanges whose settings are kept. A program can declare new ones for each session.
const KEPT: usize = 1_000;

/// The auto-delete queues whose last source has closed, and the auto-delete exchanges that have lost a binding. Such an
/// exchange is abandoned only while it is bound to nothing else that is in use.
#[derive(Default)]
struct Candidates {
    /// A higher rank is more recent. An exchange ranks above its queues, so it is forgotten after them.
    ranks: BTreeMap<Destination, u64>,
    last_rank: u64,
}

impl Candidates {
    fn insert(&mut self, candidate: Destination) {
        self.last_rank += 1;
        self.ranks.insert(candidate, self.last_rank);
    }

    /// Returns true if it was a candidate.
    fn remove(&mut self, candidate: &Destination) -> bool {
        self.ranks.remove(candidate).is_some()
    }

    /// Removes and returns the oldest ones beyond [`KEPT`].
    fn take_surplus(&mut self) -> Vec<Destination> {
        let mut surplus = Vec::new();
        while self.ranks.len() > KEPT
            && let Some((oldest, _)) = self.ranks.iter().min_by_key(|(_, rank)| **rank)
        {
            let oldest = oldest.clone();
            self.ranks.remove(&oldest);
            surplus.push(oldest);
        }
        surplus
    }
}

/// The objects that this broker has declared and not removed.
#[derive(Default)]
pub(crate) struct Record {
    exchanges: BTreeMap<String, ExchangeSpec>,
    queues: BTreeMap<String, QueueSpec>,
    /// In the order of their declaration, which decides the queue of each key on a consistent-hash exchange.
    bindings: Vec<BindingSpec>,
    candidates: Candidates,
    /// The queues of the open sources from `claim`.
    pub(super) claims: BTreeSet<String>,
    /// The exchange for the queue of each open source from `subscribe`. Such a source binds its queue itself.
    pub(super) subscribers: BTreeMap<String, String>,
    pub(super) calls: OwnCalls,
    /// The queues from `create_keyed_queue`.
    keyed: BTreeSet<String>,
}

impl Record {
    /// Adds an object of a topology. Declaring an abandoned one shows that it is in use again.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn add(&mut self, object: Object) {
        if !object.is_binding() {
            self.candidates.remove(&object.node().into());
        }
        match object {
            Object::Exchange(exchange) => drop(self.exchanges.insert(exchange.name.clone(), exchange)),
            Object::Queue(queue) => drop(self.queues.insert(queue.name.clone(), queue)),
            Object::Binding(binding) if self.bindings.contains(&binding) => {}
            Object::Binding(binding) => self.bindings.push(binding),
        }
    }

    pub(crate) fn calls(&mut self) -> &mut OwnCalls {
        &mut self.calls
    }

    /// Notes a successful call of `create_keyed_queue`.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn add_keyed(&mut self, queue: &str) {
        self.keyed.insert(queue.to_owned());
    }

    #[cfg(feature = "rabbitmq")]
    pub(crate) fn is_keyed(&self, queue: &str) -> bool {
        self.keyed.contains(queue)
    }

    /// Notes that a queue of a topology has another *variant* on the broker, that is, more or fewer of windlass's
    /// default arguments. If those name a dead-letter queue, it is recorded as a call, so that it is restored with the
    /// queue. Does nothing if the program has changed or removed the queue since `old`.
    pub(super) fn replace_queue(&mut self, old: &QueueSpec, variant: QueueSpec) {
        let Some(queue) = self.queues.get_mut(&old.name).filter(|queue| *queue == old) else { return };
        if let Some(name) = variant.added_dead_letter_queue() {
            self.calls.add_queue(&name, Some(standard_queue(&name)));
        }
        *queue = variant;
    }

    pub(super) fn forget_queue(&mut self, queue: &str) {
        // This comes first, because it follows the bindings that `remove` deletes.
        self.note_unbound(Node::Queue(queue));
        self.remove(&Destination::Queue(queue.to_owned()));
    }

    /// Removes an exchange or a queue, with its bindings.
    fn remove(&mut self, destination: &Destination) {
        self.candidates.remove(destination);
        self.bindings.retain(|binding| binding.destination != *destination);
        match destination {
            Destination::Exchange(name) => {
                self.exchanges.remove(name);
                self.bindings.retain(|binding| binding.source != *name);
            }
            Destination::Queue(name) => {
                self.queues.remove(name);
                self.subscribers.remove(name);
                self.calls.forget_queue(name);
                self.keyed.remove(name);
            }
        }
    }

    pub(super) fn forget_binding(&mut self, binding: &BindingSpec) {
        self.note_unbound(Node::Exchange(&binding.source));
        // The bindings of `bind` have no arguments. One with arguments is another binding to the broker.
        if binding.arguments.is_empty() {
            self.calls.forget_binding(binding.destination.name(), &binding.source, &binding.key);
        }
        self.bindings.retain(|other| other != binding);
    }

    fn bindings_to(&self, destination: &Destination) -> impl Iterator<Item = &BindingSpec> {
        self.bindings.iter().filter(move |binding| binding.destination == *destination)
    }

    #[cfg(feature = "rabbitmq")]
    pub(super) fn destinations_of(&self, exchange: &str) -> impl Iterator<Item = &Destination> {
        self.bindings
            .iter()
            .filter(move |binding| binding.source == exchange)
            .map(|binding| &binding.destination)
    }

    /// Returns the bindings that `bind` has added to an exchange.
    pub(super) fn binds_from(&self, exchange: &str) -> Vec<BindingSpec> {
        self.calls
            .bindings_from(exchange)
            .map(|(queue, key)| BindingSpec::queue(queue, exchange, key))
            .collect()
    }

    /// Returns the bindings that the broker deletes with an exchange or a queue, except those that are abandoned.
    pub(super) fn bindings_at(&self, node: Node<'_>) -> Vec<Object> {
        let declared = self.bindings.iter().filter(|binding| {
            [Node::Exchange(&binding.source), (&binding.destination).into()].contains(&node)
        });
        let called = match node {
            Node::Exchange(name) => self.binds_from(name),
            Node::Queue(name) => self.calls.bindings_of(name).collect(),
        };
        let abandoned = self.abandoned();
        let bindings = declared.cloned().chain(called).map(Object::Binding);
        bindings.filter(|binding| !abandoned.contains(&binding.node())).collect()
    }

    /// Returns the bindings that differ from `plain` only in their arguments.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn variants_of(&self, plain: &BindingSpec) -> Vec<BindingSpec> {
        let others = self.bindings_to(&plain.destination).filter(|other| *other != plain);
        others.filter(|other| other.source == plain.source && other.key == plain.key).cloned().collect()
    }

    /// Returns an exchange of a topology.
    pub(crate) fn exchange(&self, name: &str) -> Option<&ExchangeSpec> {
        self.exchanges.get(name)
    }

    /// Returns true if the broker deletes this exchange with its last binding.
    pub(super) fn is_auto_delete(&self, exchange: &str) -> bool {
        self.exchange(exchange).is_some_and(|found| found.auto_delete)
    }

    /// Returns a queue of a topology.
    pub(crate) fn queue(&self, name: &str) -> Option<&QueueSpec> {
        self.queues.get(name)
    }

    /// Returns the settings that windlass gives a queue if it has to create it.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn own_settings(&self, queue: &str) -> QueueSpec {
        if self.keyed.contains(queue) { keyed_queue(queue) } else { standard_queue(queue) }
    }

    pub(crate) fn is_claimed(&self, queue: &str) -> bool {
        self.claims.contains(queue)
    }

    pub(super) fn is_exclusive(&self, queue: &str) -> bool {
        self.is_claimed(queue) || self.queue(queue).is_some_and(QueueSpec::is_exclusive)
    }

    /// Returns true if the broker deletes this queue by itself. Otherwise, a queue that goes missing on a working
    /// connection was deleted on purpose.
    pub(super) fn can_vanish(&self, queue: &str) -> bool {
        self.is_exclusive(queue)
            || self.queue(queue).is_some_and(|queue| {
                !queue.durable || queue.auto_delete || queue.arguments.get("x-expires").is_some()
            })
    }

    /// Returns true for an object of `create_queue` or `bind`, which accept an existing one with other settings. Any
    /// object that is in no topology counts as such.
    pub(super) fn accepts_other_settings(&self, object: &Object) -> bool {
        match object {
            Object::Exchange(exchange) => self.exchange(&exchange.name).is_none(),
            Object::Queue(queue) => self.queue(&queue.name).is_none(),
            Object::Binding(_) => false,
        }
    }

    /// Returns true for an exchange of `bind` that may have another type than `topic`. That holds if its patterns have
    /// no wildcard, and so also work as plain keys.
    pub(super) fn accepts_other_type(&self, object: &Object) -> bool {
        let has_wildcard = |pattern: &str| pattern.split('.').any(|word| word == "*" || word == "#");
        self.accepts_other_settings(object)
            && matches!(object, Object::Exchange(exchange)
                if !self.calls.bindings_from(&exchange.name).any(|(_, pattern)| has_wildcard(pattern)))
    }

    /// Returns the objects for each reconnect: the topologies and the claims, with the calls for their queues.
    pub(super) fn for_reconnect(&self) -> Vec<Object> {
        let exchanges = self.exchanges.keys().cloned().map(Destination::Exchange);
        let queues = self.queues.keys().chain(&self.claims).cloned().map(Destination::Queue);
        let bound = self.bindings.iter().map(|binding| binding.destination.clone());
        let mut destinations = Vec::from_iter(exchanges.chain(queues).chain(bound));
        let abandoned = self.abandoned();
        destinations.retain(|found| !abandoned.contains(&found.into()));
        self.for_destinations(destinations)
    }

    /// Returns the objects that bind a queue again, which someone may have deleted and created, and so left without
    /// bindings. Returns none unless a topology mentions the queue.
    pub(super) fn for_replaced(&self, queue: &str) -> Vec<Object> {
        let destination = Destination::Queue(queue.to_owned());
        if self.queue(queue).is_none() && self.bindings_to(&destination).next().is_none() {
            return Vec::new();
        }
        let mut objects = self.for_destinations(vec![destination]);
        // An auto-delete exchange may have ended with the old queue. Any other missing exchange was deleted on purpose,
        // and would return without the bindings of its other queues.
        objects.retain(|object| {
            object.is_binding() || matches!(object, Object::Exchange(exchange) if exchange.auto_delete)
        });
        objects
    }

    /// Returns the objects that restore these exchanges and queues, with their bindings and all exchanges that route to
    /// them. Those are needed, because an auto-delete exchange disappears with its last binding.
    pub(super) fn for_destinations(&self, mut pending: Vec<Destination>) -> Vec<Object> {
        let mut objects = Vec::new();
        let mut visited = BTreeSet::new();
        while let Some(destination) = pending.pop() {
            if !visited.insert(destination.clone()) {
                continue;
            }
            let mut found = match &destination {
                Destination::Exchange(name) => Vec::from_iter(self.for_exchange(name)),
                Destination::Queue(name) => self.for_queue(name),
            };
            pending.extend(
                self.bindings_to(&destination).map(|binding| Destination::Exchange(binding.source.clone())),
            );
            for object in &found {
                if let Object::Binding(binding) = object {
                    pending.push(Destination::Exchange(binding.source.clone()));
                }
            }
            objects.append(&mut found);
        }
        // The bindings of the topologies are added in one pass, to keep the order of their declaration.
        let bindings = self.bindings.iter().filter(|binding| visited.contains(&binding.destination));
        objects.extend(bindings.cloned().map(Object::Binding));
        objects
    }

    fn for_exchange(&self, name: &str) -> Option<Object> {
        let from_bind = (self.calls.owns_exchange(name) == Some(true)).then(|| ExchangeSpec::topic(name));
        self.exchange(name).cloned().or(from_bind).map(Object::Exchange)
    }

    fn for_queue(&self, name: &str) -> Vec<Object> {
        let claimed = self.is_claimed(name).then(|| QueueSpec::exclusive(name));
        let mut objects = Vec::from_iter(self.queue(name).cloned().or(claimed).map(Object::Queue));
        // A topology has priority.
        let is_declared =
            |object: &Object| matches!(object, Object::Queue(own) if self.queue(&own.name).is_some());
        objects.extend(self.calls.for_queue(name).into_iter().filter(|object| !is_declared(object)));
        objects
    }

    /// Returns the queues and exchanges that reconnects leave out: the candidates from which no binding leads, directly or
    /// through other exchanges, to anything that is still in use.
    pub(super) fn abandoned(&self) -> BTreeSet<Node<'_>> {
        let candidates = BTreeSet::from_iter(self.candidates.ranks.keys().map(Node::from));
        // A destination that is no candidate is in use, and so is everything upstream of it.
        let others = self.binding_edges().map(|(_, to)| to).filter(|to| !candidates.contains(to));
        &candidates - &reach(others, self.binding_edges().map(reversed))
    }

    /// Notes that the last source of a queue has closed.
    pub(super) fn abandon(&mut self, queue: &str) {
        if self.queue(queue).is_some_and(|found| found.auto_delete) {
            self.candidates.insert(Destination::Queue(queue.to_owned()));
            self.note_unbound(Node::Queue(queue));
        }
    }

    /// Notes that a queue has a source. Returns true if reconnects have left it out until now.
    pub(super) fn adopt(&mut self, queue: &str) -> bool {
        self.candidates.remove(&Destination::Queue(queue.to_owned()))
    }

    /// Notes that a queue or an exchange loses bindings, which can delete the exchanges that lead to it.
    fn note_unbound(&mut self, node: Node<'_>) {
        let upstream = reach([node], self.binding_edges().map(reversed)).into_iter();
        let deletable =
            upstream.filter(|node| matches!(node, Node::Exchange(name) if self.is_auto_delete(name)));
        for exchange in Vec::from_iter(deletable.map(Destination::from)) {
            self.candidates.insert(exchange);
        }
    }

    /// Forgets the settings of all but the most recently abandoned queues and exchanges.
    pub(super) fn forget_oldest(&mut self) {
        if self.candidates.ranks.len() <= KEPT {
            return;
        }
        let abandoned = BTreeSet::from_iter(self.abandoned().into_iter().map(Destination::from));
        for oldest in self.candidates.take_surplus() {
            // An exchange that is in use becomes a candidate again when it loses its next binding.
            if abandoned.contains(&oldest) {
                self.remove(&oldest);
            }
        }
    }

    /// Returns the objects that must be back before an exchange or a queue is used.
    ///
    /// These are all that its messages can reach, through bindings, alternate exchanges and dead-letter exchanges.
    /// Bindings also count backwards, so an exchange always returns with all its bindings, in their order. With only
    /// some, it would confirm messages that the other queues miss.
    pub(super) fn scope_of(&self, start: Node<'_>) -> Scope {
        let bindings = self.binding_edges().flat_map(|edge| [edge, reversed(edge)]);
        Scope::of(reach([start], bindings.chain(self.alternate_edges()).chain(self.dead_letter_edges())))
    }

    /// Returns a queue, and the exchanges that route to it.
    pub(super) fn upstream_of<'a>(&'a self, queue: &'a str) -> BTreeSet<Node<'a>> {
        reach([Node::Queue(queue)], self.binding_edges().chain(self.alternate_edges()).map(reversed))
    }

    /// Returns the bindings of the topologies, of `bind` and of `subscribe`.
    fn binding_edges(&self) -> impl Iterator<Item = Edge<'_>> {
        let declared = self
            .bindings
            .iter()
            .map(|binding| (Node::Exchange(&binding.source), (&binding.destination).into()));
        let subscribed = self.subscribers.iter().map(|(queue, exchange)| (queue.as_str(), exchange.as_str()));
        let called = self.calls.bound_pairs().chain(subscribed);
        declared.chain(called.map(|(queue, exchange)| (Node::Exchange(exchange), Node::Queue(queue))))
    }

    fn alternate_edges(&self) -> impl Iterator<Item = Edge<'_>> {
        self.exchanges.values().filter_map(|exchange| {
            let alternate = exchange.arguments.get("alternate-exchange")?.as_str()?;
            Some((Node::Exchange(&exchange.name), Node::Exchange(alternate)))
        })
    }

    fn dead_letter_edges(&self) -> impl Iterator<Item = Edge<'_>> {
        self.queues.values().chain(self.calls.queues()).flat_map(|queue| {
            let text = |name| queue.arguments.get(name)?.as_str();
            let target = match (text(DEAD_LETTER_EXCHANGE), text(DEAD_LETTER_KEY)) {
                (Some(""), Some(key)) => Some(Node::Queue(key)),
                (exchange, _) => exchange.map(Node::Exchange),
            };
            let own = Node::Queue(&queue.name);
            // A dead letter that keeps its key can reach any queue through the default exchange, whose name is empty.
            // So each queue also gets an edge from that exchange.
            target.map(|target| (own, target)).into_iter().chain([(Node::Exchange(""), own)])
        })
    }
}

/// The topologies, and the calls of `bind`.
impl Routes for Record {
    fn exchange(&self, name: &str) -> Option<&ExchangeSpec> {
        self.exchanges.get(name)
    }

    fn queue(&self, name: &str) -> Option<&QueueSpec> {
        self.queues.get(name)
    }

    fn bindings_from(&self, exchange: &str) -> Cow<'_, [BindingSpec]> {
        let declared = self.bindings.iter().filter(|binding| binding.source == exchange).cloned();
        declared.chain(self.binds_from(exchange)).collect()
    }

    fn bindings_of_queue(&self, queue: &str) -> Vec<BindingSpec> {
        let declared = self.bindings.iter().filter(|binding| binding.binds_queue(queue)).cloned();
        declared.chain(self.calls.bindings_of(queue)).collect()
    }
}

#[cfg(all(test, feature = "rabbitmq"))]
mod tests {
    use super::{BindingSpec, Destination, ExchangeSpec, Object, QueueSpec, Record};

    fn names(objects: &[Object]) -> Vec<String> {
        let mut names: Vec<_> =
            objects.iter().filter(|object| !object.is_binding()).map(Object::to_string).collect();
        names.sort();
        names
    }

    #[test]
    fn a_queue_needs_all_exchanges_that_lead_to_it_even_in_a_cycle() {
        let mut record = Record::default();
        for name in ["a", "b", "unrelated"] {
            record.add(Object::Exchange(ExchangeSpec::fanout(name)));
        }
        record.add(Object::Queue(QueueSpec::new("q")));
        record.add(Object::Binding(BindingSpec::exchange("a", "b", "")));
        record.add(Object::Binding(BindingSpec::exchange("b", "a", "")));
        record.calls.add_binding("q", "a", "");

        let objects = record.for_destinations(vec![Destination::Queue("q".into())]);
        assert_eq!(names(&objects), [r#"exchange "a""#, r#"exchange "b""#, r#"queue "q""#]);
        assert_eq!(objects.len(), 6);
    }

    #[test]
    fn bindings_return_in_the_order_of_their_declaration() {
        let mut record = Record::default();
        let bindings = ["b", "c", "a"].map(|queue| Object::Binding(BindingSpec::queue(queue, "shards", "1")));
        bindings.iter().for_each(|binding| record.add(binding.clone()));
        assert_eq!(record.for_reconnect(), bindings);
    }

    #[test]
    fn a_reconnect_repeats_the_calls_only_for_a_queue_that_a_topology_mentions() {
        let mut record = Record::default();
        record.calls.add_queue("q", Some(QueueSpec::quorum("q")));
        assert_eq!(record.for_reconnect(), []);

        let plain = BindingSpec::queue("q", "theirs", "");
        record.add(Object::Binding(plain.clone().argument("x-match", "any")));
        assert_eq!(names(&record.for_reconnect()), [r#"queue "q""#]);
        record.forget_binding(&record.variants_of(&plain)[0]);
        assert_eq!(record.for_reconnect(), []);
    }
}

#[cfg(feature = "rabbitmq")]
#[test]
fn the_record_does_not_grow_with_closed_sessions() {
    use crate::broker::topology::{BindingSpec, ExchangeSpec, QueueSpec};

    let mut record = Record::default();
    record.add(Object::Exchange(ExchangeSpec::fanout("shared").auto_delete(true)));
    record.add(Object::Binding(BindingSpec::queue("lasting", "shared", "")));
    for name in (0..KEPT / 2 + 50).map(|number| number.to_string()) {
        record.add(Object::Exchange(ExchangeSpec::fanout(&name).auto_delete(true)));
        record.add(Object::Queue(QueueSpec::new(&name).auto_delete(true)));
        record.add(Object::Binding(BindingSpec::queue(&name, &name, "")));
        if name == "0" {
            record.add(Object::Binding(BindingSpec::exchange(&name, "shared", "")));
        }
        record.abandon(&name);
        record.forget_oldest();
    }
    assert_eq!(record.exchanges.len() + record.queues.len(), KEPT + 1);
    assert_eq!(record.bindings.len(), KEPT / 2 + 1);
    assert!(record.queue("49").is_none() && record.queue("50").is_some());
    assert_eq!(record.for_reconnect().len(), 2, "the shared exchange and its binding are in use");
}
