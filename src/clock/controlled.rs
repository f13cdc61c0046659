//! The clock for tests, which moves only when it is advanced.
//!
//! An advance stops at each deadline, wakes its sleepers, and waits until nothing more happens at that time.
//! A *stop* is one such deadline, a *round* is one yield to the runtime, and a *call* is a running call of a handler.
//!
//! The tasks of windlass report whether they can run (`tasks.rs`), and handler calls whether they are asleep (`calls.rs`).
//! For the program's own tasks, a runtime with several threads shows whether its workers are parked. A current-thread
//! runtime shows nothing, so the clock yields to them for some rounds. These rounds cost more than a call of a handler, so
//! an advance leaves most of them out while nothing shows that the program needs them.

use std::collections::BTreeMap;
use std::io::{Write, stderr};
use std::mem::replace;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, Once};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, thread};

use futures::future;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Handle, RuntimeFlavor, RuntimeMetrics};
use tokio::sync::Notify;
use tokio::task::{self, yield_now};
use tokio_util::task::TaskTracker;

use super::calls::{Asleep, Call, Calls};
use super::tasks::Tasks;
use super::{Clock, Sleep, TEST_LIMIT, after, real_time, until};
use crate::error::Result;

/// The number of different jitters. Messages with the same one are due together, and a stop costs more than their calls.
const JITTER_SEEDS: u32 = 16;

/// The number of turns for the program's own tasks, after all known work is done.
const QUIET_ROUNDS: u32 = 16;

/// The number of turns in which a future beside the caller, or in a `LocalSet`, can show that it has work.
const FEW_QUIET_ROUNDS: u32 = 2;

/// The number of rounds without progress after which each further one frees the thread for [`PAUSE`].
const EAGER_ROUNDS: u32 = 256;
const PAUSE: Duration = Duration::from_millis(1);

/// The limit for tasks that run while no call and no sleep begins or ends.
const NO_PROGRESS: Limit = Limit { rounds: 1_000, time: Duration::from_secs(2) };

/// The limits for work that never ends, as when each message leads to another one.
const ENDLESS: Limit = Limit { rounds: 1_000, time: TEST_LIMIT };
const ENDLESS_WITH_WAITS: Limit = Limit { rounds: 1_000, time: Duration::from_secs(300) };

/// The limit while tasks are known never to become idle. Otherwise, each deadline on the way would cost seconds.
const BRIEF: Limit = Limit { rounds: 100, time: Duration::from_millis(1) };

/// A clock for tests. It moves only when the test calls [`advance`](Self::advance). Clones share the time.
///
/// It works on any tokio runtime, and waits for the tasks of windlass before it moves. For tasks that you spawn, it
/// [can only guess](Self::until_idle). On the current-thread runtime, which `#[tokio::test]` uses by default, concurrent
/// calls also take their steps in the same order in every run.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// use std::time::Duration;
/// use windlass::clock::{Clock, ControlledClock};
///
/// let clock = ControlledClock::new();
/// let start = clock.now();
/// let nap = tokio::spawn(clock.sleep(Duration::from_hours(1)));
/// clock.advance(Duration::from_hours(1)).await;
/// nap.await.unwrap();
/// assert_eq!(clock.now() - start, Duration::from_hours(1));
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ControlledClock(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Notified when a sleep begins.
    slept: Notify,
    /// The calls of `advance` in progress.
    advances: TaskTracker,
    tasks: Tasks,
    calls: Calls,
    waits_for_handlers: AtomicBool,
    next_jitter_seed: AtomicU32,
    overruns: Overruns,
    hint: Once,
}

/// The time and its sleepers. No waker may be woken, cloned or dropped under its lock, because it can use the clock.
#[derive(Debug)]
struct State {
    now: Instant,
    wall: SystemTime,
    /// By deadline and id, so equal deadlines end in the order of their start. The guard marks a handler call as asleep.
    sleepers: BTreeMap<(Instant, u64), (Waker, Option<Asleep>)>,
    next_id: u64,
    /// The number of sleeps that began or ended.
    activity: u64,
    /// The number of times that code outside of windlass's tasks has read the time or polled a sleep.
    outside_uses: u64,
}

