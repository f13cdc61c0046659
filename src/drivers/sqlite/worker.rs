//! The thread that makes all calls of SQLite for one broker, and its queue of jobs.
//!
//! `database.rs` pushes each call as a job into [`Jobs`], and the [`Worker`] runs them. Writes that wait together share
//! a transaction. [`Polls`] decides when the worker checks for the commits of other connections, and [`LockPacing`]
//! when it asks for the write lock.
//!
//! SQLite blocks, and has one writer at a time. A transaction waits for the disk only if it has a publish. The thread
//! waits for locks by itself, so it can read meanwhile, drop the job of a caller that has left, and leave gaps for the
//! writes of the application.

// The unit tests poll, as macOS and Windows do. Those in `tests/drivers/sqlite` use inotify.
#[cfg_attr(any(test, not(target_os = "linux")), path = "worker/no_inotify.rs")]
mod inotify;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rusqlite::ErrorCode;

use self::inotify::WalWatcher;
use super::clock::{now, pause};
use super::connection::{File, is_shared};
use super::errors::{Failure, Outcome};
use super::lock_waits::LockWaits;
use super::options::{Mode, Options};
use super::transaction::{Access, Transaction};
use super::waiters::Waiters;
use super::{LOG, wal};
use crate::clock::{Clock, SystemClock, after};
use crate::error::Escaped;

/// The shortest time between two polls, right after a write to the log.
const QUICK_POLL: Duration = Duration::from_millis(1);

/// The time between two polls while the file is busy, or cannot be watched.
const USUAL_POLL: Duration = Duration::from_millis(15);

/// The time without a write to the log after which a file is quiet, and the time between its polls.
const QUIET_POLL: Duration = Duration::from_secs(1);

/// The time from one gap to the next (see `LockPacing`). It is no multiple of 100 ms, so an application meets a gap within
/// 13 tries.
const PERIOD_MS: i64 = 130;

/// The length of a gap, in which a busy worker leaves the write lock to the application.
const GAP_MS: i64 = 20;

/// The time after which a transaction takes no more jobs.
const LONGEST_TRANSACTION: Duration = Duration::from_millis(8);

pub(super) trait Work: Send {
    /// Does the work, and keeps its result. It runs again if its transaction is rolled back because of another job.
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Outcome<()>;

    /// Replies to the caller, when the transaction has ended with this outcome.
    fn finish(self: Box<Self>, outcome: Outcome<()>);
}

/// Names a waiting job. Later jobs have higher numbers.
pub(super) type JobId = u64;

struct Job {
    id: JobId,
    access: Access,
    /// True if it may have caused the failure of a shared transaction.
    runs_alone: bool,
    work: Box<dyn Work>,
}

#[derive(Default)]
struct JobsState {
    reads: BTreeMap<JobId, Job>,
    writes: BTreeMap<JobId, Job>,
    next_id: JobId,
    /// The time of the last commit, from which the timeouts of waiting callers count.
    committed_at: Option<Instant>,
    /// True while the worker sleeps in `wait`, so that `push` must wake it.
    is_worker_waiting: bool,
    /// Set by the `WalWatcher` to end the current or the next `wait`, which clears it.
    is_interrupted: bool,
    /// True once new jobs are refused. The worker still runs the waiting ones.
    is_closed: bool,
}

impl JobsState {
    fn insert(&mut self, job: Job) {
        let jobs = if job.access == Access::Read { &mut self.reads } else { &mut self.writes };
        jobs.insert(job.id, job);
    }

    fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.writes.is_empty()
    }
}

/// The jobs that have not started. Each has a caller, who withdraws it when leaving. So their number is bounded.
#[derive(Default)]
pub(super) struct Jobs {
    state: Mutex<JobsState>,
    arrived: Condvar,
    lock_waits: Mutex<LockWaits>,
}

