//! Tracks the auto-delete queues and exchanges that the program has stopped using.
//!
//! The broker deletes a queue with its last consumer, and an exchange with its last binding. If a reconnect declared them
//! again, they would have neither, and stay for ever. Their settings are kept, because a source or a publish may need them.

use std::collections::{BTreeMap, BTreeSet};

use super::Record;
use crate::broker::topology::Destination;
use crate::drivers::rabbitmq::restore::graph::{Node, reach, reversed};

/// The number of abandoned queues and exchanges whose settings are kept. A program can declare new ones for each session.
const KEPT: usize = 1_000;

/// The auto-delete queues whose last source has closed, and the auto-delete exchanges that have lost a binding. Such an
/// exchange is abandoned only while it is bound to nothing else that is in use.
#[derive(Default)]
pub(super) struct Candidates {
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
    pub(super) fn remove(&mut self, candidate: &Destination) -> bool {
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

impl Record {
    /// Returns the queues and exchanges that reconnects leave out.
    pub(in crate::drivers::rabbitmq::restore) fn abandoned(&self) -> BTreeSet<Node<'_>> {
        let candidates = BTreeSet::from_iter(self.candidates.ranks.keys().map(Node::from));
        let others = self.binding_edges().map(|(_, to)| to).filter(|to| !candidates.contains(to));
        &candidates - &reach(others, self.binding_edges().map(reversed))
    }

    /// Notes that the last source of a queue has closed.
    pub(in crate::drivers::rabbitmq::restore) fn abandon(&mut self, queue: &str) {
        if self.queue(queue).is_some_and(|found| found.auto_delete) {
            self.candidates.insert(Destination::Queue(queue.to_owned()));
            self.note_unbound(Node::Queue(queue));
        }
    }

    /// Notes that a queue has a source. Returns true if reconnects have left it out until now.
    pub(in crate::drivers::rabbitmq::restore) fn adopt(&mut self, queue: &str) -> bool {
        self.candidates.remove(&Destination::Queue(queue.to_owned()))
    }

    /// Notes that a queue or an exchange loses bindings, which can delete the exchanges that lead to it.
    pub(super) fn note_unbound(&mut self, node: Node<'_>) {
        let upstream = reach([node], self.binding_edges().map(reversed)).into_iter();
        let deletable =
            upstream.filter(|node| matches!(node, Node::Exchange(name) if self.is_auto_delete(name)));
        for exchange in Vec::from_iter(deletable.map(Destination::from)) {
            self.candidates.insert(exchange);
        }
    }

    /// Forgets the settings of all but the most recently abandoned queues and exchanges.
    pub(in crate::drivers::rabbitmq::restore) fn forget_oldest(&mut self) {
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
}

#[cfg(feature = "rabbitmq")]
#[test]
fn the_record_does_not_grow_with_closed_sessions() {
    use super::Object;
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
