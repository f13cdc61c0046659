//! The exchanges, queues and bindings that the restorer (`restore.rs`) declares again after a lost connection, and the
//! graph of the routes between them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{Hash, Hasher};

use crate::broker::topology::{BindingSpec, Destination, ExchangeSpec, QueueSpec};

/// An exchange, a queue or a binding, with its settings.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Object {
    Exchange(ExchangeSpec),
    Queue(QueueSpec),
    Binding(BindingSpec),
}

/// The order of the declarations, which is that of the variants.
///
/// A binding needs both of its ends. Exchanges follow queues, because an exchange drops messages until it has its
/// bindings, so that time must be short.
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

/// Leaves out the settings. Equal objects still have equal hashes.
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

/// An exchange or a queue, by its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Node<'a> {
    Exchange(&'a str),
    Queue(&'a str),
}

impl<'a> From<&'a Destination> for Node<'a> {
    fn from(destination: &'a Destination) -> Self {
        match destination {
            Destination::Exchange(name) => Self::Exchange(name),
            Destination::Queue(name) => Self::Queue(name),
        }
    }
}

impl From<Node<'_>> for Destination {
    fn from(node: Node<'_>) -> Self {
        match node {
            Node::Exchange(name) => Self::Exchange(name.to_owned()),
            Node::Queue(name) => Self::Queue(name.to_owned()),
        }
    }
}

/// A step that a message can take, from the first node to the second.
pub(super) type Edge<'a> = (Node<'a>, Node<'a>);

pub(super) fn reversed((from, to): Edge<'_>) -> Edge<'_> {
    (to, from)
}

/// Returns the `starts`, and all nodes to which these edges lead from them. The edges can form cycles.
pub(super) fn reach<'a>(
    starts: impl IntoIterator<Item = Node<'a>>,
    edges: impl Iterator<Item = Edge<'a>>,
) -> BTreeSet<Node<'a>> {
    let mut successors = BTreeMap::<_, Vec<_>>::new();
    for (from, to) in edges {
        successors.entry(from).or_default().push(to);
    }
    let mut reached = BTreeSet::new();
    let mut pending = Vec::from_iter(starts);
    while let Some(node) = pending.pop() {
        reached.insert(node);
        pending.extend(successors.remove(&node).into_iter().flatten());
    }
    reached
}

/// The objects that must be restored before a source or a publisher uses its queue or exchange. `Record::scope_of`
/// chooses them.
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
