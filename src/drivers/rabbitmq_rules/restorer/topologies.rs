//! The rules for the objects of `declare`, which only the AMQP 0-9-1 driver has.

use super::Restorer;
use super::object::Object;
use super::protocol::Via;
use super::state::State;
use crate::error::Error;
use crate::topology::Destination;

impl Restorer {
    pub(crate) fn connection_for(&self, object: &Object) -> Via {
        self.state().connection_for(object)
    }

    /// Notes an object of a topology that the broker has accepted.
    pub(crate) fn add(&self, object: Object) {
        let mut state = self.state();
        // Earlier settings of the object would be refused for ever.
        state.backlog.remove(|other| is_same(other, &object) && *other != object);
        state.record.add(object);
    }

    pub(crate) fn has_sources(&self) -> bool {
        !self.state().sources.is_empty()
    }

    /// Returns the error with which the broker has refused to restore this queue.
    pub(crate) fn refusal_of(&self, queue: &str) -> Option<Error> {
        self.state().backlog.error_of_queue(queue)
    }

    /// Returns true for an auto-delete exchange that no declared binding keeps alive.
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
