//! Passes work from async callers to the thread of the worker.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::errors::Outcome;
use super::lock_waits::LockWaits;
use super::transaction::Transaction;

/// The transaction that a job needs. A job can share the transaction of a greater kind, unless it only reads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Read,
    /// A power cut may undo the commit.
    Write,
    /// The commit waits for the disk.
    Durable,
    /// Like `Durable`, and the file and its tables may be missing.
    Create,
}

pub(super) trait Work: Send {
    /// Does the work, and keeps its result. It runs again if its transaction is rolled back because of another job.
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Outcome<()>;

    /// Replies to the caller, when the transaction has ended with this outcome.
    fn finish(self: Box<Self>, outcome: Outcome<()>);
}

/// Names a waiting job. Later jobs have higher numbers.
pub(super) type Ticket = u64;

pub(super) struct Job {
    pub(super) ticket: Ticket,
    pub(super) access: Access,
    /// True if it may have caused the failure of a shared transaction.
    pub(super) runs_alone: bool,
    pub(super) work: Box<dyn Work>,
}

/// The jobs that have not started. Each has a caller, who withdraws it when leaving. So their number is bounded.
#[derive(Default)]
pub(super) struct Jobs {
    state: Mutex<JobsState>,
    arrived: Condvar,
    lock_waits: Mutex<LockWaits>,
}

#[derive(Default)]
struct JobsState {
    reads: BTreeMap<Ticket, Job>,
    writes: BTreeMap<Ticket, Job>,
    next_ticket: Ticket,
    committed_at: Option<Instant>,
    is_worker_waiting: bool,
    is_interrupted: bool,
    is_closed: bool,
}

impl JobsState {
    fn insert(&mut self, job: Job) {
        let jobs = if job.access == Access::Read { &mut self.reads } else { &mut self.writes };
        jobs.insert(job.ticket, job);
    }

    fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.writes.is_empty()
    }
}

impl Jobs {
    fn lock(&self) -> MutexGuard<'_, JobsState> {
        self.state.lock()
    }

    pub(super) fn lock_waits(&self) -> MutexGuard<'_, LockWaits> {
        self.lock_waits.lock()
    }

    /// Returns the ticket of the new job, or `None` after [`close`](Self::close).
    pub(super) fn push(&self, access: Access, work: Box<dyn Work>) -> Option<Ticket> {
        let mut state = self.lock();
        if state.is_closed {
            return None;
        }
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        state.insert(Job { ticket, access, runs_alone: false, work });
        if std::mem::take(&mut state.is_worker_waiting) {
            drop(state);
            self.arrived.notify_one();
        }
        Some(ticket)
    }

    /// Returns a job to its place in the order.
    pub(super) fn put_back(&self, job: Job) {
        self.lock().insert(job);
    }

    /// Removes a job. Returns false if it has started.
    pub(super) fn withdraw(&self, ticket: Ticket) -> bool {
        let mut state = self.lock();
        state.writes.remove(&ticket).or_else(|| state.reads.remove(&ticket)).is_some()
    }

    pub(super) fn take_reads(&self) -> impl Iterator<Item = Job> {
        std::mem::take(&mut self.lock().reads).into_values()
    }

    pub(super) fn next_write(&self) -> Option<Access> {
        self.lock().writes.first_key_value().map(|(_, job)| job.access)
    }

    pub(super) fn take_write_if(&self, fits: impl FnOnce(&Job) -> bool) -> Option<Job> {
        self.lock().writes.first_entry().filter(|first| fits(first.get())).map(|first| first.remove())
    }

    pub(super) fn committed_at(&self) -> Option<Instant> {
        self.lock().committed_at
    }

    pub(super) fn note_commit(&self, now: Instant) {
        self.lock().committed_at = Some(now);
    }

    /// Waits until there is a job, or for this time. Returns false if no job will ever come.
    pub(super) fn wait(&self, limit: Duration) -> bool {
        let mut state = self.lock();
        if state.is_empty() && !state.is_closed && !state.is_interrupted {
            state.is_worker_waiting = true;
            self.arrived.wait_for(&mut state, limit);
            state.is_worker_waiting = false;
        }
        state.is_interrupted = false;
        !(state.is_closed && state.is_empty())
    }

    /// Ends the current or the next [`wait`](Self::wait).
    #[cfg_attr(any(test, not(target_os = "linux")), allow(dead_code))]
    pub(super) fn interrupt(&self) {
        self.lock().is_interrupted = true;
        self.arrived.notify_one();
    }

    /// Refuses new jobs. The worker ends when it has done the others.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.arrived.notify_one();
    }
}