impl State {
    fn next_deadline(&self) -> Option<Instant> {
        self.sleepers.first_key_value().map(|((deadline, _), _)| *deadline)
    }
}

impl ControlledClock {
    /// Creates a clock that shows 2026-01-01 00:00:00 UTC.
    pub fn new() -> Self {
        let wall = SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600);
        let state = State {
            now: Instant::now(),
            wall,
            sleepers: BTreeMap::new(),
            next_id: 0,
            activity: 0,
            outside_uses: 0,
        };
        let advances = TaskTracker::new();
        advances.close(); // so that its `wait` returns whenever it is empty
        Self(Arc::new(Shared {
            state: Mutex::new(state),
            slept: Notify::new(),
            advances,
            tasks: Tasks::default(),
            calls: Calls::default(),
            waits_for_handlers: AtomicBool::new(false),
            next_jitter_seed: AtomicU32::new(0),
            overruns: Overruns::default(),
            hint: Once::new(),
        }))
    }

    /// Lets the time stand still until each call of a consumer's handler has ended, or sleeps on this clock.
    ///
    /// A handler can then use a database, `spawn_blocking` or the timers of tokio. By default, the clock moves on without such a
    /// call and prints a hint, because the call may be waiting for the test itself.
    ///
    /// After 10 s of real time for one call, [`advance`](Self::advance) panics with the handler and the message. So to test a
    /// timeout, let the handler sleep on [`Context::clock`](crate::Context::clock). The option applies to all clones.
    ///
    /// ```
    /// use windlass::{clock::ControlledClock, memory::MemoryBroker};
    ///
    /// let clock = ControlledClock::new().wait_for_handlers();
    /// let memory = MemoryBroker::with_clock(clock.clone());
    /// ```
    #[must_use]
    pub fn wait_for_handlers(self) -> Self {
        self.0.waits_for_handlers.store(true, SeqCst);
        self
    }

    /// Moves the time forward by `duration`.
    ///
    /// The clock stops at each deadline on the way and lets the woken tasks run. So a task that sleeps for 1 s three
    /// times in a row is done after `advance(3 s)`. The manual says how long it waits for
    /// [your own tasks](crate::guide::reference::testing#your-own-tasks).
    ///
    /// # Panics
    ///
    /// If a call exceeds the limit of [`wait_for_handlers`](Self::wait_for_handlers).
    pub async fn advance(&self, duration: Duration) {
        let _advancing = self.0.advances.token();
        let outside_uses = self.lock().outside_uses;
        self.until_idle().await;
        let end = after(self.lock().now, duration);
        loop {
            if let Some(call) = self.0.calls.oldest_awake() {
                self.hint(format_args!(
                    "the clock is advancing while {call} is waiting for something other than the clock; if \
                     that is real work, such as I/O or a tokio timer, use \
                     `ControlledClock::new().wait_for_handlers()`"
                ));
            }
            if !self.step(end) {
                return;
            }
            until_idle(self, Some(Advance { end, outside_uses })).await;
        }
    }

    /// Returns the number of sleeps in progress.
    pub fn sleepers(&self) -> usize {
        self.lock().sleepers.len()
    }

    /// Waits until at least `count` sleeps are in progress. Cancel safe.
    ///
    /// # Errors
    ///
    /// `Timeout` after 10 s of real time.
    pub async fn until_sleepers(&self, count: usize) -> Result<()> {
        let explain = || format!("{} sleeps are in progress, expected {count}", self.sleepers());
        until(&self.0.slept, || self.sleepers() >= count, explain).await
    }

    /// Lets all tasks run until they wait. Cancel safe.
    ///
    /// This is exact for the tasks of windlass, and so for handlers. Tasks that you spawn get 16 further turns on a
    /// current-thread runtime. On other runtimes, the clock waits until all workers are idle.
    ///
    /// If a task blocks its thread or yields for ever, the clock stops waiting after about 2 s of real time, and prints a hint.
    /// Work that never ends gets 10 s, or 5 minutes with `wait_for_handlers`.
    ///
    /// # Panics
    ///
    /// If a call exceeds the limit of [`wait_for_handlers`](Self::wait_for_handlers).
    pub async fn until_idle(&self) {
        until_idle(self, None).await;
    }

    /// Waits until other tasks have had some turns, and none of them advances this clock. A timeout cannot end then.
    pub(crate) async fn until_not_advancing(&self) {
        loop {
            for _ in 0..QUIET_ROUNDS {
                yield_now().await;
            }
            if self.0.advances.is_empty() {
                return;
            }
            self.0.advances.wait().await;
        }
    }

    /// Runs beside a shutdown, and explains it if it hangs because no task advances this clock. Never returns.
    ///
    /// `awaited` names what the shutdown waits for.
    pub(crate) async fn watch_shutdown(&self, awaited: impl Fn() -> String) {
        self.until_standstill(TEST_LIMIT / 10).await;
        let text = format!(
            "a shutdown is waiting for {}, but its timeouts cannot expire while the controlled clock stands \
             still; advance the clock at the same time, as in \
             `tokio::join!(consumer.stop(), clock.advance(time))`",
            awaited()
        );
        // The captured output of a test that hangs is never shown. Without stderr, there is nobody to tell.
        let _ = writeln!(stderr(), "windlass: {text}");
        self.until_standstill(TEST_LIMIT).await;
        assert!(!self.0.waits_for_handlers.load(SeqCst), "{text}");
        future::pending().await
    }

    /// Waits until neither the time nor a call has moved for `duration` of real time.
    async fn until_standstill(&self, duration: Duration) {
        loop {
            let before = (self.now(), self.progress());
            real_time::sleep(duration).await;
            if (self.now(), self.progress()) == before {
                return;
            }
        }
    }

    pub(super) fn tasks(&self) -> &Tasks {
        &self.0.tasks
    }

    pub(crate) fn calls(&self) -> &Calls {
        &self.0.calls
    }

    /// Returns a number that grows when a sleep or a call begins or ends.
    fn progress(&self) -> u64 {
        self.lock().activity + self.0.calls.changes()
    }

    /// Prints the first hint about this clock.
    fn hint(&self, text: impl fmt::Display) {
        self.0.hint.call_once(|| Self::print_hint(text));
    }

    /// Prints a hint to the captured output, which a test shows if it fails. Most tests have no log.
    #[allow(clippy::print_stderr)]
    fn print_hint(text: impl fmt::Display) {
        eprintln!("windlass: {text}");
    }

    fn begin_sleep(&self, deadline: Instant, is_timeout: bool) -> Sleep {
        let mut sleeper = Sleeper { clock: self.clone(), deadline, is_timeout, id: None, waker: None };
        Box::pin(future::poll_fn(move |context| sleeper.poll(context.waker())))
    }

    /// Moves to the next deadline, and ends its sleeps. If there is none up to `end`, moves to `end` and returns false.
    pub(crate) fn step(&self, end: Instant) -> bool {
        let mut woken = Vec::new();
        let more = {
            let mut state = self.lock();
            let next = state.next_deadline().filter(|next| *next <= end);
            let target = next.unwrap_or(end).max(state.now);
            let moved = target - state.now;
            state.wall = state.wall.checked_add(moved).unwrap_or(state.wall);
            state.now = target;
            while let Some(entry) = state.sleepers.first_entry().filter(|entry| entry.key().0 <= target) {
                woken.push(entry.remove());
            }
            state.activity += woken.len() as u64;
            next.is_some()
        };
        // A waker can run any code, so the lock is released before.
        woken.into_iter().for_each(|(waker, _asleep)| waker.wake());
        more
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// Locks the state for a user of the time. An advance must know whether that is the program's own code.
    fn lock_for_use(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        if !self.0.tasks.are_polling() {
            state.outside_uses += 1;
        }
        state
    }
}

