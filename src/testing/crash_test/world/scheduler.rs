//! Drives one run. Whenever all tasks wait, it opens a gate, moves the clock, or waits for real I/O.
//!
//! There are two clocks. That of the broker is controlled, and jumps over delays. The real one bounds the waits for I/O
//! and the whole run.
//!
//! A *gate* stops a future of the service until it is opened (`gates.rs`). A *hold* keeps the gates of a call closed until
//! another delivery has caught up. A *waiting* call is neither at a gate nor asleep on the broker's clock, so it is taken
//! to wait for I/O or a lock.

use std::any::Any;
use std::fmt::Write as _;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::task::AtomicWaker;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Runtime};
use tokio::task::yield_now;

use super::calls::Gated;
use super::{Caller, InstanceId, State, World, gates};
use crate::clock::{Clock, SystemClock, after, within};
use crate::testing::crash_test::random::Random;
use crate::testing::crash_test::{Condition, Service, Starting};

/// The time without traffic, on the clock of the broker, after which a run with empty queues ends.
const QUIET: Duration = Duration::from_secs(5);

/// The real time for which one instance waits for I/O before the other one does.
const IO_SLICE: Duration = Duration::from_millis(1);

/// The real time without any step after which the clock jumps, so that the timeouts of a hanging call end.
const HANG: Duration = Duration::from_secs(1);

/// The largest jump of the clock.
const LONGEST_JUMP: Duration = Duration::from_secs(86_400);

/// The number of jumps of the clock after which held calls continue. The second instance may be waiting for them.
const MAX_JUMPS_IN_HOLD: u32 = 50;

/// The real time after which the other instance gets its turn, although tasks still run.
const LONGEST_TURN: Duration = Duration::from_millis(200);

/// The thing to do when all tasks wait.
enum Step {
    /// Opens the gate with this index.
    Open(usize),
    /// Moves the clock of the broker ahead.
    Jump,
    WaitForIo,
    /// Waits for I/O while nothing else can happen, and lets the clock follow the real time.
    Stall,
    /// Lets the held calls continue, because the second instance makes no progress without them.
    EndHolds,
    /// All queues are empty, and no call runs.
    Finish,
}

struct Scheduler {
    world: Arc<World>,
    service: Service,
    /// The first instance, and the second one once it has a message.
    instances: Vec<Instance>,
    threads: Arc<Threads>,
    /// `None` if the gates open in turn.
    random: Option<Random>,
    jumps_in_hold: u32,
    /// The number of steps of the service, and the real time at which it was reached.
    last_step: (u64, Instant),
}

/// Runs the service on this thread until its work is done, and then ends it. Returns the reason if that fails.
pub(super) fn run(world: Arc<World>, service: Service) -> Result<(), String> {
    world.enter();
    let (now, seed) = (SystemClock.now(), world.plan.seed);
    let deadline = after(now, world.options.timeout);
    let random = (seed != 0).then(|| Random::new(seed));
    let (instances, threads) = (Vec::new(), Arc::default());
    let mut scheduler =
        Scheduler { world, service, instances, threads, random, jumps_in_hold: 0, last_step: (0, now) };
    let result = scheduler.run_until(deadline);
    scheduler.world.lock().end_generation();
    result.and(scheduler.kill())
}

impl Scheduler {
    fn run_until(&mut self, deadline: Instant) -> Result<(), String> {
        loop {
            self.run_until_idle(deadline)?;
            if self.world.is_restart_due(self.world.clock.now()) {
                self.world.restart();
                continue;
            }
            let next = self.next_step();
            let restart = self.world.lock().restart.due;
            // The clock must not jump over a planned restart, and the run must not end before it.
            if let (Step::Jump | Step::Finish, Some(restart)) = (&next, restart) {
                self.world.clock.step(restart);
                continue;
            }
            match next {
                Step::Finish if self.is_finished()? => return Ok(()),
                _ if SystemClock.now() >= deadline => return Err(self.explain_timeout()),
                Step::Finish => {}
                Step::Open(index) => gates::open(&self.world, index),
                Step::Jump => self.jump(),
                Step::WaitForIo => self.wait_for_io(),
                Step::Stall => self.stall(),
                Step::EndHolds => self.world.lock().holds.clear(),
            }
        }
    }

