//! Plans the work that follows a lost connection, and reports its results.

use std::collections::{BTreeSet, HashMap};

use super::backlog::Backlog;
use super::notice::{Log, Notice};
use super::object::Object;
use super::protocol::{Declared, Via};
use super::record::Record;
use crate::error::{Error, ErrorKind};
use crate::topology::Destination;

#[derive(Default)]
pub(super) struct State {
    pub(super) record: Record,
    pub(super) backlog: Backlog,
    /// The number of open sources for each queue that has any.
    pub(super) sources: HashMap<String, usize>,
    /// The queues of `create_queue` and `bind` that nobody has looked for since a connection was lost.
    pub(super) unverified: BTreeSet<String>,
    /// The number of lost connections that the backlog accounts for.
    pub(super) losses: u64,
}

impl State {
    pub(super) fn note_losses(&mut self, losses: u64) {
        if losses == self.losses {
            return;
        }
        self.losses = losses;
        self.backlog.add(self.record.for_reconnect());
        for queue in Vec::from_iter(self.sources.keys().cloned()) {
            self.doubt(&queue);
        }
    }

    /// Notes that the broker may have lost the queue of an open source.
    pub(super) fn doubt(&mut self, queue: &str) {
        if self.sources.contains_key(queue) && !self.record.calls.for_queue(queue).is_empty() {
            self.unverified.insert(queue.to_owned());
        }
    }

    pub(super) fn restore(&mut self, destination: Destination) {
        self.backlog.add(self.record.for_destinations(vec![destination]));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.backlog.next_due().is_none()
            && self.backlog.failed().next().is_none()
            && self.unverified.is_empty()
    }

    pub(super) fn forget_queue(&mut self, queue: &str) {
        self.record.forget_queue(queue);
        self.backlog.remove(|object| object.queue() == Some(queue));
    }

    pub(super) fn note_last_source_closed(&mut self, queue: &str) {
        self.sources.remove(queue);
        self.unverified.remove(queue);
        if self.record.abandon(queue) {
            self.backlog.remove(|object| object.queue() == Some(queue));
        }
    }

    pub(super) fn connection_for(&self, object: &Object) -> Via {
        let is_exclusive = match object {
            Object::Queue(queue) => queue.exclusive,
            _ => object.queue().is_some_and(|queue| self.record.is_exclusive(queue)),
        };
        if is_exclusive { Via::Consuming } else { Via::Separate }
    }

    /// Returns the error of the exclusive queue that a binding needs. Its name may belong to another program by now.
    pub(super) fn blocker_of(&self, object: &Object) -> Option<Error> {
        let queue = object.queue().filter(|queue| object.is_binding() && self.record.is_exclusive(queue))?;
        self.backlog.error_of_queue(queue)
    }

    /// Notes the result of a repeated declaration. Logs each new cause of a failure, and the end of a failure.
    pub(super) fn finish(&mut self, object: &Object, declared: Declared, log: Log) {
        let error = match declared {
            Declared::Done => None,
            Declared::Conflict(_) if self.record.accepts_other_settings(object) => None,
            Declared::Conflict(error) | Declared::Failed(error) => Some(error),
        };
        let is_new =
            |error: &Error| self.backlog.failed().all(|(_, known)| known.message() != error.message());
        let needs_warning = error.as_ref().is_some_and(|error| is_reported(error) && is_new(error));
        let earlier = self.backlog.finish(object, error.clone()).filter(is_reported);
        match error {
            Some(error) if needs_warning => log(Notice::Failed(&error)),
            None if earlier.is_some() => log(Notice::Restored(object)),
            _ => {}
        }
    }
}

/// The broker keeps the exclusive queues of a lost connection for a while. Their sources report that themselves.
pub(super) fn is_reported(error: &Error) -> bool {
    error.kind() != ErrorKind::AlreadyClaimed
}
