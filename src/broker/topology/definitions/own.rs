//! Recognizes the wait queues and the markers of windlass in an export.
//!
//! They return on first use. An export cannot restore them, because it omits their internal exchanges.

use std::collections::BTreeSet;

use crate::broker::topology::Topology;
use crate::broker::topology::standard::DEAD_LETTER_EXCHANGE;
use crate::codec::queue::is_marker;
use crate::message::Headers;

/// Removes those queues with their exchanges and bindings. Returns the number of their names.
pub(super) fn remove_own_objects(topology: &mut Topology) -> usize {
    let Topology { exchanges, queues, bindings } = topology;
    let own_queues = queues.extract_if(.., |queue| {
        is_marker(&queue.name) || is_on_a_way(&queue.name, &queue.arguments, DEAD_LETTER_EXCHANGE)
    });
    let mut names = BTreeSet::from_iter(own_queues.map(|queue| queue.name));
    // The exchange behind a wait queue has its name.
    let own_exchanges = exchanges.extract_if(.., |exchange| {
        names.contains(&exchange.name)
            || is_on_a_way(&exchange.name, &exchange.arguments, "alternate-exchange")
    });
    names.extend(Vec::from_iter(own_exchanges.map(|exchange| exchange.name)));
    bindings
        .retain(|binding| !names.contains(&binding.source) && !names.contains(binding.destination.name()));
    names.len()
}

/// A program can have such a name, too, but only the objects of windlass name themselves as their next exchange.
fn is_on_a_way(name: &str, arguments: &Headers, next_exchange: &str) -> bool {
    name.contains(".wait.") && arguments.get(next_exchange).and_then(|value| value.as_str()) == Some(name)
}
