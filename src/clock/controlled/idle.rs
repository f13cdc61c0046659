//! Waits until nothing more happens at the current time of a controlled clock.
//!
//! The tasks of windlass report whether they can run. For the program's own tasks, a runtime with several threads shows
//! whether its workers are parked. A current-thread runtime shows nothing, so they get some turns there. These turns
//! cost more than a call of a handler, so an advance leaves most of them out while nothing shows that the program needs them.

use std::mem::replace;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::{Handle, RuntimeFlavor, RuntimeMetrics};
use tokio::task::{self, yield_now};

use super::ControlledClock;
use crate::clock::calls::{Asleep, Call};
use crate::clock::{TEST_LIMIT, real_time};

/// The number of turns for the program's own tasks, after all known work is done.
pub(super) const QUIET_ROUNDS: u32 = 16;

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

/// The limit while tasks are known not to rest. Otherwise, each deadline on the way would cost seconds.
const BRIEF: Limit = Limit { rounds: 100, time: Duration::from_millis(1) };

/// Has two parts, because real time also passes while a busy machine does not run the test at all.
struct Limit {
    rounds: u32,
    time: Duration,
}

/// A part of a wait.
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
pub(super) struct Overruns {
    /// True until the tasks come to rest again.
    is_restless: AtomicBool,
    /// True for good once the program's own tasks have kept a worker busy.
    ignores_workers: AtomicBool,
}

/// A call of `advance`.
#[derive(Clone, Copy)]
pub(super) struct Advance {
    pub(super) end: Instant,
    /// The number of uses of the clock from outside of windlass's tasks, before this call.
    pub(super) outside_uses: u64,
}

impl Advance {
    /// Returns true if a further stop follows, and only the tasks of windlass seem to run.
    fn may_hurry(self, clock: &ControlledClock) -> bool {
        let state = clock.lock();
        let has_next_stop = state.next_deadline().is_some_and(|next| next <= self.end);
        let is_used_outside = state.outside_uses != self.outside_uses;
        drop(state);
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

/// Waits at a stop of an `advance`, or else for the test itself.
pub(super) async fn until_idle(clock: &ControlledClock, advance: Option<Advance>) {
    let shared = &*clock.0;
    let overruns = &shared.overruns;
    let threads =
        Handle::try_current().ok().filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    let threads = threads.as_ref().map(Handle::metrics);
    let workers = threads.as_ref().filter(|_| !overruns.ignores_workers.load(SeqCst));
    // A handler can advance the clock, too. Its own task is then always busy.
    let own_call = Asleep::begin();
    let is_restless = own_call.is_some() || overruns.is_restless.load(SeqCst);
    let waits_for_handlers = shared.waits_for_handlers.load(SeqCst);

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
            if quiet_rounds == FEW_QUIET_ROUNDS && advance.is_some_and(|advance| advance.may_hurry(clock)) {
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
            None if is_restless => whole.exceeds(&BRIEF),
            None => unchanged.exceeds(&NO_PROGRESS),
        };
        if is_stuck || whole.exceeds(if waits_for_handlers { &ENDLESS_WITH_WAITS } else { &ENDLESS }) {
            if !is_restless {
                overruns.is_restless.store(true, SeqCst);
                overruns.ignores_workers.fetch_or(!is_busy, SeqCst);
                clock.hint(
                    "the clock is advancing although a task is still running; the task may be \
                     blocking its thread, or looping without ever waiting",
                );
            }
            return;
        }
        let runs_elsewhere = threads.is_some() || call.is_some() && !is_busy;
        if runs_elsewhere && unchanged.rounds > EAGER_ROUNDS {
            real_time::sleep(PAUSE).await;
        } else if runs_elsewhere {
            thread::yield_now();
        }
    }
    overruns.is_restless.store(false, SeqCst);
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
