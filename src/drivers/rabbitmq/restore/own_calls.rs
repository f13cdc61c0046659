//! Remembers the calls of `create_queue` and `bind`, so that the restorer (`restore.rs`) can repeat them for a queue
//! that has gone missing with a lost connection.
//!
//! Both calls also accept an existing queue or exchange with other settings, which then belongs to another program.
//! That is never recreated: RabbitMQ refuses a declaration that differs from the existing object, so with the settings
//! of windlass, the next one of its owner would fail. Our bindings are repeated in either case.

use std::collections::{BTreeSet, HashMap};

use super::object::Object;
use crate::broker::topology::{BindingSpec, QueueSpec};
use crate::codec::queue::dead_letter_queue;

/// The successful calls of one `Broker` that it has not undone.
#[derive(Default)]
pub(crate) struct OwnCalls {
    /// The queues that had the settings of `create_queue`. Those differ between versions of windlass, so this keeps the
    /// ones that were found. With today's, the queue could conflict with a topology that declares it, too.
    queues: HashMap<String, QueueSpec>,
    /// True for each exchange that had the settings of `bind`, which creates a durable topic exchange. False for one of
    /// another program.
    exchanges: HashMap<String, bool>,
    /// The pairs of an exchange and a pattern for each queue. No set is empty.
    bindings: HashMap<String, BTreeSet<(String, String)>>,
}

impl OwnCalls {
    /// Notes a queue or a dead-letter queue that `create_queue` has created or found. It has no `own_settings` if another
    /// program has chosen them.
    pub(crate) fn add_queue(&mut self, queue: &str, own_settings: Option<QueueSpec>) {
        match own_settings {
            Some(settings) => self.queues.insert(queue.to_owned(), settings),
            None => self.queues.remove(queue),
        };
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &QueueSpec> {
        self.queues.values()
    }

    pub(crate) fn has_queue(&self, queue: &str) -> bool {
        self.queues.contains_key(queue)
    }

    /// Notes an exchange that `bind` has created or found.
    pub(crate) fn add_exchange(&mut self, exchange: &str, has_own_settings: bool) {
        self.exchanges.insert(exchange.to_owned(), has_own_settings);
    }

    /// Returns whether an exchange had the settings of `bind`, or `None` if no call has used it.
    pub(crate) fn owns_exchange(&self, exchange: &str) -> Option<bool> {
        self.exchanges.get(exchange).copied()
    }

    pub(crate) fn add_binding(&mut self, queue: &str, exchange: &str, pattern: &str) {
        self.bindings.entry(queue.to_owned()).or_default().insert((exchange.to_owned(), pattern.to_owned()));
    }

    pub(super) fn forget_binding(&mut self, queue: &str, exchange: &str, pattern: &str) {
        let Some(bindings) = self.bindings.get_mut(queue) else { return };
        bindings.remove(&(exchange.to_owned(), pattern.to_owned()));
        if bindings.is_empty() {
            self.bindings.remove(queue);
        }
    }

    /// Returns the queue and the pattern of each binding of an exchange.
    pub(super) fn bindings_from(&self, exchange: &str) -> impl Iterator<Item = (&str, &str)> {
        self.bindings.iter().flat_map(move |(queue, bindings)| {
            let matching = bindings.iter().filter(move |(source, _)| source == exchange);
            matching.map(|(_, pattern)| (queue.as_str(), pattern.as_str()))
        })
    }

    /// Returns the queue and the exchange of each binding.
    pub(super) fn bound_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.bindings.iter().flat_map(|(queue, bindings)| {
            bindings.iter().map(move |(exchange, _)| (queue.as_str(), exchange.as_str()))
        })
    }

    pub(super) fn bindings_of(&self, queue: &str) -> impl Iterator<Item = BindingSpec> {
        let bindings = self.bindings.get(queue).into_iter().flatten();
        bindings.map(move |(exchange, pattern)| BindingSpec::queue(queue, exchange, pattern))
    }

    /// Forgets a queue with its bindings.
    pub(super) fn forget_queue(&mut self, queue: &str) {
        self.queues.remove(queue);
        self.bindings.remove(queue);
    }

    /// Returns the queues and bindings that restore a missing queue, in their order. The dead-letter queue is first,
    /// because the broker can move messages there as soon as the queue exists.
    pub(super) fn for_queue(&self, queue: &str) -> Vec<Object> {
        let queues = [self.queues.get(&dead_letter_queue(queue)), self.queues.get(queue)];
        queues
            .into_iter()
            .flatten()
            .cloned()
            .map(Object::Queue)
            .chain(self.bindings_of(queue).map(Object::Binding))
            .collect()
    }
}

#[test]
fn only_queues_with_our_settings_are_recreated_and_undone_calls_are_forgotten() {
    let bind = |exchange| Object::Binding(BindingSpec::queue("q", exchange, "#"));
    let mut calls = OwnCalls::default();
    calls.add_queue("q", None);
    calls.add_queue("q.dlq", Some(QueueSpec::quorum("q.dlq")));
    for exchange in ["a", "b"] {
        calls.add_binding("q", exchange, "#");
    }
    let dead_letters = Object::Queue(QueueSpec::quorum("q.dlq"));
    assert_eq!(calls.for_queue("q"), [dead_letters.clone(), bind("a"), bind("b")]);

    calls.forget_binding("q", "a", "#");
    assert_eq!(calls.for_queue("q"), [dead_letters.clone(), bind("b")]);
    calls.forget_queue("q");
    assert_eq!(calls.for_queue("q"), [dead_letters]);
}
