//! Finds the exchanges and queues that are connected to each other, as far as the record shows.

use std::collections::BTreeSet;

use super::Record;
use crate::broker::topology::standard::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY};
use crate::drivers::rabbitmq::restore::graph::{Edge, Node, reach, reversed};
use crate::drivers::rabbitmq::restore::scope::Scope;

impl Record {
    /// Returns the objects that must be back before an exchange or a queue is used.
    ///
    /// These are all that its messages can reach, and all that are bound to one of those. So an exchange always returns with
    /// all its bindings, in their order.
    pub(in crate::drivers::rabbitmq::restore) fn scope_of(&self, start: Node<'_>) -> Scope {
        let bindings = self.binding_edges().flat_map(|edge| [edge, reversed(edge)]);
        Scope::of(reach([start], bindings.chain(self.alternate_edges()).chain(self.dead_letter_edges())))
    }

    /// Returns a queue, and the exchanges that route to it.
    pub(in crate::drivers::rabbitmq::restore) fn upstream_of<'a>(
        &'a self,
        queue: &'a str,
    ) -> BTreeSet<Node<'a>> {
        reach([Node::Queue(queue)], self.binding_edges().chain(self.alternate_edges()).map(reversed))
    }

    /// Returns the bindings of the topologies, of `bind` and of `subscribe`.
    pub(super) fn binding_edges(&self) -> impl Iterator<Item = Edge<'_>> {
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
            // A dead letter that keeps its key can reach any queue through the default exchange.
            target.map(|target| (own, target)).into_iter().chain([(Node::Exchange(""), own)])
        })
    }
}