    /// Runs the instances in turn until none of them takes a step. Starts those that are missing, as after a crash.
    fn run_until_idle(&mut self, deadline: Instant) -> Result<(), String> {
        loop {
            self.start_instances()?;
            let before = self.world.lock().steps;
            for instance in &mut self.instances {
                instance.run_until_idle();
                if let Some(Err(error)) = &instance.local.started
                    && !self.world.restart_after_error(instance.id)
                {
                    return Err(explain_start(instance.id, error));
                }
            }
            let (steps, now) = (self.world.lock().steps, SystemClock.now());
            if steps != self.last_step.0 {
                self.last_step = (steps, now);
            }
            if steps == before || now >= deadline {
                return Ok(());
            }
        }
    }

    fn start_instances(&mut self) -> Result<(), String> {
        let generation = self.world.lock().generation;
        if self.instances.first().is_some_and(|first| first.id.generation != generation) {
            self.kill()?;
        }
        let needs_second = self.world.lock().deliveries.values().any(|delivery| delivery.instance.is_second);
        while self.instances.len() < 1 + usize::from(needs_second) {
            let id = InstanceId { generation, is_second: !self.instances.is_empty() };
            let starting = (self.service.start)(self.world.memory.broker());
            self.instances.push(Instance::start(&self.world, id, &self.threads, starting)?);
        }
        Ok(())
    }

    /// Ends all instances, and returns their messages to the queues.
    fn kill(&mut self) -> Result<(), String> {
        self.instances.drain(..).for_each(Instance::kill);
        let limit = self.world.options.timeout;
        if !self.threads.wait_for_end(limit) {
            return Err(format!(
                "A function in `spawn_blocking` is still running {limit:?} after the service stopped. The \
                 test cannot stop a thread, so make the function return when its channel closes."
            ));
        }
        let consumed = self.world.lock().consumed.clone();
        consumed.iter().for_each(|queue| self.world.memory.queue(queue).cut_connections());
        Ok(())
    }

    /// Chooses the first step that applies: wait for pending replies, open a gate, resolve the holds, wait for I/O, move the
    /// clock, or finish.
    fn next_step(&mut self) -> Step {
        let (mut state, now) = (self.world.lock(), SystemClock.now());
        // Replies come first, so that the choice among the gates does not depend on their speed.
        if state.trace.has_io
            && !state.gates.is_empty()
            && state.waiting_calls().any(|call| !call.is_overdue(now))
        {
            return Step::WaitForIo;
        }
        let free = state.free_gates();
        if let Some(index) = self.random.as_mut().map_or(free.first(), |random| random.choose(&free)) {
            return Step::Open(*index);
        }
        let is_sleeping = state.calls.values().any(|call| !call.sleeps.is_empty());
        let is_waiting = state.waiting_calls().next().is_some();
        if !state.holds.is_empty() {
            // The second instance can need time, as for a batch. If it only waits, it needs a lock of the held call.
            self.jumps_in_hold += 1;
            if self.jumps_in_hold <= MAX_JUMPS_IN_HOLD && (is_sleeping || !is_waiting) {
                return Step::Jump;
            }
            self.jumps_in_hold = 0;
            return Step::EndHolds;
        }
        self.jumps_in_hold = 0;
        if is_waiting && !is_sleeping {
            state.trace.has_io = true;
            Step::Stall
        } else if state.trace.has_io && state.waiting_calls().any(|call| !call.is_overdue(now)) {
            Step::WaitForIo
        } else if is_sleeping || self.unfinished(&state).next().is_some() {
            Step::Jump
        } else {
            Step::Finish
        }
    }

