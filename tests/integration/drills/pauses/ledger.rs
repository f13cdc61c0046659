//! Records what the replicas have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use windlass::clock::{Clock, SystemClock};

use crate::service::{Job, Report};

#[derive(Default)]
pub(crate) struct Ledger {
    /// The messages, by their batch and their number.
    entries: BTreeMap<(usize, usize), Entry>,
    /// The numbers of the orders that are done, and of those that are busy.
    pub(crate) done: BTreeSet<usize>,
    pub(crate) busy: BTreeSet<usize>,
    /// The number of queues whose creation has begun.
    pub(crate) creations: usize,
    /// The number of handler calls.
    pub(crate) calls: usize,
    /// For each kind of warning, the count and the first text.
    pub(crate) warnings: BTreeMap<String, (usize, String)>,
    pub(crate) errors: BTreeSet<String>,
}

pub(crate) struct Entry {
    pub(crate) job: Job,
    is_confirmed: bool,
    /// The highest attempt that has failed.
    pub(crate) failed: u32,
    /// The time of its first successful call.
    pub(crate) handled_at: Option<Instant>,
}

impl Ledger {
    pub(crate) fn read(&mut self, report: Report) {
        self.calls += usize::from(matches!(report, Report::Failed(..) | Report::Handled(_)));
        match report {
            Report::Done(order) => _ = self.done.insert(order),
            Report::Busy(order) => _ = self.busy.insert(order),
            Report::Creating => self.creations += 1,
            Report::Confirmed(job) => self.entry(job).is_confirmed = true,
            Report::Failed(job, attempt) => {
                let entry = self.entry(job);
                entry.failed = entry.failed.max(attempt);
            }
            Report::Handled(job) => _ = self.entry(job).handled_at.get_or_insert(SystemClock.now()),
            Report::Warning(kind, text) => self.warnings.entry(kind).or_insert((0, text)).0 += 1,
            Report::Error(text) => _ = self.errors.insert(text),
        }
    }

    fn entry(&mut self, job: Job) -> &mut Entry {
        let key = (job.batch, job.number);
        self.entries.entry(key).or_insert(Entry { job, is_confirmed: false, failed: 0, handled_at: None })
    }

    /// Returns the messages of a batch whose publish was confirmed.
    pub(crate) fn confirmed(&self, batch: usize) -> impl Iterator<Item = &Entry> {
        let entries = self.entries.range((batch, 0)..(batch + 1, 0));
        entries.map(|(_, entry)| entry).filter(|entry| entry.is_confirmed)
    }

    /// Returns the number of messages in a batch that have failed this attempt.
    pub(crate) fn failed(&self, batch: usize, attempt: u32) -> usize {
        self.confirmed(batch).filter(|entry| entry.failed >= attempt).count()
    }

    /// Returns how long after `time` the messages of a batch were handled. Leaves out those that were handled before.
    pub(crate) fn handled_after(&self, batch: usize, time: Instant) -> Vec<Duration> {
        self.confirmed(batch).filter_map(|entry| entry.handled_at?.checked_duration_since(time)).collect()
    }
}
