//! The thread that makes all calls of SQLite for one broker. Jobs that wait together share a transaction.
//!
//! SQLite blocks, and has one writer at a time. A transaction waits for the disk only if it has a publish. The thread waits
//! for locks by itself, so it can read meanwhile, drop the job of a caller that has left, and leave gaps for the writes of
//! the application.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::collections::BTreeMap;
use std::path::Path;

use rusqlite::ErrorCode;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::connection::File;
use super::errors::{Failure, Outcome};
use super::options::{Mode, Options};
use super::transaction::{Transaction, now};
use super::waiters::Waiters;
use super::{schema, wal, LOG};
use crate::clock::{Clock, SystemClock, after};
use super::lock_waits::LockWaits;
use super::bell::Bell;
use crate::error::Escaped;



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

// JOINED: Passes work from async callers to the thread of the worker.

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




// JOINED: Decides when the worker looks for the commits of other connections. SQLite has no notifications.
// JOINED:
// JOINED: A [`Bell`] reports a write to the log, but its commit shows only when the disk has it. So a ring starts quick polls, which
// JOINED: slow down until the file is quiet. Without a bell, the worker polls all the time.

const QUICK_POLL: Duration = Duration::from_millis(1);
const USUAL_POLL: Duration = Duration::from_millis(15);

/// The time without a ring after which a file is quiet, and the time between its polls.
const QUIET_POLL: Duration = Duration::from_secs(1);

pub(super) struct Polls {
    /// `None` until a source waits, and `Some(None)` if the system has no bell.
    bell: Option<Option<Bell>>,
    polled_at: Instant,
    rung_at: Instant,
    /// The first ring after a pause.
    busy_since: Instant,
}

impl Polls {
    pub(super) fn new(now: Instant) -> Self {
        Self { bell: None, polled_at: now, rung_at: now, busy_since: now }
    }

    /// Returns the time of the next poll, unless the bell rings before.
    pub(super) fn next(&self) -> Instant {
        let interval = match self.bell {
            Some(Some(_)) if self.polled_at > after(self.rung_at, QUIET_POLL) => QUIET_POLL,
            Some(Some(_)) => self.polled_at.saturating_duration_since(self.busy_since).clamp(QUICK_POLL, USUAL_POLL),
            _ => USUAL_POLL,
        };
        after(self.polled_at, interval)
    }

    /// Returns true if it is time to poll.
    pub(super) fn take_turn(&mut self, now: Instant, log: &Path, jobs: &Arc<Jobs>) -> bool {
        let next = self.next();
        let give_up = |error| tracing::debug!(target: LOG, error = %Escaped(error), "cannot watch the log; polling instead");
        let bell = self.bell.get_or_insert_with(|| Bell::new(log, Arc::clone(jobs)).map_err(give_up).ok());
        let has_rung = bell.as_ref().is_some_and(Bell::has_rung);
        if has_rung && now > after(self.rung_at, 2 * USUAL_POLL) {
            self.busy_since = now;
        } else if now < next {
            return false;
        }
        if has_rung {
            self.rung_at = now;
            bell.take_if(|bell| bell.arm().map_err(give_up).is_err());
        }
        self.polled_at = now;
        true
    }
}




// JOINED: Decides when the worker asks for the write lock, so that other connections get their turn.
// JOINED:
// JOINED: SQLite has no line of waiting writers. An application tries again every 100 ms, and fails with `SQLITE_BUSY` if a busy
// JOINED: worker has the lock each time. So busy workers leave gaps. The wall clock places them, so all processes leave the same ones.

/// The time from one gap to the next. It is no multiple of 100 ms, so an application meets a gap within 13 tries.
const PERIOD_MS: i64 = 130;
const GAP_MS: i64 = 20;

/// The time after which a transaction takes no more jobs.
pub(super) const LONGEST_TRANSACTION: Duration = Duration::from_millis(8);

/// Blocks the thread of the worker.
#[allow(clippy::disallowed_methods)] // it runs outside of any runtime
pub(super) fn pause(time: Duration) {
    std::thread::sleep(time);
}

#[derive(Default)]
pub(super) struct Turns {
    /// The number of the current period.
    period: i64,
    /// The time in this period for which the worker had the lock, or waited for it.
    used: Duration,
    /// The start of the wait for another connection.
    blocked_since: Option<Instant>,
}

impl Turns {
    pub(super) fn note_use(&mut self, time: Duration) {
        self.used += time;
    }

    /// Returns the rest of the gap, if one has just begun, and the worker was busy for most of the time since the last one.
    pub(super) fn gap(&mut self, now_ms: i64) -> Option<Duration> {
        let (period, phase) = (now_ms.div_euclid(PERIOD_MS), now_ms.rem_euclid(PERIOD_MS));
        let passed_ms =
            std::mem::replace(&mut self.period, period).abs_diff(period) * PERIOD_MS.unsigned_abs();
        if passed_ms == 0 {
            return None;
        }
        let was_busy = std::mem::take(&mut self.used) > Duration::from_millis(passed_ms / 2);
        // A long transaction may have used up a part of the gap.
        was_busy.then(|| Duration::from_millis((GAP_MS - phase).max(GAP_MS / 2).unsigned_abs()))
    }

    /// Returns the time until the next try for a lock that another connection holds.
    pub(super) fn blocked(&mut self, now: Instant) -> Duration {
        let waited = now.saturating_duration_since(*self.blocked_since.get_or_insert(now));
        (waited / 16).clamp(Duration::from_micros(100), Duration::from_millis(2))
    }

    pub(super) fn unblocked(&mut self) {
        self.blocked_since = None;
    }
}




#[test]
fn only_a_busy_worker_leaves_a_gap() {
    let mut turns = Turns::default();
    let mut gap_after = |used, now| {
        turns.note_use(Duration::from_millis(used));
        turns.gap(now).map(|gap| gap.as_millis())
    };
    let gaps = [(100, 129), (0, 133), (0, 134), (60, 260), (99, 450), (99, 1_300)]
        .map(|(used, now)| gap_after(used, now));
    assert_eq!(gaps, [None, Some(17), None, None, Some(10), None]);
}
