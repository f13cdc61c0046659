//! The state of one run: its broker, its handler calls, and the faults that are still to come.
//!
//! A run has its own thread, on which all instances of the service run. It is installed as the probe of that thread,
//! which is how [`World::current`] finds it. The service stops at a gate after each wait, so that the test decides what
//! happens next. The children of this module share the state:
//!
//! - `scheduler` runs the instances, and chooses the next step.
//! - `gates` stops the service, and injects the faults that happen at a wait.
//! - `calls` follows the calls of consumers, and puts a gate behind each of their waits.
//! - `connection` wraps the memory driver, and injects the faults of the broker.
//!
//! A generation is one life of the service. It ends with a crash, a shutdown, or an error of the broker, and the
//! scheduler then starts the next.
//!
//! An *instance* is one process of the service, with its own runtime. A *call* is one handler call, and a `u64` named `call`
//! or `id` is its key in `State::calls`. A `number` is the index of a message in the trace, and a `token` identifies one
//! delivery of the memory broker. A *site* names a wait, so that a plan can put a fault there.

mod calls;
mod connection;
mod gates;
mod scheduler;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task;
use tokio_util::sync::CancellationToken;

use self::calls::CallProbe;
use self::connection::Interception;
use self::gates::{Gate, GateKind};
use super::plan::{Fault, Plan, Site};
use super::trace::Trace;
use super::{Options, Service};
use crate::clock::{Clock, ControlledClock, Sleep, SystemClock, after};
use crate::consumer::probe::{self, ProbedConsumer};
use crate::drivers::memory::MemoryBroker;
use crate::message::Message;

/// The time for which the service runs on after a publish has failed outside of a consumer.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// The first delay of a withheld message. It is shorter than that of a retry, because the awaited message may need this
/// one.
const FIRST_WITHHOLD: Duration = Duration::from_millis(500);

/// The number of such delays, which double. Together, they outlast the longest wait for a batch.
const MAX_WITHHOLDS: u32 = 12;

/// The real time after which a call that waits for I/O is taken to wait for a lock of another call.
const IO_TIMEOUT: Duration = Duration::from_millis(25);

/// Like [`IO_TIMEOUT`], for the start function, which opens connections.
const START_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay of the first late message of a plan. The clock moves only when all other messages are handled.
const LATENESS: Duration = Duration::from_millis(100);

