//! The declarations that the restorer has yet to repeat.

use std::collections::VecDeque;

use super::object::Object;
use crate::error::Error;

/// In both lists, bindings come last, and no object appears twice. An object stays until it has a result, so a cancelled
/// caller loses nothing.
#[derive(Default)]
pub(super) struct Backlog {
    /// Sources and publishers wait for these.
    due: VecDeque<Object>,
    /// These are tried again in the background.
    failed: Vec<(Object, Error)>,
}

impl Backlog {
    pub(super) fn add(&mut self, objects: Vec<Object>) {
        for object in objects {
            if !self.due.contains(&object) {
                self.due.push_back(object);
            }
        }
        self.due.make_contiguous().sort_by_key(Object::is_binding);
    }

    pub(super) fn next_due(&self) -> Option<Object> {
        self.due.front().cloned()
    }

    pub(super) fn failed(&self) -> impl Iterator<Item = &(Object, Error)> {
        self.failed.iter()
    }

    /// Returns the error of the last attempt to declare this queue.
    pub(super) fn error_of_queue(&self, queue: &str) -> Option<Error> {
        let failed = self.failed().find(|(object, _)| !object.is_binding() && object.queue() == Some(queue));
        failed.map(|(_, error)| error.clone())
    }

    /// Returns the due and the failed objects.
    pub(super) fn objects(&self) -> impl Iterator<Item = &Object> {
        self.due.iter().chain(self.failed().map(|(object, _)| object))
    }

    pub(super) fn contains(&self, object: &Object) -> bool {
        self.objects().any(|other| other == object)
    }

    pub(super) fn has_failed(&self, object: &Object) -> bool {
        self.failed().any(|(failed, _)| failed == object)
    }

    pub(super) fn remove(&mut self, is_removed: impl Fn(&Object) -> bool) {
        self.due.retain(|object| !is_removed(object));
        self.failed.retain(|(object, _)| !is_removed(object));
    }

    /// Notes the result of a declaration. Returns the error of the attempt before it.
    pub(super) fn finish(&mut self, object: &Object, error: Option<Error>) -> Option<Error> {
        let earlier = self.failed().find(|(failed, _)| failed == object).map(|(_, error)| error.clone());
        self.remove(|other| other == object);
        self.failed.extend(error.map(|error| (object.clone(), error)));
        self.failed.sort_by_key(|(object, _)| object.is_binding());
        earlier
    }
}

#[test]
fn bindings_come_last_and_a_failure_lets_the_next_object_go() {
    use crate::error::ErrorKind;
    use crate::topology::{BindingSpec, QueueSpec};

    let queue = Object::Queue(QueueSpec::new("q"));
    let binding = Object::Binding(BindingSpec::queue("q", "x", ""));
    let mut backlog = Backlog::default();
    backlog.add(vec![binding.clone(), queue.clone(), queue.clone()]);
    assert_eq!(backlog.next_due().as_ref(), Some(&queue));

    assert!(backlog.finish(&queue, Some(Error::new(ErrorKind::Refused, "declare"))).is_none());
    assert_eq!(backlog.next_due(), Some(binding));
    assert!(backlog.contains(&queue));
    assert!(backlog.finish(&queue, None).is_some());
    assert!(!backlog.contains(&queue));
}