impl Default for ControlledClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for ControlledClock {
    fn now(&self) -> Instant {
        self.lock_for_use().now
    }

    fn wall(&self) -> SystemTime {
        self.lock_for_use().wall
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        self.begin_sleep(deadline, false)
    }

    fn timeout(&self, duration: Duration) -> Sleep {
        self.begin_sleep(after(self.now(), duration), true)
    }

    fn next_jitter_seed(&self) -> Option<u32> {
        Some(self.0.next_jitter_seed.fetch_add(1, SeqCst) % JITTER_SEEDS)
    }

    fn controlled(&self) -> Option<&Self> {
        Some(self)
    }
}

/// A sleep in progress, from its first poll until it ends or is dropped.
struct Sleeper {
    clock: ControlledClock,
    deadline: Instant,
    /// True if the caller waits for other work meanwhile, and so is not asleep.
    is_timeout: bool,
    id: Option<u64>,
    /// A copy of the waker that the clock has, unless the sleep belongs to a call.
    waker: Option<Waker>,
}

impl Sleeper {
    fn poll(&mut self, waker: &Waker) -> Poll<()> {
        let asleep = if self.is_timeout { None } else { Asleep::begin() };
        let is_known = asleep.is_none() && self.waker.as_ref().is_some_and(|known| known.will_wake(waker));
        if is_known && self.clock.now() < self.deadline {
            return Poll::Pending;
        }
        // A waker can own another sleep of this clock, so it is cloned and dropped without the lock.
        self.waker = asleep.is_none().then(|| waker.clone());
        let waker = waker.clone();
        let mut state = self.clock.lock_for_use();
        if state.now >= self.deadline {
            // The step to the deadline has removed the entry.
            self.id = None;
            drop(state);
            return Poll::Ready(());
        }
        let id = *self.id.get_or_insert_with(|| {
            state.next_id += 1;
            state.activity += 1;
            state.next_id
        });
        let before = state.sleepers.insert((self.deadline, id), (waker, asleep));
        drop(state);
        if before.is_none() {
            self.clock.0.slept.notify_waiters();
        }
        Poll::Pending
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut state = self.clock.lock();
        let entry = state.sleepers.remove(&(self.deadline, id));
        state.activity += u64::from(entry.is_some());
        drop(state);
        drop(entry);
    }
}