impl Jobs {
    fn lock(&self) -> MutexGuard<'_, JobsState> {
        self.state.lock()
    }

    pub(super) fn lock_waits(&self) -> MutexGuard<'_, LockWaits> {
        self.lock_waits.lock()
    }

    /// Returns the id of the new job, or `None` after [`close`](Self::close).
    pub(super) fn push(&self, access: Access, work: Box<dyn Work>) -> Option<JobId> {
        let mut state = self.lock();
        if state.is_closed {
            return None;
        }
        let id = state.next_id;
        state.next_id += 1;
        state.insert(Job { id, access, runs_alone: false, work });
        if std::mem::take(&mut state.is_worker_waiting) {
            drop(state);
            self.arrived.notify_one();
        }
        Some(id)
    }

    /// Returns a job to its place in the order.
    fn requeue(&self, job: Job) {
        self.lock().insert(job);
    }

    /// Removes a job. Returns false if it has started.
    pub(super) fn withdraw(&self, id: JobId) -> bool {
        let mut state = self.lock();
        state.writes.remove(&id).or_else(|| state.reads.remove(&id)).is_some()
    }

    fn take_reads(&self) -> impl Iterator<Item = Job> {
        std::mem::take(&mut self.lock().reads).into_values()
    }

    fn next_write(&self) -> Option<Access> {
        self.lock().writes.first_key_value().map(|(_, job)| job.access)
    }

    fn take_write_if(&self, fits: impl FnOnce(&Job) -> bool) -> Option<Job> {
        self.lock().writes.first_entry().filter(|first| fits(first.get())).map(|first| first.remove())
    }

    pub(super) fn committed_at(&self) -> Option<Instant> {
        self.lock().committed_at
    }

    fn note_commit(&self, now: Instant) {
        self.lock().committed_at = Some(now);
    }

    /// Waits until there is a job, or for this time. Returns false if no job will ever come.
    fn wait(&self, timeout: Duration) -> bool {
        let mut state = self.lock();
        if state.is_empty() && !state.is_closed && !state.is_interrupted {
            state.is_worker_waiting = true;
            self.arrived.wait_for(&mut state, timeout);
            state.is_worker_waiting = false;
        }
        state.is_interrupted = false;
        !(state.is_closed && state.is_empty())
    }

    /// Ends the current or the next [`wait`](Self::wait).
    #[cfg_attr(any(test, not(target_os = "linux")), allow(dead_code))]
    fn interrupt(&self) {
        self.lock().is_interrupted = true;
        self.arrived.notify_one();
    }

    /// Refuses new jobs. The worker ends when it has done the others.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.arrived.notify_one();
    }
}

/// Another connection has the lock, so the jobs are still waiting.
struct Blocked;

/// The state of the thread, which no other thread touches. [`run`](Self::run) is its main loop.
pub(super) struct Worker {
    options: Options,
    jobs: Arc<Jobs>,
    /// `None` until a job has opened it.
    file: Option<File>,
    waiters: Waiters,
    polls: Polls,
    pacing: LockPacing,
    /// The time of the next [`watch_file`](Self::watch_file).
    next_watch: Instant,
}

impl Worker {
    pub(super) fn new(options: Options, jobs: Arc<Jobs>) -> Self {
        let (waiters, pacing, start) = (Waiters::new(), LockPacing::default(), SystemClock.now());
        Self { options, jobs, file: None, waiters, polls: Polls::new(start), pacing, next_watch: start }
    }

    pub(super) fn run(mut self) {
        while self.jobs.wait(self.idle_time()) {
            let read = self.read_all();
            self.leave_gap();
            let started = SystemClock.now();
            let written = self.jobs.next_write().map_or(Ok(()), |access| self.write(access, started));
            match read.and(written) {
                Ok(()) => self.pacing.unblocked(),
                Err(Blocked) => pause(self.pacing.blocked(started)),
            }
            self.pacing.note_use(SystemClock.now().saturating_duration_since(started));
            self.poll();
            self.watch_file(started);
        }
        if let Some(file) = self.file.take() {
            file.close();
        }
    }

