//! An exchange, a queue or a binding.

use std::fmt;
use std::hash::{Hash, Hasher};

use super::graph::Node;
use crate::broker::topology::{BindingSpec, ExchangeSpec, QueueSpec};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Object {
    Exchange(ExchangeSpec),
    Queue(QueueSpec),
    Binding(BindingSpec),
}

/// The order of the declarations. Exchanges follow queues, because they drop messages until they have their bindings.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Queues,
    Exchanges,
    Bindings,
}

impl Object {
    pub(super) fn stage(&self) -> Stage {
        match self {
            Self::Queue(_) => Stage::Queues,
            Self::Exchange(_) => Stage::Exchanges,
            Self::Binding(_) => Stage::Bindings,
        }
    }

    /// Returns the exchange or queue that this object is, or to which it routes.
    pub(super) fn node(&self) -> Node<'_> {
        match self {
            Self::Exchange(exchange) => Node::Exchange(&exchange.name),
            Self::Queue(queue) => Node::Queue(&queue.name),
            Self::Binding(binding) => (&binding.destination).into(),
        }
    }

    /// Returns the queue that this object is, or binds.
    pub(super) fn queue(&self) -> Option<&str> {
        if let Node::Queue(name) = self.node() { Some(name) } else { None }
    }

    pub(super) fn is_binding(&self) -> bool {
        matches!(self, Self::Binding(_))
    }
}

/// No argument is NaN, because only objects that the broker has accepted are compared.
impl Eq for Object {}

impl Hash for Object {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.node().hash(state);
        if let Self::Binding(binding) = self {
            (&binding.source, &binding.key).hash(state);
        }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exchange(exchange) => exchange.fmt(f),
            Self::Queue(queue) => queue.fmt(f),
            Self::Binding(binding) => binding.fmt(f),
        }
    }
}
