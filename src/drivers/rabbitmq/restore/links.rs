//! The restorer's methods for AMQP 1.0, where each source has its own connection, and reports what it finds there.
//!
//! The restorer (`restore.rs`) declares queues and bindings again after a lost connection, and its *backlog* has those
//! that are still to be sent, or that the broker has refused. A queue is *unverified* from a lost connection until
//! someone has seen that it still exists. `has_work` wakes the background task that works on both.

use super::Restorer;
use crate::broker::topology::Destination;

impl Restorer {
    /// Notes that a source could not connect, so that the broker may lose its queue. The restorer usually learns that
    /// from the count of lost connections, which misses an outage that begins while no connection is open.
    pub(crate) fn note_failed_connect(&self, queue: &str) {
        self.state().mark_unverified(queue);
        self.has_work.notify_one();
    }

    /// Notes that a source has found its queue, so that its failed bindings are worth another attempt.
    pub(crate) fn note_found(&self, queue: &str) {
        let mut state = self.state();
        state.unverified.remove(queue);
        let failed = state.backlog.failed().iter().map(|failure| &failure.object);
        let objects = failed.filter(|object| object.queue() == Some(queue)).cloned().collect();
        state.backlog.add(objects);
    }

    /// Notes that a source from `Broker::claim` has created its exclusive queue again. The broker has deleted the
    /// bindings with the old one, so they are repeated.
    pub(crate) fn note_reclaimed(&self, queue: &str) {
        self.state().restore(Destination::Queue(queue.to_owned()));
        self.has_work.notify_one();
    }

    /// Returns true if this queue may have been lost, or is not completely restored.
    pub(crate) fn is_restoring(&self, queue: &str) -> bool {
        let state = self.state();
        state.unverified.contains(queue)
            || state.backlog.objects().any(|object| object.queue() == Some(queue))
    }
}