/// One run. Its lock is not reentrant: a method that takes the state gets it from its caller, and any other must be
/// called without the lock.
pub(super) struct World {
    pub(super) options: Arc<Options>,
    pub(super) plan: Plan,
    /// The trace of the run without faults. It is empty during that run.
    baseline: Arc<Trace>,
    pub(super) clock: ControlledClock,
    pub(super) memory: MemoryBroker,
    /// Notified when a fault injects a delivery for an instance.
    injected: Notify,
    /// Notified when a call reaches a gate or ends.
    moved: Notify,
    /// True while a gate wakes its future. It is no part of the state, because a waker may be called under that lock.
    is_opening: AtomicBool,
    /// Taken after the lock of an engine, and before that of the memory broker.
    state: Mutex<State>,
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
            trace.add_initial(queue, message);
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
        let (injected, moved, is_opening) = (Notify::new(), Notify::new(), AtomicBool::new(false));
        Self { options, plan, baseline, clock, memory, injected, moved, is_opening, state: Mutex::new(state) }
    }

    /// Runs the service on this thread until its work is done, and then ends it. Returns the reason if that fails.
    pub(super) fn run_service(self: Arc<Self>, service: Service) -> Result<(), String> {
        scheduler::run(self, service)
    }

    /// Makes this the run of the current thread, until the thread ends.
    fn enter(self: &Arc<Self>) {
        probe::install(Arc::new(CallProbe(Arc::clone(self))));
    }

    /// Returns the run of the current thread.
    fn current() -> Option<Arc<Self>> {
        let probe: Arc<dyn Any> = probe::current()?;
        probe.downcast_ref().map(|CallProbe(world)| Arc::clone(world))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Runs `work` with a changed [`Current`], and restores that afterwards.
    fn running<R>(&self, change: impl FnOnce(&mut Current), work: impl FnOnce() -> R) -> R {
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
    fn skip_longest_delay(&self) {
        let end = after(self.clock.now(), self.options.longest_delay);
        while self.clock.step(end) {}
        self.note_traffic(&mut self.lock());
    }

    /// Records that a message was published, fetched or settled, which postpones the end of the run.
    fn note_traffic(&self, state: &mut State) {
        state.last_traffic = self.clock.now();
        state.polled.clear();
        state.steps += 1;
    }

    /// Begins a shutdown if the plan has one for the wait that a call has just begun.
    ///
    /// Other faults happen when a wait has ended. Then a handler that selects on its token would not see the cancellation.
    fn note_wait(&self, id: u64) {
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

    fn is_restart_due(&self, now: Instant) -> bool {
        let state = self.lock();
        let is_late = state.restart.due.is_some_and(|due| due <= now);
        let stopping = state.restart.is_shutting_down.then(|| state.restart.consumers.clone());
        drop(state);
        is_late || stopping.is_some_and(|consumers| consumers.iter().all(ProbedConsumer::has_stopped))
    }

    /// Restarts the service if a fault explains the error of its start function. Otherwise, returns false.
    fn restart_after_error(&self, instance: InstanceId) -> bool {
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

    fn restart(&self) {
        let mut state = self.lock();
        state.end_generation();
        // Background tasks get their whole time again.
        self.note_traffic(&mut state);
    }

    /// Returns a delay if the first instance must not get this message yet, because a fault pairs it with another one: on
    /// two instances, or in one batch.
    ///
    /// The message stays in its queue with that delay, so it arrives anyway if the other one never comes.
    fn withhold(&self, state: &mut State, number: usize) -> Option<Duration> {
        let awaited = state.faults.iter().find_map(|fault| self.awaited_by(state, *fault, number))?;
        // The call for the awaited message has not begun, and the service has deliveries that may include it.
        let is_about_to_start = !state.deliveries.is_empty()
            && state.trace.messages.get(awaited).is_none_or(|awaited| awaited.calls == 0);
        let traced = &mut state.trace.messages[number];
        // `withheld` counts the delays. A value above `MAX_WITHHOLDS` marks a message that is no longer withheld.
        if traced.calls > 0 || traced.withheld > MAX_WITHHOLDS {
            return None;
        }
        // Give up after the last delay, or after any delay if the awaited call is no longer about to start.
        if traced.withheld == MAX_WITHHOLDS || traced.withheld > 0 && !is_about_to_start {
            traced.withheld = MAX_WITHHOLDS + 1;
            let fault = format!("The broker delivers {} after the others.", state.trace.name(number));
            state.trace.faults.push(fault);
            return None;
        }
        let now = self.clock.now();
        // Messages that are withheld at the same time share their deadline, so that they arrive together.
        if state.withheld_until <= now {
            state.withheld_until = after(now, FIRST_WITHHOLD * 2_u32.pow(traced.withheld));
        }
        traced.withheld += 1;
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

    /// Delivers a message to the second instance if the plan has the fault `with` that message. Returns the name of the
    /// message.
    ///
    /// `call` is held until the other call begins or, with `until_settled`, until that message is settled.
    fn deliver_to_second(
        &self,
        state: &mut State,
        call: u64,
        with: impl Fn(usize) -> Fault,
        until_settled: bool,
    ) -> Option<String> {
        let first = state.calls.get(&call).map(|call| call.instance).filter(|first| !first.is_second)?;
        let number = (0..state.trace.messages.len()).find(|other| state.faults.contains(&with(*other)))?;
        let traced = &state.trace.messages[number];
        let mut earlier = (0..number).filter(|earlier| self.baseline.follows(number, *earlier));
        let is_its_turn = earlier.all(|earlier| state.trace.messages[earlier].was_acked);
        if traced.calls > 0 || !is_its_turn || !self.baseline.may_move(number, &traced.queue) {
            return None;
        }
        let (message, token) = self.memory.queue(&traced.queue).deliver_now(&traced.id)?;
        state.take_fault(with(number));
        self.inject_delivery(
            state,
            token,
            Delivery::new(InstanceId { is_second: true, ..first }, number, message),
        );
        state.holds.push(Hold { call, token, until_settled });
        Some(state.trace.name(number))
    }

    /// Adds a call, and starts the calls of a second instance that the plan has for its messages.
    fn begin_call(&self, state: &mut State, instance: InstanceId, caller: Caller, messages: &[usize]) -> u64 {
        let id = state.new_id();
        if state.has_crashed(instance) {
            return id;
        }
        messages.iter().for_each(|message| state.trace.messages[*message].calls += 1);
        let subject = messages.first().map(|first| (*first, state.trace.messages[*first].calls));
        state.calls.insert(
            id,
            Call {
                instance,
                caller,
                subject,
                waits: 0,
                cancellation: None,
                sleeps: Vec::new(),
                last_step: SystemClock.now(),
            },
        );
        state.steps += 1;
        for &message in messages {
            if let Some(token) = state.find_token(instance, message) {
                state.holds.retain(|hold| hold.until_settled || hold.token != token);
            }
            if !instance.is_second
                && state.take_fault(Fault::Concurrent(message))
                && let Some(token) = self.deliver_again(state, id, message, false)
            {
                let name = state.trace.name(message);
                state
                    .trace
                    .faults
                    .push(format!("Two instances of the service handle {name} at the same time."));
                state.holds.push(Hold { call: id, token, until_settled: false });
            }
            if let Some(other) =
                self.deliver_to_second(state, id, |other| Fault::Together(message, other), false)
            {
                let name = state.trace.name(message);
                state.trace.faults.push(format!(
                    "Two instances of the service handle {name} and {other} at the same time."
                ));
            }
        }
        id
    }

    /// Removes a call that has its result. The service can crash here, before the settlement.
    fn complete_call(&self, state: &mut State, id: u64) {
        let Some((message, call)) = self.remove_call(state, id).and_then(|call| call.subject) else { return };
        let site = Site::Call { message, call, wait: Site::END };
        state.trace.sites.push(site);
        if state.take_fault(Fault::Crash(site)) {
            state.crash(&format!(
                "between the end of {} and its settlement",
                state.describe_call(message, call)
            ));
        }
    }

    fn remove_call(&self, state: &mut State, id: u64) -> Option<Call> {
        state.holds.retain(|hold| hold.call != id);
        state.steps += 1;
        self.moved.notify_waiters();
        state.calls.remove(&id)
    }

    /// Notes that the start function has done its part.
    fn complete_start(&self, state: &mut State, instance: InstanceId) {
        if let Some(start) = state.find_call(instance, |caller| caller == Caller::Start) {
            self.remove_call(state, start);
        }
    }

    /// Delivers the message of a call to the second instance, or to the only one. Returns the token of the new delivery.
    ///
    /// `ends_first` ends the first delivery, as an expired lease does. Returns `None` if the message is not in flight on
    /// the memory broker.
    fn deliver_again(&self, state: &mut State, call: u64, number: usize, ends_first: bool) -> Option<u64> {
        let first = state.calls.get(&call).map(|call| call.instance).filter(|first| !first.is_second)?;
        let queue = &state.trace.messages[number].queue;
        let token = state.find_token(first, number)?;
        let (message, token) = self.memory.queue(queue).deliver_again(token, ends_first)?;
        let instance = InstanceId { is_second: self.options.has_second_instance, ..first };
        self.inject_delivery(state, token, Delivery::new(instance, number, message));
        Some(token)
    }

    /// Lets the next fetch of its instance return a delivery.
    fn inject_delivery(&self, state: &mut State, token: u64, delivery: Delivery) {
        state.deliveries.insert(token, Delivery { is_fetched: false, ..delivery });
        self.injected.notify_waiters();
    }

    /// Returns the delay of a message that is fetched for the first time, if the plan makes it late.
    fn lateness(&self, state: &mut State, number: usize) -> Option<Duration> {
        let traced = &mut state.trace.messages[number];
        traced.unfetched = traced.unfetched.checked_sub(1)?;
        if !self.baseline.may_be_late(number, &traced.queue) {
            return None;
        }
        let delays = |fault: &Fault| matches!(*fault, Fault::Late(late) if late == number || self.baseline.follows(number, late));
        // Each `Late` of the plan has a longer delay than those before it. The later messages of its key get at least the
        // same delay, so that they do not overtake it.
        let rank = self.plan.faults.iter().rposition(delays)?;
        if state.take_fault(Fault::Late(number)) {
            let has_key = self.baseline.messages.get(number).is_some_and(|traced| traced.key.is_some());
            let others = if has_key { "the messages with other keys" } else { "the others" };
            state
                .trace
                .faults
                .push(format!("The broker delivers {} after {others}.", state.trace.name(number)));
        }
        Some(LATENESS * (rank as u32 + 1))
    }
}

/// Waits until the scheduler lets the service continue past a point. Returns at once on a thread without a run.
pub(super) async fn wait_at_point(label: &str) {
    gates::wait_at_gate(|| GateKind::Point(label.to_owned())).await;
}

/// The mutable part of a run. `calls`, `gates`, `holds`, `deliveries` and `restart` belong to the current generation, and
/// are cleared when it ends.
pub(super) struct State {
    current: Current,
    generation: u32,
    /// The faults that have not happened yet.
    faults: Vec<Fault>,
    pub(super) trace: Trace,
    calls: BTreeMap<u64, Call>,
    /// The closed gates, oldest first.
    gates: Vec<Gate>,
    holds: Vec<Hold>,
    /// The unsettled deliveries, by token.
    deliveries: BTreeMap<u64, Delivery>,
    /// The queues that must become empty: those with messages of the test, and those with a source.
    consumed: BTreeSet<String>,
    restart: Restart,
    /// The gates whose publish must fail.
    failed_gates: BTreeSet<u64>,
    /// The time at which the withheld messages arrive.
    withheld_until: Instant,
    /// The time at which a delayed duplicate arrives.
    duplicate_due: Option<Instant>,
    /// The number of points outside of calls.
    task_points: usize,
    /// The time at which a message was last published, fetched or settled.
    last_traffic: Instant,
    /// The labels of the points outside of calls since then, once the clock has moved.
    polled: BTreeSet<String>,
    /// Grows with each step of the service that the test sees.
    steps: u64,
    last_id: u64,
}

impl State {
    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns true if the instance has crashed. Its tasks can still run for a moment, but get past no gate and no call of the broker.
    fn has_crashed(&self, instance: InstanceId) -> bool {
        instance.generation != self.generation
    }

    /// Removes a fault from those to come. Returns true if the plan had it, and the caller must then make it happen.
    fn take_fault(&mut self, fault: Fault) -> bool {
        let index = self.faults.iter().position(|planned| *planned == fault);
        index.map(|index| self.faults.remove(index)).is_some()
    }

    /// Crashes all instances. `moment` completes the sentence "the service crashes".
    fn crash(&mut self, moment: &str) {
        self.trace.faults.push(format!("The service crashes {moment}, and starts again."));
        self.trace.crashes += 1;
        self.end_generation();
    }

    fn end_generation(&mut self) {
        self.generation += 1;
        self.calls.clear();
        self.gates.clear();
        self.holds.clear();
        self.deliveries.clear();
        self.restart = Restart::default();
    }

    /// Returns the call to which the running code belongs. In a loop that holds several messages, that is the newest.
    fn current_call(&self) -> Option<u64> {
        let (instance, current) = (self.current.instance, task::try_id());
        let is_current = |call: &Call| match call.caller {
            Caller::Consumer => false,
            Caller::Loop { task, .. } => task == current,
            Caller::Start => current.is_none(),
        };
        let mut calls = self.calls.iter().rev().filter(|(_, call)| call.instance == instance);
        self.current.call.or_else(|| calls.find(|(_, call)| is_current(call)).map(|(id, _)| *id))
    }

    fn find_call(&self, instance: InstanceId, is_caller: impl Fn(Caller) -> bool) -> Option<u64> {
        self.calls
            .iter()
            .find(|(_, call)| call.instance == instance && is_caller(call.caller))
            .map(|(id, _)| *id)
    }

    /// Returns the calls that wait neither at a gate nor for the clock.
    fn waiting_calls(&self) -> impl Iterator<Item = &Call> {
        let is_at_gate = |id: u64| self.gates.iter().any(|gate| gate.call == Some(id));
        self.calls
            .iter()
            .filter(move |(id, call)| call.sleeps.is_empty() && !is_at_gate(**id))
            .map(|(_, call)| call)
    }

    fn note_step(&mut self, call: Option<u64>) {
        self.steps += 1;
        if let Some(call) = call.and_then(|call| self.calls.get_mut(&call)) {
            call.last_step = SystemClock.now();
        }
    }

    fn describe_call(&self, message: usize, call: usize) -> String {
        let name = self.trace.name(message);
        if call == 1 { format!("the call for {name}") } else { format!("call {call} for {name}") }
    }

    fn describe(&self, call: &Call) -> String {
        call.subject
            .map_or("the start function".to_owned(), |(message, call)| self.describe_call(message, call))
    }

    /// Returns the token of the oldest delivery of a message to an instance.
    fn find_token(&self, instance: InstanceId, message: usize) -> Option<u64> {
        let mut deliveries = self.deliveries.iter();
        deliveries
            .find(|(_, delivery)| delivery.instance == instance && delivery.number == message)
            .map(|(token, _)| *token)
    }
}

/// One start of the service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct InstanceId {
    /// The number of crashes and restarts before the start.
    generation: u32,
    /// True for the instance that gets only the messages which a fault injects for it.
    is_second: bool,
}

/// The code that the thread is running.
#[derive(Clone, Copy, Default)]
struct Current {
    instance: InstanceId,
    /// The call of a consumer.
    call: Option<u64>,
    /// True for the condition of `until`, which is no part of the service.
    is_condition: bool,
}

/// Keeps a call at its gates until another delivery has caught up.
struct Hold {
    call: u64,
    /// The token of the other delivery.
    token: u64,
    /// True if the hold lasts until that delivery is settled, and not only until its call begins.
    until_settled: bool,
}

/// The code that makes a call.
#[derive(Clone, Copy, PartialEq)]
enum Caller {
    Consumer,
    /// A loop in a task, or in the start function. Its call lasts from `receive` to the settlement of this token.
    Loop {
        task: Option<task::Id>,
        token: u64,
    },
    /// The start function, until it returns or a source fetches.
    Start,
}

/// Work that the service has begun, and that the scheduler waits for.
struct Call {
    instance: InstanceId,
    caller: Caller,
    /// The first message, and the number of this call among those for it.
    subject: Option<(usize, usize)>,
    /// The number of its waits so far.
    waits: usize,
    /// `None` outside of a consumer.
    cancellation: Option<CancellationToken>,
    /// The deadlines of its sleeps on the clock of the broker.
    sleeps: Vec<Instant>,
    /// The real time of its last step.
    last_step: Instant,
}

impl Call {
    fn next_site(&mut self) -> Option<Site> {
        self.waits += 1;
        self.subject.map(|(message, call)| Site::Call { message, call, wait: self.waits })
    }

    /// Returns the site of the wait that has begun. Unless it is at a gate, it is counted only at its end.
    fn current_site(&self, is_at_gate: bool) -> Option<Site> {
        self.subject.map(|(message, call)| Site::Call {
            message,
            call,
            wait: self.waits + usize::from(!is_at_gate),
        })
    }

    /// Returns true if the call has waited for so long that other calls should continue without it.
    fn is_overdue(&self, now: Instant) -> bool {
        now > after(self.last_step, if self.caller == Caller::Start { START_TIMEOUT } else { IO_TIMEOUT })
    }
}

/// A message that an instance has not settled yet.
struct Delivery {
    instance: InstanceId,
    /// The index of the message in the trace.
    number: usize,
    message: Message,
    /// False while an injected delivery waits for its instance.
    is_fetched: bool,
}

impl Delivery {
    fn new(instance: InstanceId, number: usize, message: Message) -> Self {
        Self { instance, number, message, is_fetched: true }
    }
}

/// The reasons for which the current generation may end without a crash: a shutdown, or an error of the broker.
/// Production then starts the service again.
#[derive(Default)]
struct Restart {
    /// The consumers of the first instance.
    consumers: Vec<ProbedConsumer>,
    is_shutting_down: bool,
    /// True after a fault that can end the start function with an error, such as a stale ack.
    expects_error: bool,
    /// The time of a planned restart, on the clock of the broker.
    due: Option<Instant>,
}

impl Restart {
    fn add(&mut self, instance: InstanceId, consumer: ProbedConsumer) {
        if !instance.is_second {
            self.consumers.push(consumer);
        }
    }

    /// Plans a restart, because an error may end a task of the service. That loses nothing, so it must not fail the run.
    fn plan(&mut self, now: Instant) {
        self.expects_error = true;
        self.due = Some(after(now, RESTART_DELAY));
    }
}

/// The clock of the broker in a run. It notes which calls sleep, so that the scheduler can skip that time.
#[derive(Debug)]
struct RunClock(ControlledClock);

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

    /// Does not count as a sleep. The call waits for its work, and skipping ahead would end each real request with a
    /// timeout.
    fn timeout(&self, duration: Duration) -> Sleep {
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
            && let Some(index) = call.sleeps.iter().position(|deadline| *deadline == self.deadline)
        {
            call.sleeps.swap_remove(index);
        }
    }
}
