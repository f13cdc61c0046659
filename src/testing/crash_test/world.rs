//! The state of one run: its broker, its calls, and the faults that are still to come.
//!
//! A run has its own thread, on which all instances of the service run. The run is the probe of that thread,
//! which is how code finds it.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::broker::{Delivery, Interception};
use super::calls::{Call, Calls};
use super::clock::RunClock;
use super::gates::Gate;
use super::options::Options;
use super::plan::{Fault, Plan};
use super::restarts::Restart;
use super::trace::Trace;
use crate::clock::{Clock, ControlledClock, after};
use crate::consumer::probe;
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
