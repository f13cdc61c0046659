//! An exchange, a queue or a binding.

use std::fmt;

use crate::topology::{BindingSpec, Destination, ExchangeSpec, QueueSpec};

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Object {
    Exchange(ExchangeSpec),
    Queue(QueueSpec),
    Binding(BindingSpec),
}

impl Object {
    /// Returns the queue that this object is, or binds.
    pub(super) fn queue(&self) -> Option<&str> {
        match self {
            Self::Queue(QueueSpec { name, .. })
            | Self::Binding(BindingSpec { destination: Destination::Queue(name), .. }) => Some(name),
            _ => None,
        }
    }

    pub(super) fn is_binding(&self) -> bool {
        matches!(self, Self::Binding(_))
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
