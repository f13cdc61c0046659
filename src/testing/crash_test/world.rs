//! The state of one run: its broker, its calls, and the faults that are still to come.
//!
//! A run has its own thread, on which all instances of the service run. The run is the probe of that thread,
//! which is how code finds it.


mod connection;
mod calls;
pub(super) mod gates;
pub(super) mod scheduler;


use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Instant, Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::connection::{Delivery, Interception};
use self::calls::{Call, Calls};
use self::gates::Gate;
use super::Options;
use super::plan::{Fault, Plan, Site};
use super::trace::Trace;
use crate::clock::{Clock, ControlledClock, after, Sleep};
use crate::consumer::probe::{self, ProbedConsumer};
use crate::drivers::memory::MemoryBroker;





pub(super) struct World {
    pub(super) options: Arc<Options>,
    pub(super) plan: Plan,
    /// The trace of the run without faults. It is empty during that run.
    pub(super) baseline: Arc<Trace>,
    pub(super) clock: ControlledClock,
    pub(super) memory: MemoryBroker,
    /// Notified when a delivery is handed to an instance.
    pub(super) handed: Notify,
    /// Notified when a call reaches a gate or ends.
    pub(super) moved: Notify,
    /// True while a gate wakes its future. It is no part of the state, because a waker may be called under that lock.
    pub(super) is_opening: AtomicBool,
    /// Taken after the lock of an engine, and before that of the memory broker.
    state: Mutex<State>,
}

/// One start of the service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct InstanceId {
    /// The number of crashes before the start.
    pub(super) generation: u32,
    /// True for the instance that gets only the messages which a fault hands to it.
    pub(super) is_second: bool,
}

/// The code that the thread is running.
#[derive(Clone, Copy, Default)]
pub(super) struct Current {
    pub(super) instance: InstanceId,
    /// The call of a consumer.
    pub(super) call: Option<u64>,
    /// True for the condition of `until`, which is no part of the service.
    pub(super) is_condition: bool,
}

/// Keeps a call at its gates until another delivery has caught up.
pub(super) struct Hold {
    pub(super) call: u64,
    /// The token of the other delivery.
    pub(super) token: u64,
    /// True if the hold lasts until that delivery is settled, and not only until its call begins.
    pub(super) lasts: bool,
}

/// `calls`, `gates`, `holds`, `deliveries` and `restart` belong to the current generation, because a crash clears them.
pub(super) struct State {
    pub(super) current: Current,
    pub(super) generation: u32,
    /// The faults that have not happened yet.
    pub(super) faults: Vec<Fault>,
    pub(super) trace: Trace,
    pub(super) calls: BTreeMap<u64, Call>,
    /// The closed gates, oldest first.
    pub(super) gates: Vec<Gate>,
    pub(super) holds: Vec<Hold>,
    /// The unsettled deliveries, by token.
    pub(super) deliveries: BTreeMap<u64, Delivery>,
    /// The queues that must become empty: those with messages of the test, and those with a source.
    pub(super) consumed: BTreeSet<String>,
    pub(super) restart: Restart,
    /// The gates whose publish must fail.
    pub(super) failed_gates: BTreeSet<u64>,
    /// The time at which the withheld messages arrive.
    pub(super) withheld_until: Instant,
    /// The time at which a delayed duplicate arrives.
    pub(super) duplicate_due: Option<Instant>,
    /// The number of points outside of calls.
    pub(super) task_points: usize,
    /// The time at which a message was last published, fetched or settled.
    pub(super) last_traffic: Instant,
    /// The labels of the points outside of calls since then, once the clock has moved.
    pub(super) polled: BTreeSet<String>,
    /// Grows with each step of the service that the test sees.
    pub(super) steps: u64,
    last_id: u64,
}

