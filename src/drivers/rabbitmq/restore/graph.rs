//! Follows the routes between exchanges and queues.

use std::collections::{BTreeMap, BTreeSet};

use crate::broker::topology::Destination;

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