/// The limit of a wait. Both parts must be exceeded, because real time also passes while a busy machine does not run the
/// test at all.
struct Limit {
    rounds: u32,
    time: Duration,
}

/// The rounds and the real time since some point of a wait.
struct Period {
    rounds: u32,
    began: Instant,
}

impl Period {
    fn new() -> Self {
        Self { rounds: 0, began: Instant::now() }
    }

    fn exceeds(&self, limit: &Limit) -> bool {
        self.rounds >= limit.rounds && self.began.elapsed() >= limit.time
    }
}

/// Remembers the waits that have reached a limit.
#[derive(Debug, Default)]
struct Overruns {
    /// True from such a wait until the tasks become idle again.
    never_idles: AtomicBool,
    /// Stays true once the program's own tasks have kept a worker busy.
    ignores_workers: AtomicBool,
}

/// A call of `advance`.
#[derive(Clone, Copy)]
struct Advance {
    end: Instant,
    /// The number of uses of the clock from outside of windlass's tasks, before this call.
    outside_uses: u64,
}

impl Advance {
    /// Returns true if a further stop follows, and only the tasks of windlass seem to run.
    fn may_skip_rounds(self, clock: &ControlledClock) -> bool {
        let state = clock.lock();
        let has_next_stop = state.next_deadline().is_some_and(|next| next <= self.end);
        let is_used_outside = state.outside_uses != self.outside_uses;
        drop(state);
        // "Own" means those of windlass here: the program has spawned no task.
        let has_only_own_tasks = |runtime: Handle| {
            runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
                && runtime.metrics().num_alive_tasks() == clock.tasks().alive()
        };
        has_next_stop
            && !is_used_outside
            && clock.calls().oldest_awake().is_none()
            && Handle::try_current().is_ok_and(has_only_own_tasks)
    }
}