impl World {
    /// Creates the queues with their messages.
    pub(super) fn new(options: Arc<Options>, plan: Plan, baseline: Arc<Trace>) -> Self {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::intercepted(RunClock(clock.clone()), Interception);
        let (mut trace, mut consumed) = (Trace::default(), BTreeSet::new());
        (trace.has_io, trace.serial) = (baseline.has_io, options.serial.clone());
        options.queues.iter().for_each(|queue| _ = memory.queue(queue));
        options.keyed.iter().for_each(|(queue, limit)| memory.queue(queue).make_keyed(*limit));
        for (queue, message) in &options.messages {
            memory.queue(queue).publish(message.clone());
            trace.give(queue, message);
            consumed.insert(queue.clone());
        }
        let state = State {
            current: Current::default(),
            generation: 0,
            faults: plan.faults.clone(),
            trace,
            calls: BTreeMap::new(),
            gates: Vec::new(),
            holds: Vec::new(),
            deliveries: BTreeMap::new(),
            consumed,
            restart: Restart::default(),
            failed_gates: BTreeSet::new(),
            withheld_until: clock.now(),
            duplicate_due: None,
            task_points: 0,
            last_traffic: clock.now(),
            polled: BTreeSet::new(),
            steps: 0,
            last_id: 0,
        };
        let (handed, moved, is_opening) = (Notify::new(), Notify::new(), AtomicBool::new(false));
        Self { options, plan, baseline, clock, memory, handed, moved, is_opening, state: Mutex::new(state) }
    }

    /// Makes this the run of the current thread, until the thread ends.
    pub(super) fn enter(self: &Arc<Self>) {
        probe::install(Arc::new(Calls(Arc::clone(self))));
    }

    /// Returns the run of the current thread.
    pub(super) fn current() -> Option<Arc<Self>> {
        let probe: Arc<dyn Any> = probe::current()?;
        probe.downcast_ref().map(|Calls(world)| Arc::clone(world))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Runs `work` as other code than the current one.
    pub(super) fn running<R>(&self, change: impl FnOnce(&mut Current), work: impl FnOnce() -> R) -> R {
        /// A handler can panic.
        struct Restore<'a>(&'a World, Current);

        impl Drop for Restore<'_> {
            fn drop(&mut self) {
                self.0.lock().current = self.1;
            }
        }

        let _restore = {
            let mut state = self.lock();
            let before = state.current;
            change(&mut state.current);
            Restore(self, before)
        };
        work()
    }

    /// Moves the clock by the longest delay. No task runs meanwhile, so none uses up its retries.
    pub(super) fn stand_still(&self) {
        let end = after(self.clock.now(), self.options.longest_delay);
        while self.clock.step(end) {}
        self.note_traffic(&mut self.lock());
    }

    pub(super) fn note_traffic(&self, state: &mut State) {
        state.last_traffic = self.clock.now();
        state.polled.clear();
        state.steps += 1;
    }
}

impl State {
    pub(super) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns true if the instance has crashed. Its tasks can still run for a moment, but get past no gate and no call of the broker.
    pub(super) fn has_crashed(&self, instance: InstanceId) -> bool {
        instance.generation != self.generation
    }

    /// Returns true if the plan has this fault, which must then happen.
    pub(super) fn take_fault(&mut self, fault: Fault) -> bool {
        let place = self.faults.iter().position(|planned| *planned == fault);
        place.map(|place| self.faults.remove(place)).is_some()
    }

    /// Crashes all instances. `moment` completes the sentence "the service crashes".
    pub(super) fn crash(&mut self, moment: &str) {
        self.trace.faults.push(format!("The service crashes {moment}, and starts again."));
        self.trace.crashes += 1;
        self.end_generation();
    }

    pub(super) fn end_generation(&mut self) {
        self.generation += 1;
        self.calls.clear();
        self.gates.clear();
        self.holds.clear();
        self.deliveries.clear();
        self.restart = Restart::default();
    }
}

// JOINED: Ends the service without a crash: by a shutdown, or after an error of the broker. Production then starts it again.

