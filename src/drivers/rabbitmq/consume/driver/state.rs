//! The facts about a source that outlive its channels.

use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;

use super::check::Setup;
use crate::drivers::rabbitmq::restore::Registration;

/// Its lock is the innermost one: while it is held, no other lock of the driver is taken.
pub(super) struct State {
    pub(super) setup: Arc<Setup>,
    /// For the queue, and for a chosen dead-letter queue. Empty once the source has closed.
    pub(super) registrations: Vec<Registration>,
    /// The task that notices a queue without a majority, and a node that is cut off from its cluster.
    pub(super) vigil: Option<AbortOnDropHandle<()>>,
    /// The number of names that a subscription has given up.
    pub(super) renamed: u64,
    /// The number of consumers that this source has ever started.
    pub(super) started_consumers: u32,
    pub(super) handler_name: Option<String>,
    /// True if the queue may have been replaced by the time that the next channel opens.
    pub(super) is_outdated: bool,
    /// True from a sign that the queue was deleted, such as a cancelled consumer, until the next consumer starts.
    pub(super) may_lack_bindings: bool,
    /// True from the opening of a channel until the queue was bound for its delayed messages, or that was refused.
    pub(super) needs_rebind: bool,
    /// True if the last inspection has found the arguments of the queue.
    pub(super) sees_arguments: bool,
    /// True until the queue was claimed once. Later, `AlreadyClaimed` is transient, because the broker may still keep
    /// the queue for the lost connection.
    pub(super) is_claiming: bool,
    pub(super) is_closed: bool,
}

impl State {
    pub(super) fn new(setup: Arc<Setup>, registrations: Vec<Registration>, is_claiming: bool) -> Self {
        Self {
            sees_arguments: setup.profile.is_revealed(),
            setup,
            registrations,
            vigil: None,
            renamed: 0,
            started_consumers: 0,
            handler_name: None,
            is_outdated: false,
            may_lack_bindings: false,
            needs_rebind: false,
            is_claiming,
            is_closed: false,
        }
    }

    /// Counts a consumer before it starts, because the broker may have it even after an error. Returns its number.
    pub(super) fn count_consumer(&mut self) -> u32 {
        self.started_consumers = self.started_consumers.saturating_add(1);
        self.started_consumers
    }

    /// Records that a consumer has started. Returns true if the queue needs its bindings again.
    pub(super) fn note_consumer(&mut self) -> bool {
        self.is_claiming = false;
        self.is_outdated = true;
        std::mem::take(&mut self.may_lack_bindings)
    }

    pub(super) fn note_missing_queue(&mut self) {
        self.is_outdated = true;
        self.may_lack_bindings = true;
    }
}
