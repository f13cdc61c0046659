//! The thread that makes all calls of SQLite for one broker. Jobs that wait together share a transaction.
//!
//! SQLite blocks, and has one writer at a time. A transaction waits for the disk only if it has a publish. The thread waits
//! for locks by itself, so it can read meanwhile, drop the job of a caller that has left, and leave gaps for the writes of
//! the application.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::ErrorCode;

use super::connection::File;
use super::errors::{Failure, Outcome};
use super::jobs::{Access, Job, Jobs};
use super::options::{Mode, Options};
use super::polls::Polls;
use super::transaction::{Transaction, now};
use super::turns::{LONGEST_TRANSACTION, Turns, pause};
use super::waiters::Waiters;
use super::{schema, wal};
use crate::clock::{Clock, SystemClock, after};

pub(super) struct Worker {
    options: Options,
    jobs: Arc<Jobs>,
    /// `None` until a job has opened it.
    file: Option<File>,
    waiters: Waiters,
    polls: Polls,
    turns: Turns,
    next_watch: Instant,
}

/// Another connection has the lock, so the jobs are still waiting.
struct Blocked;

impl Worker {
    pub(super) fn new(options: Options, jobs: Arc<Jobs>) -> Self {
        let (waiters, turns, start) = (Waiters::new(), Turns::default(), SystemClock.now());
        Self { options, jobs, file: None, waiters, polls: Polls::new(start), turns, next_watch: start }
    }

    pub(super) fn run(mut self) {
        while self.jobs.wait(self.rest()) {
            let read = self.read_all();
            self.leave_gap();
            let started = SystemClock.now();
            let written = self.jobs.next_write().map_or(Ok(()), |access| self.write(access, started));
            match read.and(written) {
                Ok(()) => self.turns.unblocked(),
                Err(Blocked) => pause(self.turns.blocked(started)),
            }
            self.turns.note_use(SystemClock.now().saturating_duration_since(started));
            self.poll();
            self.watch_file(started);
        }
        if let Some(file) = self.file.take() {
            file.close();
        }
    }

    /// Returns the time for which the worker has nothing to do, unless a job arrives.
    fn rest(&self) -> Duration {
        let rest = self.waiters.rest(now()).min(wal::INTERVAL);
        match self.file.as_ref().and_then(File::log).filter(|_| !self.waiters.is_empty()) {
            Some(_) => rest.min(self.polls.next().saturating_duration_since(SystemClock.now())),
            None => rest,
        }
    }