/// The time for which the service runs on after a publish has failed outside of a consumer.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// The reasons for which the current generation may end.
#[derive(Default)]
pub(super) struct Restart {
    /// The consumers of the first instance.
    consumers: Vec<ProbedConsumer>,
    is_shutting_down: bool,
    /// True after a fault that can end the start function with an error, such as a stale ack.
    pub(super) expects_error: bool,
    pub(super) due: Option<Instant>,
}

impl Restart {
    pub(super) fn add(&mut self, instance: InstanceId, consumer: ProbedConsumer) {
        if !instance.is_second {
            self.consumers.push(consumer);
        }
    }

    /// Plans a restart, because an error may end a task of the service. That loses nothing, so it must not fail the run.
    pub(super) fn plan(&mut self, now: Instant) {
        self.expects_error = true;
        self.due = Some(after(now, RESTART_DELAY));
    }
}

impl World {
    /// Begins a shutdown if the plan has one for the wait that a call has just begun.
    ///
    /// Other faults happen when a wait has ended. Then a handler that selects on its token would not see the cancellation.
    pub(super) fn note_wait(&self, id: u64) {
        let mut state = self.lock();
        let gate = state.gates.iter().rposition(|gate| gate.call == Some(id));
        let call = state.calls.get(&id).filter(|call| !call.instance.is_second);
        let Some(site) = call.and_then(|call| call.current_site(gate.is_some())) else { return };
        if !state.take_fault(Fault::Shutdown(site)) {
            return;
        }
        let moment = match gate {
            Some(gate) => {
                state.gates[gate].opens_last = true;
                state.describe_gate(gate)
            }
            None => format!("during a wait in {}", state.describe(&state.calls[&id])),
        };
        state
            .trace
            .faults
            .push(format!("A shutdown cancels the handler {moment}, and the service starts again."));
        state.restart.is_shutting_down = true;
        state.restart.expects_error = true;
        let consumers = state.restart.consumers.clone();
        // The lock of a consumer comes before this one.
        drop(state);
        consumers.iter().for_each(ProbedConsumer::cancel);
    }

    pub(super) fn is_restart_due(&self, now: Instant) -> bool {
        let state = self.lock();
        let is_late = state.restart.due.is_some_and(|due| due <= now);
        let stopping = state.restart.is_shutting_down.then(|| state.restart.consumers.clone());
        drop(state);
        is_late || stopping.is_some_and(|consumers| consumers.iter().all(ProbedConsumer::has_stopped))
    }

    /// Restarts the service if a fault explains the error of its start function. Otherwise, returns false.
    pub(super) fn restart_after_error(&self, instance: InstanceId) -> bool {
        let state = self.lock();
        if state.has_crashed(instance) {
            return true;
        }
        // Of these faults, only a failed publish reaches the second instance.
        let is_expected =
            if instance.is_second { state.restart.due.is_some() } else { state.restart.expects_error };
        drop(state);
        if is_expected {
            self.restart();
        }
        is_expected
    }

    pub(super) fn restart(&self) {
        let mut state = self.lock();
        state.end_generation();
        // Background tasks get their whole time again.
        self.note_traffic(&mut state);
    }
}




// JOINED: Decides which messages meet: on two instances, or in one batch.
// JOINED:
// JOINED: A message that must wait for another one stays in its queue with a delay. So it arrives anyway if the other one never comes.

/// The first delay. It is shorter than that of a retry, because the other message may need this one.
const FIRST_DELAY: Duration = Duration::from_millis(500);

/// The number of delays, which double. Together, they outlast the longest wait for a batch.
const MAX_DELAYS: u32 = 12;

impl World {
    /// Returns a delay if the first instance must not get this message yet.
    pub(super) fn withhold(&self, state: &mut State, number: usize) -> Option<Duration> {
        let awaited = state.faults.iter().find_map(|fault| self.awaited_by(state, *fault, number))?;
        let is_about_to_start = !state.deliveries.is_empty()
            && state.trace.messages.get(awaited).is_none_or(|awaited| awaited.calls == 0);
        let seen = &mut state.trace.messages[number];
        if seen.calls > 0 || seen.withheld > MAX_DELAYS {
            return None;
        }
        if seen.withheld == MAX_DELAYS || seen.withheld > 0 && !is_about_to_start {
            seen.withheld = MAX_DELAYS + 1;
            let fault = format!("The broker delivers {} after the others.", state.trace.name(number));
            state.trace.faults.push(fault);
            return None;
        }
        let now = self.clock.now();
        if state.withheld_until <= now {
            state.withheld_until = after(now, FIRST_DELAY * 2_u32.pow(seen.withheld));
        }
        seen.withheld += 1;
        Some(state.withheld_until - now)
    }