/// Yields until no task has run for [`QUIET_ROUNDS`]. `advance` is `None` unless this is one of its stops.
///
/// A round is quiet if no sleep or call has begun or ended, no task of windlass is busy, the runtime's workers are parked,
/// and, with `wait_for_handlers`, every call is asleep. Any other round starts the count again. If a `Limit` is exceeded
/// first, this gives up, and records that in `Overruns`.
async fn until_idle(clock: &ControlledClock, advance: Option<Advance>) {
    let shared = &*clock.0;
    let overruns = &shared.overruns;
    let threads =
        Handle::try_current().ok().filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    let threads = threads.as_ref().map(Handle::metrics);
    let workers = threads.as_ref().filter(|_| !overruns.ignores_workers.load(SeqCst));
    // A handler can advance the clock, too. Its own task is then always busy.
    let own_call = Asleep::begin();
    let never_idles = own_call.is_some() || overruns.never_idles.load(SeqCst);
    let waits_for_handlers = shared.waits_for_handlers.load(SeqCst);

    // `whole` measures this wait, and `unchanged` the part of it since the last progress.
    let mut whole = Period::new();
    let mut unchanged = Period::new();
    let mut progress = clock.progress();
    let mut quiet_rounds = 0;
    let mut awaited = None;
    while quiet_rounds < QUIET_ROUNDS {
        yield_now().await;
        whole.rounds += 1;
        unchanged.rounds += 1;
        let call = waits_for_handlers.then(|| shared.calls.oldest_awake()).flatten();
        let is_busy = shared.tasks.are_busy();
        if replace(&mut progress, clock.progress()) != progress {
            unchanged = Period::new();
        } else if call.is_none() && !is_busy && workers.is_none_or(are_parked) {
            quiet_rounds += 1;
            if quiet_rounds == FEW_QUIET_ROUNDS
                && advance.is_some_and(|advance| advance.may_skip_rounds(clock))
            {
                break;
            }
            continue;
        }
        quiet_rounds = 0;

        let is_stuck = match &call {
            Some(call) => {
                limit_call(call, &mut awaited);
                false
            }
            None if never_idles => whole.exceeds(&BRIEF),
            None => unchanged.exceeds(&NO_PROGRESS),
        };
        if is_stuck || whole.exceeds(if waits_for_handlers { &ENDLESS_WITH_WAITS } else { &ENDLESS }) {
            if !never_idles {
                overruns.never_idles.store(true, SeqCst);
                // If no task of windlass is busy, the workers are taken to be busy with those of the program.
                overruns.ignores_workers.fetch_or(!is_busy, SeqCst);
                clock.hint(
                    "the clock is advancing although a task is still running; the task may be \
                     blocking its thread, or looping without ever waiting",
                );
            }
            return;
        }
        // A yield to tokio does not help work on another thread or in I/O, so give up the CPU, too.
        let runs_elsewhere = threads.is_some() || call.is_some() && !is_busy;
        if runs_elsewhere && unchanged.rounds > EAGER_ROUNDS {
            real_time::sleep(PAUSE).await;
        } else if runs_elsewhere {
            thread::yield_now();
        }
    }
    overruns.never_idles.store(false, SeqCst);
}

/// Panics if the clock has waited too long for this call. `awaited` has the last call, and the start of the wait for it.
fn limit_call(call: &Call, awaited: &mut Option<(u64, Instant)>) {
    awaited.take_if(|(number, _)| *number != call.number);
    let (_, since) = awaited.get_or_insert_with(|| (call.number, Instant::now()));
    assert!(
        since.elapsed() < TEST_LIMIT,
        "the clock has waited {TEST_LIMIT:?} of real time for {call}; if this call is meant to keep running \
         while the clock advances, make it sleep on `Context::clock`, or remove `wait_for_handlers`"
    );
}

/// Returns true if the runtime has nothing to run, except for the caller.
fn are_parked(runtime: &RuntimeMetrics) -> bool {
    let before = park_counts(runtime);
    let has_queue = runtime.global_queue_depth() > 0;
    let active = before.iter().filter(|count| count.is_multiple_of(2)).count();
    // A worker that has taken a task from the queue meanwhile has another count.
    !has_queue && active <= usize::from(task::try_id().is_some()) && park_counts(runtime) == before
}

/// Returns a count for each worker, which is odd while it is parked.
fn park_counts(runtime: &RuntimeMetrics) -> Vec<u64> {
    (0..runtime.num_workers()).map(|worker| runtime.worker_park_unpark_count(worker)).collect()
}
