//! Plans the work that follows a lost connection, and reports its results.

use std::collections::{BTreeSet, HashMap};
use std::sync::Weak;

use super::backlog::{Backlog, Failure};
use super::graph::Node;
use super::notice::{Log, Notice};
use super::object::Object;
use super::protocol::{Declared, Via};
use super::record::Record;
use super::scope::Scope;
use crate::broker::topology::{BindingSpec, Destination};
use crate::error::{Error, ErrorKind};

#[derive(Default)]
pub(super) struct State {
    pub(super) record: Record,
    pub(super) backlog: Backlog,
    /// The scopes of the callers who wait for the backlog. A caller who leaves drops its scope.
    pub(super) awaited: Vec<Weak<Scope>>,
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
        self.backlog.due().is_empty() && self.backlog.failed().is_empty() && self.unverified.is_empty()
    }

    pub(super) fn forget_queue(&mut self, queue: &str) {
        self.backlog.remove(|object| object.queue() == Some(queue));
        self.stop_using(|record| record.forget_queue(queue));
    }

    pub(super) fn forget_binding(&mut self, binding: &BindingSpec) {
        self.backlog.remove(|object| matches!(object, Object::Binding(other) if other == binding));
        self.stop_using(|record| record.forget_binding(binding));
    }

    pub(super) fn note_last_source_closed(&mut self, queue: &str) {
        self.sources.remove(queue);
        self.unverified.remove(queue);
        self.stop_using(|record| record.abandon(queue));
    }

    /// Takes out of the backlog what `change` abandons. An object that was abandoned before is there because a caller needs it.
    fn stop_using(&mut self, change: impl FnOnce(&mut Record)) {
        let has_backlog = self.backlog.objects().next().is_some();
        let before =
            has_backlog.then(|| Vec::from_iter(self.record.abandoned().into_iter().map(Destination::from)));
        change(&mut self.record);
        if let Some(before) = before {
            let abandoned = &self.record.abandoned() - &before.iter().map(Node::from).collect();
            self.backlog.remove(|object| abandoned.contains(&object.node()));
        }
        self.record.forget_oldest();
    }

    /// Returns the error of an exchange or a binding through which messages should reach this queue.
    pub(super) fn broken_route_to(&self, queue: &str) -> Option<&Error> {
        let failed = self.backlog.failed().iter().filter(|failure| is_reported(&failure.error));
        let mut routes = failed.filter(|failure| !matches!(failure.object, Object::Queue(_))).peekable();
        routes.peek()?;
        let upstream = self.record.upstream_of(queue);
        routes.find(|failure| upstream.contains(&failure.object.node())).map(|failure| &failure.error)
    }

    pub(super) fn connection_for(&self, object: &Object) -> Via {
        let is_exclusive = match object {
            Object::Queue(queue) => queue.exclusive,
            _ => object.queue().is_some_and(|queue| self.record.is_exclusive(queue)),
        };
        if is_exclusive { Via::Consuming } else { Via::Separate }
    }

    /// Fails a binding whose exclusive queue has failed, and returns true if so. The name may belong to another program by now.
    pub(super) fn fail_if_blocked(&mut self, object: &Object, log: Log) -> bool {
        let queue = object.queue().filter(|queue| object.is_binding() && self.record.is_exclusive(queue));
        let Some(error) = queue.and_then(|queue| self.backlog.error_of(Node::Queue(queue))) else {
            return false;
        };
        self.finish(object, Declared::Failed(error), log);
        true
    }

    /// Notes the result of a repeated declaration. Logs each new cause of a failure, and the end of a failure.
    pub(super) fn finish(&mut self, object: &Object, declared: Declared, log: Log) {
        let has_other_type = matches!(declared, Declared::OtherType(_));
        let error = match declared {
            Declared::Done => return self.succeed(object, log),
            Declared::OtherType(_) if self.record.accepts_other_type(object) => {
                return self.succeed(object, log);
            }
            Declared::Conflict(_) if self.record.accepts_other_settings(object) => {
                return self.succeed(object, log);
            }
            Declared::OtherType(error) | Declared::Conflict(error) | Declared::Failed(error) => error,
        };
        let is_new = self.backlog.failed().iter().all(|known| known.error.message() != error.message());
        if is_new && is_reported(&error) {
            log(Notice::Failed(&error));
        }
        self.backlog.finish(object, Some(Failure { object: object.clone(), error, has_other_type }));
    }

    fn succeed(&mut self, object: &Object, log: Log) {
        let Some(earlier) = self.backlog.finish(object, None).filter(is_reported) else { return };
        log(Notice::Restored(object));
        // A conflict ends when someone deletes the other exchange or queue, and so all that was bound to it meanwhile.
        if !object.is_binding() && earlier.kind() == ErrorKind::Refused {
            self.backlog.add_failed(self.record.bindings_at(object.node()), &earlier);
        }
    }

    /// Notes the result of a declaration during which a further connection was lost.
    ///
    /// The object stays due, because the loss may have undone a success, or caused a failure. A second failure counts, since
    /// the declaration itself may be what ends the connection.
    pub(super) fn finish_outdated(&mut self, object: &Object, declared: Declared, log: Log) {
        if matches!(declared, Declared::Done) {
            return;
        }
        let is_first_failure = !self.backlog.has_failed(object);
        self.finish(object, declared, log);
        if is_first_failure {
            self.backlog.add(vec![object.clone()]);
        }
    }
}

/// The broker keeps the exclusive queues of a lost connection for a while. Their sources report that themselves.
fn is_reported(error: &Error) -> bool {
    error.kind() != ErrorKind::AlreadyClaimed
}
