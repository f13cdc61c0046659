//! The objects for which a caller waits.

use std::collections::BTreeSet;

use super::graph::Node;
use super::object::Object;

pub(super) enum Scope {
    All,
    /// These exchanges with all their bindings, and these queues.
    Part {
        exchanges: BTreeSet<String>,
        queues: BTreeSet<String>,
    },
}

impl Scope {
    pub(super) fn of(nodes: BTreeSet<Node<'_>>) -> Self {
        let (mut exchanges, mut queues) = (BTreeSet::new(), BTreeSet::new());
        for node in nodes {
            match node {
                Node::Exchange(name) => exchanges.insert(name.to_owned()),
                Node::Queue(name) => queues.insert(name.to_owned()),
            };
        }
        Self::Part { exchanges, queues }
    }

    pub(super) fn contains(&self, object: &Object) -> bool {
        let Self::Part { exchanges, queues } = self else { return true };
        match object {
            Object::Exchange(exchange) => exchanges.contains(&exchange.name),
            Object::Queue(queue) => queues.contains(&queue.name),
            Object::Binding(binding) => exchanges.contains(&binding.source),
        }
    }

    /// Returns the number of exchanges and queues.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::All => usize::MAX,
            Self::Part { exchanges, queues } => exchanges.len() + queues.len(),
        }
    }
}