    /// Returns the time for which the worker has nothing to do, unless a job arrives.
    fn idle_time(&self) -> Duration {
        let idle_time = self.waiters.idle_time(now()).min(wal::INTERVAL);
        match self.file.as_ref().and_then(File::log).filter(|_| !self.waiters.is_empty()) {
            Some(_) => idle_time.min(self.polls.next().saturating_duration_since(SystemClock.now())),
            None => idle_time,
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
                    self.jobs.requeue(job);
                    result = Err(Blocked);
                }
                outcome => job.work.finish(outcome),
            }
        }
        result
    }

    /// Runs the first waiting writes in one transaction. No caller gets its reply before the transaction has ended.
    ///
    /// If a shared transaction fails, each job runs again alone, so that only the one with the error fails. After a commit with
    /// an unknown outcome, nothing runs again, because that could store a message twice.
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
        // The failure of a shared transaction may be that of one job, so each runs again alone. After a full disk, a single
        // job gets one more try, too, because the checkpoint below may make room.
        let is_repeated = |job: &Job, count| match &outcome {
            Ok(()) | Err(Failure::Uncertain(_)) => false,
            Err(_) => count > 1 || is_disk_full && !job.runs_alone,
        };
        let count = taken.len();
        for job in taken {
            if is_repeated(&job, count) {
                self.jobs.requeue(Job { runs_alone: true, ..job });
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
        match file.check_not_moved() {
            Ok(()) if self.options.mode == Mode::ReadOnly => {}
            Ok(()) => file.checkpoint_for_others(),
            // Their fetches report the failure.
            Err(_) => self.waiters.wake_all(),
        }
    }

    /// Lets the application write, if the file is its database.
    fn leave_gap(&mut self) {
        let Some(gap) = self.pacing.gap(now()) else { return };
        // If the query fails, a gap does no harm.
        if self.file.as_ref().is_some_and(|file| is_shared(&file.connection).unwrap_or(true)) {
            pause(gap);
        }
    }

    /// Wakes the sources that can get a message.
    fn poll(&mut self) {
        if let Some(file) = self.file.as_ref().filter(|_| !self.waiters.is_empty())
            && file.log().is_some_and(|log| self.polls.start_poll_if_due(SystemClock.now(), log, &self.jobs))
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
    // `begin` has prepared the transaction for `access`, which the first job must still have. Later jobs may need less.
    // A `Create` never joins, because only the first job can rely on the checks for its kind of access.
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

/// After a panic, callers get `Closed` and do not wait for their timeouts.
impl Drop for Worker {
    fn drop(&mut self) {
        self.jobs.close();
        let writes = std::iter::from_fn(|| self.jobs.take_write_if(|_| true));
        self.jobs.take_reads().chain(writes).for_each(|job| job.work.finish(Err(Failure::Closed)));
    }
}

/// Decides when the worker checks for the commits of other connections. SQLite has no notifications.
///
/// A [`WalWatcher`] reports a write to the log, but its commit shows only when the disk has it. So such an event starts
/// quick polls, which slow down until the file is quiet. Without a watcher, the worker polls all the time.
struct Polls {
    /// `None` until a source waits, and `Some(None)` if the log cannot be watched.
    watcher: Option<Option<WalWatcher>>,
    polled_at: Instant,
    /// The time of the last poll that found the watcher fired.
    fired_at: Instant,
    /// The time of the first event after a pause. The interval between polls grows with the time since then.
    busy_since: Instant,
}

impl Polls {
    fn new(now: Instant) -> Self {
        Self { watcher: None, polled_at: now, fired_at: now, busy_since: now }
    }

    /// Returns the time of the next poll, unless the watcher fires before.
    fn next(&self) -> Instant {
        let interval = match self.watcher {
            Some(Some(_)) if self.polled_at > after(self.fired_at, QUIET_POLL) => QUIET_POLL,
            Some(Some(_)) => {
                self.polled_at.saturating_duration_since(self.busy_since).clamp(QUICK_POLL, USUAL_POLL)
            }
            _ => USUAL_POLL,
        };
        after(self.polled_at, interval)
    }

    /// Returns true if it is time to poll.
    fn start_poll_if_due(&mut self, now: Instant, log: &Path, jobs: &Arc<Jobs>) -> bool {
        let next = self.next();
        let log_fallback = |error| tracing::debug!(target: LOG, error = %Escaped(error), "cannot watch the log; polling instead");
        let watcher = self
            .watcher
            .get_or_insert_with(|| WalWatcher::new(log, Arc::clone(jobs)).map_err(log_fallback).ok());
        let has_fired = watcher.as_ref().is_some_and(WalWatcher::has_fired);
        // The first event after a pause is polled at once. Further ones wait for their interval.
        if has_fired && now > after(self.fired_at, 2 * USUAL_POLL) {
            self.busy_since = now;
        } else if now < next {
            return false;
        }
        if has_fired {
            self.fired_at = now;
            watcher.take_if(|watcher| watcher.arm().map_err(log_fallback).is_err());
        }
        self.polled_at = now;
        true
    }
}

/// Decides when the worker asks for the write lock, so that other connections can write, too.
///
/// SQLite has no queue of waiting writers. An application tries again every 100 ms, and fails with `SQLITE_BUSY` if a
/// busy worker has the lock each time. So busy workers leave gaps. The wall clock places them, so all processes leave
/// the same ones.
#[derive(Default)]
struct LockPacing {
    /// The number of the current period.
    period: i64,
    /// The time in this period for which the worker had the lock, or waited for it.
    used: Duration,
    /// The start of the wait for another connection.
    blocked_since: Option<Instant>,
}

impl LockPacing {
    fn note_use(&mut self, time: Duration) {
        self.used += time;
    }

    /// Returns the rest of the gap, if one has just begun, and the worker was busy for most of the time since the last one.
    fn gap(&mut self, now_ms: i64) -> Option<Duration> {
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

    /// Returns the time until the next try for a lock that another connection holds. It grows with the wait so far.
    fn blocked(&mut self, now: Instant) -> Duration {
        let waited = now.saturating_duration_since(*self.blocked_since.get_or_insert(now));
        (waited / 16).clamp(Duration::from_micros(100), Duration::from_millis(2))
    }

    fn unblocked(&mut self) {
        self.blocked_since = None;
    }
}

#[test]
fn only_a_busy_worker_leaves_a_gap() {
    let mut pacing = LockPacing::default();
    let mut gap_after = |used, now| {
        pacing.note_use(Duration::from_millis(used));
        pacing.gap(now).map(|gap| gap.as_millis())
    };
    let gaps = [(100, 129), (0, 133), (0, 134), (60, 260), (99, 450), (99, 1_300)]
        .map(|(used, now)| gap_after(used, now));
    assert_eq!(gaps, [None, Some(17), None, None, Some(10), None]);
}