    /// Returns the queues that still have messages for the service, with their numbers.
    fn unfinished<'a>(&self, state: &'a State) -> impl Iterator<Item = (&'a String, u64)> {
        let counts = state.consumed.iter().map(|queue| {
            let stats = self.world.memory.queue(queue).stats();
            (queue, stats.ready + stats.delayed.unwrap_or(0) + stats.in_flight.unwrap_or(0))
        });
        counts.filter(|(_, count)| *count > 0)
    }

    /// Moves the clock to its next deadline, or further if no message has moved for long.
    ///
    /// Consumers have periodic timers, so a delay of a day would take many thousands of steps. Such timers and delays may
    /// end late. The sleep of a call may not, because the call could then exceed its timeout.
    fn jump(&mut self) {
        let (clock, state) = (&self.world.clock, self.world.lock());
        let now = clock.now();
        let stride = (now.saturating_duration_since(state.last_traffic) / 2).min(LONGEST_JUMP);
        let sleeps = state.calls.values().flat_map(|call| &call.sleeps);
        let duplicate = state.duplicate_due.filter(|due| now < *due);
        let end = sleeps.copied().chain(duplicate).fold(after(now, stride), Instant::min);
        drop(state);
        if clock.step(after(now, LONGEST_JUMP)) {
            while clock.step(end) {}
        } else {
            self.wait_for_io();
        }
    }

    fn wait_for_io(&mut self) {
        self.instances.iter_mut().for_each(|instance| instance.wait(IO_SLICE));
    }

    fn stall(&mut self) {
        let began = SystemClock.now();
        self.wait_for_io();
        let now = SystemClock.now();
        let hangs = now > after(self.last_step.1, HANG) && self.world.lock().steps == self.last_step.0;
        let passed = if hangs { LONGEST_JUMP } else { now.saturating_duration_since(began) };
        self.world.clock.step(after(self.world.clock.now(), passed));
    }

    /// Gives background tasks their time. Returns true when they have had it.
    fn is_finished(&mut self) -> Result<bool, String> {
        let (Some(until), Some(first)) = (&self.service.until, self.instances.first_mut()) else {
            let end = after(self.world.lock().last_traffic, QUIET);
            return Ok(!self.world.clock.step(end));
        };
        match first.local.verdict.take().transpose()? {
            Some(true) => return Ok(true),
            Some(false) => {
                self.jump();
                self.wait_for_io();
            }
            None if first.local.condition.is_some() => self.wait_for_io(),
            None => first.local.condition = Some(until()),
        }
        Ok(false)
    }

    fn explain_timeout(&self) -> String {
        let state = self.world.lock();
        let mut text = format!("The run timed out after {:?}.", self.world.options.timeout);
        // Writing to a string cannot fail.
        for call in state.waiting_calls() {
            let _ = write!(text, "\nIt is waiting for {}.", state.describe(call));
        }
        if let Some(gate) = state.describe_last_gate() {
            let _ = write!(
                text,
                "\nThe service was last seen {gate}. A task that polls must sleep on the broker's clock."
            );
        }
        let mut unfinished = self.unfinished(&state).peekable();
        if unfinished.peek().is_none() && state.calls.is_empty() && self.service.until.is_some() {
            text.push_str("\nThe condition of `until` is not true.");
        }
        for (queue, count) in unfinished {
            let _ = write!(text, "\nUnhandled messages in {queue:?}: {count}.");
            if state.calls.is_empty() {
                text.push_str(
                    " Check that the start function starts a consumer for this queue and returns \
                     its handle, and that the consumer does not retry forever.",
                );
            }
        }
        if self.service.until.is_none() {
            text.push_str(
                "\nIf the service never rests, as with a schedule, end each run with `CrashTest::until`.",
            );
        }
        text + "\nIf the service only needs more time, raise `CrashTest::timeout`."
    }
}

fn explain_start(instance: InstanceId, error: &str) -> String {
    if instance.is_second {
        format!(
            "The start function has failed for a second instance: {error}\nIf only one instance of the \
             service ever runs at a time, add `CrashTest::single_instance`."
        )
    } else {
        format!("The start function has failed: {error}")
    }
}

/// One process of the service. It has its own runtime, because only the end of a runtime stops every task that a handler
/// spawns.
///
/// Its tasks run only during [`run_until_idle`](Self::run_until_idle) and [`wait`](Self::wait).
struct Instance {
    id: InstanceId,
    runtime: Runtime,
    idle: Arc<Idle>,
    local: Local,
}

