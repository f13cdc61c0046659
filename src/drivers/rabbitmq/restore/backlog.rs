//! The declarations that the restorer (`restore.rs`) has yet to repeat after a lost connection. Does no I/O.
//!
//! An *object* is an exchange, a queue or a binding. It is *due* until its next attempt, and *failed* while the broker
//! has refused its last one. It can be both, if it becomes due again after a refusal. A source or a publisher waits for
//! the due objects in its *scope*, which are those that are connected to its own queue or exchange.

use std::collections::{HashSet, VecDeque};

use super::object::{Node, Object, Scope};
use crate::error::Error;

/// Both lists are sorted by [stage](Object::stage), so that a binding follows both of its ends, and have no object
/// twice. An object stays until it has a result, so a cancelled caller loses nothing.
#[derive(Default)]
pub(super) struct Backlog {
    /// Sources and publishers wait for these.
    due: VecDeque<Object>,
    /// These are tried again in the background.
    failed: Vec<Failure>,
    /// True if a queue was found missing that the broker should have kept, since these objects became due.
    is_after_data_loss: bool,
}

/// An object whose last declaration has failed.
#[derive(Clone)]
pub(super) struct Failure {
    pub(super) object: Object,
    pub(super) error: Error,
    /// True for an exchange that exists with another type.
    #[cfg_attr(not(feature = "rabbitmq"), expect(dead_code))]
    pub(super) has_other_type: bool,
}

impl Backlog {
    /// Makes objects due, unless they are already.
    pub(super) fn add(&mut self, mut objects: Vec<Object>) {
        // An earlier loss of data no longer matters once all objects that were due then have been tried.
        self.is_after_data_loss &= !self.due.is_empty();
        let mut known = HashSet::<&Object>::from_iter(&self.due);
        let mut is_new = Vec::from_iter(objects.iter().map(|object| known.insert(object))).into_iter();
        objects.retain(|_| is_new.next() == Some(true));
        self.due.extend(objects);
        // The sort must be stable. On a consistent-hash exchange, the order of the bindings decides the queue of each
        // key.
        self.due.make_contiguous().sort_by_key(Object::stage);
    }

    /// Makes objects due, and lets them count as failed until they have a result of their own. So a source does not
    /// look healthy between the return of an exchange and that of its bindings.
    pub(super) fn add_failed(&mut self, objects: Vec<Object>, error: &Error) {
        for object in &objects {
            if !self.has_failed(object) {
                self.failed.push(Failure {
                    object: object.clone(),
                    error: error.clone(),
                    has_other_type: false,
                });
            }
        }
        self.failed.sort_by_key(|failure| failure.object.stage());
        self.add(objects);
    }

    pub(super) fn note_data_loss(&mut self) {
        self.is_after_data_loss = true;
    }

    /// Returns true if a caller with this scope has to wait.
    ///
    /// After a loss of data, each one waits for all objects. Any of them may really be missing then, and a policy,
    /// which AMQP does not show, can route its messages to an exchange outside of its scope.
    pub(super) fn holds_up(&self, scope: &Scope) -> bool {
        self.due.iter().any(|object| self.is_after_data_loss || scope.contains(object))
    }

    pub(super) fn due(&self) -> &VecDeque<Object> {
        &self.due
    }

    pub(super) fn failed(&self) -> &[Failure] {
        &self.failed
    }

    /// Returns the error of the last attempt to declare this exchange or queue.
    pub(super) fn error_of(&self, node: Node<'_>) -> Option<Error> {
        let is_wanted = |object: &Object| !object.is_binding() && object.node() == node;
        self.failed.iter().find(|failure| is_wanted(&failure.object)).map(|failure| failure.error.clone())
    }

    /// Returns the due and the failed objects.
    pub(super) fn objects(&self) -> impl Iterator<Item = &Object> {
        self.due.iter().chain(self.failed.iter().map(|failure| &failure.object))
    }

    pub(super) fn contains(&self, object: &Object) -> bool {
        self.objects().any(|other| other == object)
    }

    pub(super) fn has_failed(&self, object: &Object) -> bool {
        self.failed.iter().any(|failure| failure.object == *object)
    }

    pub(super) fn remove(&mut self, is_removed: impl Fn(&Object) -> bool) {
        self.due.retain(|object| !is_removed(object));
        self.failed.retain(|failure| !is_removed(&failure.object));
    }

    /// Notes the result of a declaration. Returns the error of the attempt before it.
    pub(super) fn finish(&mut self, object: &Object, failure: Option<Failure>) -> Option<Error> {
        if let Some(place) = self.due.iter().position(|other| other == object) {
            self.due.remove(place);
        }
        let earlier = self.failed.iter().position(|failure| failure.object == *object);
        let earlier = earlier.map(|place| self.failed.remove(place).error);
        if let Some(failure) = failure {
            let end_of_stage = self.failed.partition_point(|other| other.object.stage() <= object.stage());
            self.failed.insert(end_of_stage, failure);
        }
        earlier
    }
}

#[test]
fn bindings_come_last_and_a_failure_lets_the_next_object_go() {
    use crate::broker::topology::{BindingSpec, QueueSpec};
    use crate::error::ErrorKind;

    let queue = Object::Queue(QueueSpec::new("q"));
    let binding = Object::Binding(BindingSpec::queue("q", "x", ""));
    let mut backlog = Backlog::default();
    backlog.add(vec![binding.clone(), queue.clone(), queue.clone()]);
    assert_eq!(backlog.due, [queue.clone(), binding.clone()]);

    let error = Error::new(ErrorKind::Refused, "declare");
    assert!(
        backlog
            .finish(&queue, Some(Failure { object: queue.clone(), error, has_other_type: false }))
            .is_none()
    );
    assert_eq!(backlog.due, [binding]);
    assert!(backlog.contains(&queue));
    assert!(backlog.finish(&queue, None).is_some());
    assert!(!backlog.contains(&queue));
}
