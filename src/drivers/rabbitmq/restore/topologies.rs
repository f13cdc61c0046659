//! The restorer's methods that only the AMQP 0-9-1 driver needs, mostly because only it has `Broker::declare`, whose
//! exchanges, queues and bindings are called a *topology*.
//!
//! The *restorer* (`restore.rs`) declares such objects again after a lost connection. Its `record` has what the program
//! has declared, and its `backlog` what is still to be declared again, including what the broker has refused.

use super::object::{Node, Object};
use super::protocol::Via;
use super::{Restorer, State};
use crate::broker::topology::Destination;
use crate::error::{Error, Result};

impl Restorer {
    pub(crate) fn connection_for(&self, object: &Object) -> Via {
        self.state().connection_for(object)
    }

    /// Notes an object of a topology that the broker has accepted.
    pub(crate) fn add(&self, object: Object) {
        let mut state = self.state();
        // The broker has the new settings now, so it would refuse earlier ones in the backlog for ever.
        state.backlog.remove(|other| is_same(other, &object) && *other != object);
        state.record.add(object);
    }

    /// Notes a source from `subscribe`, which keeps an auto-delete exchange in use until its queue is released.
    pub(crate) fn add_subscriber(&self, queue: &str, exchange: &str) {
        self.state().record.subscribers.insert(queue.to_owned(), exchange.to_owned());
    }

    /// Fails while the broker has this exchange with another type than its topology. A subscriber chooses its binding
    /// keys by the type in the topology, and they would not suit the other exchange.
    pub(crate) fn check_type(&self, exchange: &str) -> Result<()> {
        let state = self.state();
        let mut conflicts = state.backlog.failed().iter().filter(|failure| failure.has_other_type);
        let conflict = conflicts.find(|failure| failure.object.node() == Node::Exchange(exchange));
        conflict.map_or(Ok(()), |failure| Err(failure.error.clone()))
    }

    /// Like [`catch_up_on_queue`](Self::catch_up_on_queue), for an exchange.
    pub(crate) async fn catch_up_on_exchange(&self, exchange: &str) -> Result<()> {
        self.catch_up_on(Node::Exchange(exchange)).await
    }

    pub(crate) fn has_sources(&self) -> bool {
        !self.state().sources.is_empty()
    }

    /// Returns the error with which the broker has refused to restore this queue.
    pub(crate) fn refusal_of(&self, queue: &str) -> Option<Error> {
        self.state().backlog.error_of(Node::Queue(queue))
    }

    /// Returns true for an auto-delete exchange that no declared binding keeps alive. RabbitMQ deletes it with its last
    /// binding, so a publish that finds it missing declares it again instead of failing.
    ///
    /// A binding does not count if its destination may be gone, too: another auto-delete exchange, or a temporary queue
    /// without a source.
    pub(crate) fn may_be_unused(&self, exchange: &str) -> bool {
        let State { record, sources, .. } = &*self.state();
        record.is_auto_delete(exchange)
            && record.destinations_of(exchange).all(|destination| match destination {
                Destination::Exchange(name) => record.is_auto_delete(name),
                Destination::Queue(name) => record.can_vanish(name) && !sources.contains_key(name),
            })
    }
}

/// Returns true if both describe the same thing on the broker, perhaps with different settings.
fn is_same(one: &Object, other: &Object) -> bool {
    match (one, other) {
        (Object::Exchange(one), Object::Exchange(other)) => one.name == other.name,
        (Object::Queue(one), Object::Queue(other)) => one.name == other.name,
        _ => one == other,
    }
}