impl Instance {
    fn start(
        world: &Arc<World>,
        id: InstanceId,
        threads: &Arc<Threads>,
        starting: Starting,
    ) -> Result<Self, String> {
        let idle = Arc::<Idle>::default();
        // The waker in `idle` refers to the runtime, so a strong reference would keep its files open forever.
        let (parked, spawning, ending) = (Arc::downgrade(&idle), Arc::clone(threads), Arc::clone(threads));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .on_thread_park(move || {
                if let Some(idle) = parked.upgrade() {
                    idle.is_idle.store(true, Ordering::SeqCst);
                    idle.waker.wake();
                }
            })
            // Unlike `on_thread_start`, this runs before the thread exists, so no crash can miss it.
            .thread_name_fn(move || {
                format!("windlass-crash-test-{}", spawning.spawned.fetch_add(1, Ordering::SeqCst))
            })
            .on_thread_stop(move || {
                *ending.ended.lock() += 1;
                ending.changed.notify_all();
            })
            .build()
            .map_err(|error| format!("The runtime for the service could not be created: {error}"))?;
        world.begin_call(&mut world.lock(), id, Caller::Start, &[]);
        let starting = Some(Gated::new(world, None, starting));
        let local =
            Local { world: Arc::clone(world), starting, started: None, condition: None, verdict: None };
        Ok(Self { id, runtime, idle, local })
    }

    /// Runs the tasks until they all wait.
    fn run_until_idle(&mut self) {
        let idle = Arc::clone(&self.idle);
        self.run(LONGEST_TURN, async move {
            // The runtime polls its sockets and timers after a yield.
            yield_now().await;
            idle.is_idle.store(false, Ordering::SeqCst);
            poll_fn(|context| {
                idle.waker.register(context.waker());
                if idle.is_idle.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        });
    }

    /// Runs the tasks until a call has moved, for at most `limit` of real time.
    fn wait(&mut self, limit: Duration) {
        let world = Arc::clone(&self.local.world);
        self.run(limit, world.moved.notified());
    }

    fn run(&mut self, limit: Duration, stop: impl Future<Output = ()>) {
        let (id, local, mut stop) = (self.id, &mut self.local, pin!(stop));
        local.world.lock().current.instance = id;
        let running = poll_fn(|context| {
            local.poll(id, context);
            stop.as_mut().poll(context)
        });
        self.runtime.block_on(within(&SystemClock, limit, running));
    }

    /// Drops all tasks. The generation has ended before, so their destructors reach neither the broker nor a point.
    fn kill(self) {
        let Self { id, runtime, local, .. } = self;
        local.world.lock().current.instance = id;
        {
            let _entered = runtime.enter();
            drop(local);
        }
        // A thread of this instance can wait for a lock of the other one, so `Threads` waits when both are gone.
        runtime.shutdown_background();
    }
}

/// The futures that are no tasks, so that they need not be `Send`.
struct Local {
    world: Arc<World>,
    starting: Option<Gated<Starting>>,
    /// The result of the start function, which keeps the service alive.
    started: Option<Result<Box<dyn Any>, String>>,
    /// The check of `CrashTest::until` that runs, and the result of the last one.
    condition: Option<Condition>,
    verdict: Option<Result<bool, String>>,
}

impl Local {
    fn poll(&mut self, id: InstanceId, context: &mut Context<'_>) {
        if let Some(Poll::Ready(started)) =
            self.starting.as_mut().map(|starting| starting.poll_unpin(context))
        {
            (self.starting, self.started) = (None, Some(started));
            self.world.complete_start(&mut self.world.lock(), id);
        }
        if let Some(condition) = &mut self.condition
            && let Poll::Ready(verdict) =
                self.world.running(|current| current.is_condition = true, || condition.poll_unpin(context))
        {
            (self.condition, self.verdict) = (None, Some(verdict));
            self.world.moved.notify_waiters();
        }
    }
}

/// Set when the runtime has no task to run.
#[derive(Default)]
struct Idle {
    is_idle: AtomicBool,
    waker: AtomicWaker,
}

/// Counts the threads of `spawn_blocking` of all instances. A crash cannot stop them, so it waits for them.
#[derive(Default)]
struct Threads {
    spawned: AtomicUsize,
    ended: Mutex<usize>,
    changed: Condvar,
}

impl Threads {
    /// Returns false if a thread still runs after `limit`.
    fn wait_for_end(&self, limit: Duration) -> bool {
        let is_running = |ended: &mut usize| *ended < self.spawned.load(Ordering::SeqCst);
        !self.changed.wait_while_for(&mut self.ended.lock(), is_running, limit).timed_out()
    }
}