    /// Begins a transaction. Opens the file first, unless it is open.
    fn begin<'a>(file: &'a mut Option<File>, options: &Options, access: Access) -> Outcome<&'a mut File> {
        let file = match file {
            Some(file) => file,
            None => file.insert(File::open(options, access)?),
        };
        file.begin(access).map(|()| file)
    }

    /// Gives each read its own short transaction, because the log cannot start again during one.
    fn read_all(&mut self) -> Result<(), Blocked> {
        let mut result = Ok(());
        for mut job in self.jobs.take_reads() {
            let outcome = Self::begin(&mut self.file, &self.options, Access::Read).and_then(|file| {
                let outcome =
                    job.work.run(&mut Transaction::new(&file.connection, &mut self.waiters, &self.options));
                file.roll_back();
                outcome
            });
            match outcome {
                Err(Failure::Busy) => {
                    self.jobs.put_back(job);
                    result = Err(Blocked);
                }
                outcome => job.work.finish(outcome),
            }
        }
        result
    }

    /// Runs the first waiting writes in one transaction.
    fn write(&mut self, access: Access, started: Instant) -> Result<(), Blocked> {
        let file = match Self::begin(&mut self.file, &self.options, access) {
            Ok(file) => file,
            Err(Failure::Busy) => {
                self.jobs.lock_waits().note_blocked(started, self.options.lease);
                return Err(Blocked);
            }
            Err(failure) => {
                // The caller may have withdrawn the job meanwhile.
                if let Some(job) = self.jobs.take_write_if(|job| job.access == access) {
                    job.work.finish(Err(failure));
                }
                return Ok(());
            }
        };
        self.jobs.lock_waits().note_acquired();
        let mut taken = Vec::new();
        let mut transaction = Transaction::new(&file.connection, &mut self.waiters, &self.options);
        let end = after(started, LONGEST_TRANSACTION);
        let outcome = fill(&self.jobs, &mut transaction, access, end, &mut taken)
            .inspect_err(|_| file.roll_back())
            .and_then(|()| file.commit());
        self.waiters.wake(now());
        let is_disk_full = outcome.as_ref().is_err_and(|failure| failure.code() == Some(ErrorCode::DiskFull));
        if outcome.is_ok() {
            self.jobs.note_commit(SystemClock.now());
        }
        // A failure may be that of one job. On a full disk, a checkpoint may make room.
        let is_repeated = |job: &Job, count| match &outcome {
            Ok(()) | Err(Failure::Uncertain(_)) => false,
            Err(_) => count > 1 || is_disk_full && !job.runs_alone,
        };
        let count = taken.len();
        for job in taken {
            if is_repeated(&job, count) {
                self.jobs.put_back(Job { runs_alone: true, ..job });
            } else {
                job.work.finish(outcome.clone());
            }
        }
        file.checkpoint(is_disk_full);
        Ok(())
    }

    /// Notices a file that has moved, and runs the checkpoints that the commits of an application need.
    fn watch_file(&mut self, instant: Instant) {
        let Some(file) = self.file.as_mut().filter(|_| instant >= self.next_watch) else { return };
        self.next_watch = after(instant, wal::INTERVAL);
        match file.check_place() {
            Ok(()) if self.options.mode == Mode::ReadOnly => {}
            Ok(()) => file.checkpoint_for_others(),
            // Their fetches report the failure.
            Err(_) => self.waiters.wake_all(),
        }
    }

    /// Lets the application write, if the file is its database.
    fn leave_gap(&mut self) {
        let Some(gap) = self.turns.gap(now()) else { return };
        // If the question fails, a gap does no harm.
        if self.file.as_ref().is_some_and(|file| schema::is_shared(&file.connection).unwrap_or(true)) {
            pause(gap);
        }
    }

    /// Wakes the sources that can get a message.
    fn poll(&mut self) {
        if let Some(file) = self.file.as_ref().filter(|_| !self.waiters.is_empty())
            && file.log().is_some_and(|log| self.polls.take_turn(SystemClock.now(), log, &self.jobs))
        {
            match self.waiters.poll(&file.connection, now()) {
                Ok(()) | Err(Failure::Busy) => {}
                // Their fetches report the failure.
                Err(_) => self.waiters.wake_all(),
            }
        }
        self.waiters.wake(now());
    }
}

/// Runs waiting jobs until none fits the transaction, or until `end`.
fn fill(
    jobs: &Jobs,
    transaction: &mut Transaction<'_>,
    access: Access,
    end: Instant,
    taken: &mut Vec<Job>,
) -> Outcome<()> {
    // Only the first job can rely on the checks for its kind of access.
    let fits = |job: &Job, is_first| match is_first {
        true => job.access == access,
        false => job.access <= access.min(Access::Durable) && !job.runs_alone,
    };
    while let Some(mut job) = jobs.take_write_if(|job| fits(job, taken.is_empty())) {
        transaction.now = now();
        let (outcome, is_last) = (job.work.run(transaction), job.runs_alone);
        taken.push(job);
        outcome?;
        if is_last || SystemClock.now() >= end {
            break;
        }
    }
    Ok(())
}

/// After a panic, callers get `Closed` and do not wait for their time limits.
impl Drop for Worker {
    fn drop(&mut self) {
        self.jobs.close();
        let writes = std::iter::from_fn(|| self.jobs.take_write_if(|_| true));
        self.jobs.take_reads().chain(writes).for_each(|job| job.work.finish(Err(Failure::Closed)));
    }
}