    /// Returns the message for which a fault lets the message `number` wait.
    fn awaited_by(&self, state: &State, fault: Fault, number: usize) -> Option<usize> {
        let queue = &state.trace.messages[number].queue;
        match fault {
            Fault::Meanwhile(Site::Call { message, .. }, other)
            | Fault::Overtaken(Site::Call { message, .. }, other)
            | Fault::Together(message, other) => {
                (other == number && self.baseline.may_move(number, queue)).then_some(message)
            }
            Fault::Early(first) => {
                (first != number && state.trace.messages.get(first)?.queue == *queue).then_some(first)
            }
            _ => None,
        }
    }

    /// Hands a message to the second instance if the plan has the fault `with` that message. Returns the name of the message.
    ///
    /// `call` stands still until the other call begins or, if the hold `lasts`, until its message is settled.
    pub(super) fn meet(
        &self,
        state: &mut State,
        call: u64,
        with: impl Fn(usize) -> Fault,
        lasts: bool,
    ) -> Option<String> {
        let first = state.calls.get(&call).map(|call| call.instance).filter(|first| !first.is_second)?;
        let number = (0..state.trace.messages.len()).find(|other| state.faults.contains(&with(*other)))?;
        let seen = &state.trace.messages[number];
        let mut earlier = (0..number).filter(|earlier| self.baseline.follows(number, *earlier));
        let is_its_turn = earlier.all(|earlier| state.trace.messages[earlier].was_acked);
        if seen.calls > 0 || !is_its_turn || !self.baseline.may_move(number, &seen.queue) {
            return None;
        }
        let (message, token) = self.memory.queue(&seen.queue).deliver_now(&seen.id)?;
        state.take_fault(with(number));
        self.hand_over(state, token, Delivery::new(InstanceId { is_second: true, ..first }, number, message));
        state.holds.push(Hold { call, token, lasts });
        Some(state.trace.name(number))
    }
}




// JOINED: The clock of the broker in a run. It notes which calls sleep, so that the scheduler can skip that time.

#[derive(Debug)]
pub(super) struct RunClock(pub(super) ControlledClock);

impl Clock for RunClock {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wall(&self) -> SystemTime {
        self.0.wall()
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        let sleep = self.0.sleep_until(deadline);
        Box::pin(async move {
            let _sleeping = Sleeping::begin(deadline);
            sleep.await;
        })
    }

    /// The call waits for its work, and skipping the limit would end each real request with a timeout.
    fn time_limit(&self, duration: Duration) -> Sleep {
        self.0.sleep(duration)
    }

    fn next_jitter_seed(&self) -> Option<u32> {
        self.0.next_jitter_seed()
    }
}

/// Counts as a sleep of a call until it is dropped.
struct Sleeping {
    world: Arc<World>,
    call: u64,
    deadline: Instant,
}

impl Sleeping {
    fn begin(deadline: Instant) -> Option<Self> {
        let world = World::current()?;
        let mut state = world.lock();
        let call = state.current_call()?;
        state.calls.get_mut(&call)?.sleeps.push(deadline);
        drop(state);
        Some(Self { world, call, deadline })
    }
}

impl Drop for Sleeping {
    fn drop(&mut self) {
        if let Some(call) = self.world.lock().calls.get_mut(&self.call)
            && let Some(place) = call.sleeps.iter().position(|deadline| *deadline == self.deadline)
        {
            call.sleeps.swap_remove(place);
        }
    }
}



