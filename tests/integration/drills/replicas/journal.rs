//! Records what the drill has published, and what its replicas have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use windlass::clock::{Clock, SystemClock};

use super::replica::ReplicaId;

pub(super) type SharedJournal = Arc<Mutex<Journal>>;

#[derive(Default)]
pub(super) struct Journal {
    /// The healthy messages by their ids, from just before their publish.
    pub(super) healthy: BTreeMap<String, Entry>,
    /// The faulty messages that were handled after their repair.
    pub(super) repaired: BTreeSet<String>,
    /// The last replica in which each faulty message has begun to hang.
    pub(super) hanging: BTreeMap<String, ReplicaId>,
    pub(super) ready: BTreeSet<ReplicaId>,
    /// The replicas that the poison message has aborted.
    pub(super) poisoned: BTreeSet<ReplicaId>,
    pub(super) warnings: Vec<String>,
    /// The publish time of the newest message that each replica has handled from each queue.
    newest: BTreeMap<(ReplicaId, &'static str), Instant>,
}

pub(super) struct Entry {
    pub(super) queue: &'static str,
    pub(super) published_at: Instant,
    /// The end of its first successful call.
    pub(super) handled_at: Option<Instant>,
}

impl Journal {
    /// Returns the id for a new healthy message.
    pub(super) fn add(&mut self, queue: &'static str) -> String {
        let id = format!("{queue}-{}", self.healthy.len());
        self.healthy.insert(id.clone(), Entry { queue, published_at: SystemClock.now(), handled_at: None });
        id
    }

    pub(super) fn read(&mut self, replica: ReplicaId, report: &str) {
        match report.split_once(' ').unwrap_or((report, "")) {
            ("ready", _) => _ = self.ready.insert(replica),
            ("aborts", _) => _ = self.poisoned.insert(replica),
            ("hangs", id) => _ = self.hanging.insert(id.to_owned(), replica),
            ("handled", id) => self.note_handled(replica, id),
            ("warns", text) => {
                println!("replica {replica}: {text}");
                self.warnings.push(text.to_owned());
            }
            _ => panic!("replica {replica} has sent an unknown report: {report}"),
        }
    }

    fn note_handled(&mut self, replica: ReplicaId, id: &str) {
        let Some(entry) = self.healthy.get_mut(id) else {
            self.repaired.insert(id.to_owned());
            return;
        };
        entry.handled_at.get_or_insert(SystemClock.now());
        let newest = self.newest.entry((replica, entry.queue)).or_insert(entry.published_at);
        *newest = entry.published_at.max(*newest);
    }

    /// Returns true if the replica has handled a message that was published to the queue after `time`.
    pub(super) fn has_work_after(&self, replica: ReplicaId, queue: &'static str, time: Instant) -> bool {
        self.newest.get(&(replica, queue)).is_some_and(|newest| *newest > time)
    }

    /// Returns the healthy messages that were published before `time`, and are not handled.
    pub(super) fn unhandled_before(&self, time: Instant) -> Vec<&str> {
        let unhandled = self.healthy.iter().filter(|(_, entry)| entry.handled_at.is_none());
        unhandled.filter(|(_, entry)| entry.published_at <= time).map(|(id, _)| id.as_str()).collect()
    }
}
