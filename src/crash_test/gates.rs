//! The places at which the service stands still until the scheduler lets it continue, or crashes it.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::plan::{Fault, Site};
use super::world::{Hold, InstanceId, State, World};
use crate::clock::Clock;

thread_local! {
    static IS_OPENING: Cell<bool> = const { Cell::new(false) };
}

/// The reason for a gate.
#[derive(PartialEq)]
pub(super) enum Stop {
    /// A call is about to begin.
    Start,
    /// A wait has ended that was no point, such as one for a database.
    Wait,
    Point(String),
    BeforePublish(String),
    AfterPublish(String),
}

/// A closed gate.
pub(super) struct Gate {
    id: u64,
    pub(super) call: Option<u64>,
    stop: Stop,
    /// `None` if no fault can happen here.
    site: Option<Site>,
    waker: Waker,
}

/// The place of a future at a gate. Dropping it removes the gate.
pub(super) struct Ticket {
    world: Arc<World>,
    instance: InstanceId,
    id: u64,
}

impl Ticket {
    /// Closes a gate in front of the current code.
    pub(super) fn new(world: &Arc<World>, stop: Stop) -> Self {
        let mut state = world.lock();
        let (id, instance, call) = (state.new_id(), state.current.instance, state.current_call());
        if !state.has_crashed(instance) {
            let site = if stop == Stop::Start { None } else { next_site(world, &mut state, call, &stop) };
            state.gates.push(Gate { id, call, stop, site, waker: Waker::noop().clone() });
            state.steps += 1;
            world.moved.notify_waiters();
        }
        Self { world: Arc::clone(world), instance, id }
    }

    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.world.lock();
        if let Some(gate) = state.gates.iter_mut().find(|gate| gate.id == self.id) {
            gate.waker.clone_from(context.waker());
            return Poll::Pending;
        }
        if state.has_crashed(self.instance) { Poll::Pending } else { Poll::Ready(()) }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.world.lock().gates.retain(|gate| gate.id != self.id);
    }
}

/// Waits at a gate, if this thread runs a service under test.
pub(super) async fn pass(stop: impl FnOnce() -> Stop) {
    let Some(world) = World::current().filter(|world| !world.lock().current.is_condition) else { return };
    let ticket = Ticket::new(&world, stop());
    poll_fn(|context| ticket.poll(context)).await;
}

/// Never returns if the instance has crashed.
pub(super) async fn stop_if_crashed(world: &World, instance: InstanceId) {
    let has_crashed = world.lock().has_crashed(instance);
    if has_crashed {
        pending().await
    }
}

/// Counts a wait, and adds it to the trace.
fn next_site(world: &World, state: &mut State, call: Option<u64>, stop: &Stop) -> Option<Site> {
    let (site, is_new) = match call.and_then(|call| state.calls.get_mut(&call)) {
        Some(call) => (call.next_site()?, true),
        None => {
            state.task_points += 1;
            // A task that polls passes the same points again and again, and one crash at each is enough.
            let is_polling = world.clock.now() > state.last_traffic;
            (Site::Task(state.task_points), !is_polling || state.polled.insert(stop.describe(0)))
        }
    };
    if is_new {
        state.trace.points += 1;
        state.trace.sites.push(site);
    }
    Some(site)
}

impl Stop {
    fn describe(&self, wait: usize) -> String {
        match self {
            Self::Start => "before the call".to_owned(),
            Self::Wait => format!("after wait {wait}"),
            Self::Point(label) => format!("at the point {label:?}"),
            Self::BeforePublish(destination) => format!("before a publish to {destination:?}"),
            Self::AfterPublish(destination) => format!("after a publish to {destination:?}"),
        }
    }
}

impl State {
    /// Returns the places of the gates that may open, oldest first.
    pub(super) fn free_gates(&self) -> Vec<usize> {
        let is_held = |gate: &Gate| self.holds.iter().any(|hold| Some(hold.call) == gate.call);
        // A broker keeps the order of the publishes that one caller has started together.
        let overtakes = |place: usize, gate: &Gate| {
            matches!(gate.stop, Stop::BeforePublish(_))
                && self.gates[..place].iter().any(|other| other.call == gate.call && other.stop == gate.stop)
        };
        let gates = self.gates.iter().enumerate();
        gates
            .filter(|(place, gate)| !is_held(gate) && !overtakes(*place, gate))
            .map(|(place, _)| place)
            .collect()
    }

    fn describe_gate(&self, place: usize) -> String {
        let gate = &self.gates[place];
        match gate.site {
            Some(Site::Call { message, call, wait }) => {
                format!("{} in {}", gate.stop.describe(wait), self.describe_call(message, call))
            }
            _ => format!("{} outside of a handler", gate.stop.describe(0)),
        }
    }

    /// Describes the newest gate, for a run that does not end.
    pub(super) fn describe_last_gate(&self) -> Option<String> {
        self.gates.len().checked_sub(1).map(|place| self.describe_gate(place))
    }
}

/// Opens a gate, unless the plan has a fault there.
pub(super) fn open(world: &World, place: usize) {
    let mut state = world.lock();
    if let Gate { site: Some(site), call, .. } = state.gates[place] {
        if state.take_fault(Fault::Crash(site)) {
            let moment = state.describe_gate(place);
            return state.crash(&moment);
        }
        if let (Some(call), Site::Call { message, .. }) = (call, site)
            && state.take_fault(Fault::LeaseEnd(site))
            && let Some(token) = world.deliver_again(&mut state, call, message, true)
        {
            let moment = state.describe_gate(place);
            let receiver = if world.options.has_second_instance { "A second" } else { "The same" };
            state.trace.faults.push(format!(
                "The lease ends {moment}. {receiver} instance gets the message, and the first call continues later."
            ));
            if world.options.has_second_instance {
                state.holds.push(Hold { call, token, lasts: true });
            }
            return;
        }
    }
    let gate = state.gates.remove(place);
    state.note_step(gate.call);
    drop(state);
    IS_OPENING.set(true);
    gate.waker.wake();
    IS_OPENING.set(false);
}

/// Returns true while a gate wakes its future. A waker cannot ask the state, because it may be called under the lock.
pub(super) fn is_opening() -> bool {
    IS_OPENING.get()
}
