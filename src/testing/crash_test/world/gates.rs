//! The gates at which the service stops until the scheduler lets it continue, and the faults that happen there.
//!
//! A future closes a gate by creating a [`GateWaiter`]. When all tasks wait, the scheduler calls [`open`] for one gate.
//! That injects the fault which the plan has for its site, or else wakes the future. After a crash, no gate of the old
//! instances opens.
//!
//! A *site* names a wait in the same way in each run. A *hold* keeps all gates of a call closed until another delivery has
//! caught up. `world.rs` has the state and the other terms.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use super::{Caller, Hold, InstanceId, State, World};
use crate::clock::Clock;
use crate::testing::crash_test::plan::{Fault, Site};

/// The reason for a gate.
#[derive(PartialEq)]
pub(super) enum GateKind {
    /// A call is about to begin.
    Start,
    /// A wait has ended that was no point, such as one for a database.
    Wait,
    Point(String),
    BeforePublish(String),
    AfterPublish(String),
}

impl GateKind {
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

/// A closed gate.
pub(super) struct Gate {
    id: u64,
    pub(super) call: Option<u64>,
    kind: GateKind,
    /// `None` if no fault can happen here.
    site: Option<Site>,
    /// True if the service must first react to a fault that has happened here.
    pub(super) opens_last: bool,
    waker: Waker,
}

/// A future's handle to its gate, which is open once it is no longer in `State::gates`. Dropping the handle removes the
/// gate.
pub(super) struct GateWaiter {
    world: Arc<World>,
    instance: InstanceId,
    id: u64,
}

impl GateWaiter {
    /// Closes a gate in front of the current code.
    pub(super) fn new(world: &Arc<World>, kind: GateKind) -> Self {
        let mut state = world.lock();
        let (id, instance, call) = (state.new_id(), state.current.instance, state.current_call());
        if !state.has_crashed(instance) {
            let site = if kind == GateKind::Start { None } else { next_site(world, &mut state, call, &kind) };
            state.gates.push(Gate { id, call, kind, site, opens_last: false, waker: Waker::noop().clone() });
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

impl Drop for GateWaiter {
    fn drop(&mut self) {
        self.world.lock().gates.retain(|gate| gate.id != self.id);
    }
}

/// Waits at a gate, if this thread runs a service under test. Returns false if the publish at this gate must fail.
pub(super) async fn wait_at_gate(kind: impl FnOnce() -> GateKind) -> bool {
    let Some(world) = World::current().filter(|world| !world.lock().current.is_condition) else {
        return true;
    };
    let waiter = GateWaiter::new(&world, kind());
    poll_fn(|context| waiter.poll(context)).await;
    !world.lock().failed_gates.remove(&waiter.id)
}

/// Never returns if the instance has crashed.
pub(super) async fn stop_if_crashed(world: &World, instance: InstanceId) {
    let has_crashed = world.lock().has_crashed(instance);
    if has_crashed {
        pending().await
    }
}

/// Counts a wait, and adds it to the trace.
fn next_site(world: &World, state: &mut State, call: Option<u64>, kind: &GateKind) -> Option<Site> {
    let (site, is_new) = match call.and_then(|call| state.calls.get_mut(&call)) {
        Some(call) => (call.next_site()?, true),
        None => {
            state.task_points += 1;
            // A task that polls passes the same points again and again, and one crash at each is enough.
            let is_polling = world.clock.now() > state.last_traffic;
            (Site::Task(state.task_points), !is_polling || state.polled.insert(kind.describe(0)))
        }
    };
    if is_new {
        state.trace.points += 1;
        state.trace.sites.push(site);
        match kind {
            GateKind::BeforePublish(_) => state.trace.before_publishes.push(site),
            GateKind::AfterPublish(_) => state.trace.after_publishes.push(site),
            GateKind::Start | GateKind::Wait | GateKind::Point(_) => {}
        }
    }
    Some(site)
}

impl State {
    /// Returns the indexes of the gates that may open, oldest first.
    pub(super) fn free_gates(&self) -> Vec<usize> {
        let is_held = |gate: &Gate| self.holds.iter().any(|hold| Some(hold.call) == gate.call);
        // A broker keeps the order of the publishes that one caller has started together.
        let overtakes = |index: usize, gate: &Gate| {
            matches!(gate.kind, GateKind::BeforePublish(_))
                && self.gates[..index].iter().any(|other| other.call == gate.call && other.kind == gate.kind)
        };
        let gates = self.gates.iter().enumerate();
        let free = gates.filter(|(index, gate)| !is_held(gate) && !overtakes(*index, gate));
        let (last, first): (Vec<_>, Vec<_>) =
            free.map(|(index, _)| index).partition(|index| self.gates[*index].opens_last);
        if first.is_empty() { last } else { first }
    }

    pub(super) fn describe_gate(&self, index: usize) -> String {
        let gate = &self.gates[index];
        match gate.site {
            Some(Site::Call { message, call, wait }) => {
                format!("{} in {}", gate.kind.describe(wait), self.describe_call(message, call))
            }
            _ => format!("{} outside of a handler", gate.kind.describe(0)),
        }
    }

    /// Describes the newest gate, for a run that does not end.
    pub(super) fn describe_last_gate(&self) -> Option<String> {
        self.gates.len().checked_sub(1).map(|index| self.describe_gate(index))
    }
}

/// Opens a gate, unless the plan has a fault there.
pub(super) fn open(world: &World, index: usize) {
    let site = world.lock().gates[index].site;
    if let Some(site) = site {
        let at = AtGate { world, index, site };
        if at.crash() || at.end_lease() || at.interrupt() || at.slow_down() || at.cut_off() || at.overtake() {
            return;
        }
        at.fail_publish();
    }
    let mut state = world.lock();
    let gate = state.gates.remove(index);
    state.note_step(gate.call);
    drop(state);
    world.is_opening.store(true, Ordering::Relaxed);
    gate.waker.wake();
    world.is_opening.store(false, Ordering::Relaxed);
}

/// Returns true while a gate wakes its future. Another thread has no run, so its wake-ups never count as those of a gate.
pub(super) fn is_opening() -> bool {
    World::current().is_some_and(|world| world.is_opening.load(Ordering::Relaxed))
}

/// A gate that is about to open. A method returns true if its fault has happened, and the gate stays closed for now.
struct AtGate<'a> {
    world: &'a World,
    index: usize,
    site: Site,
}

impl AtGate<'_> {
    fn crash(&self) -> bool {
        let mut state = self.world.lock();
        if !state.take_fault(Fault::Crash(self.site)) {
            return false;
        }
        let moment = state.describe_gate(self.index);
        state.crash(&moment);
        true
    }

    fn end_lease(&self) -> bool {
        let mut state = self.world.lock();
        state.take_fault(Fault::LeaseEnd(self.site))
            && self.take_message_back(&mut state, "The lease expires")
    }

    /// Delivers the message again, cancels the call, and lets the longest delay pass.
    fn cut_off(&self) -> bool {
        let mut state = self.world.lock();
        if !state.take_fault(Fault::CutOff(self.site)) {
            return false;
        }
        let event = format!(
            "The handler loses its connection for {:?} and is cancelled",
            self.world.options.longest_delay
        );
        if !self.take_message_back(&mut state, &event) {
            return false;
        }
        let token =
            state.gates[self.index].call.and_then(|call| state.calls.get(&call)?.cancellation.clone());
        drop(state);
        token.inspect(|token| token.cancel());
        self.skip_longest_delay();
        true
    }

    /// Delivers the message of the call again. `event` begins the description of the fault.
    fn take_message_back(&self, state: &mut State, event: &str) -> bool {
        let (Some(call), Site::Call { message, .. }) = (state.gates[self.index].call, self.site) else {
            return false;
        };
        let Some(token) = self.world.deliver_again(state, call, message, true) else { return false };
        let moment = state.describe_gate(self.index);
        let receiver = if self.world.options.has_second_instance { "A second" } else { "The same" };
        state.trace.faults.push(format!(
            "{event} {moment}. {receiver} instance gets the message, and the first call continues later."
        ));
        state.restart.expects_error = true;
        if self.world.options.has_second_instance {
            state.holds.push(Hold { call, token, until_settled: true });
        }
        true
    }

    /// Lets the second instance handle another message while this call waits.
    fn interrupt(&self) -> bool {
        self.pass_another_message(Fault::Meanwhile, "waits")
    }

    /// Like [`interrupt`](Self::interrupt), after the longest delay.
    fn overtake(&self) -> bool {
        let wait = format!("stalls for {:?}", self.world.options.longest_delay);
        if !self.pass_another_message(Fault::Overtaken, &wait) {
            return false;
        }
        self.skip_longest_delay();
        true
    }

    /// Lets the second instance handle the message that the plan names. `wait` describes what the first one does meanwhile.
    fn pass_another_message(&self, fault: fn(Site, usize) -> Fault, wait: &str) -> bool {
        let mut state = self.world.lock();
        let Some(call) = state.gates[self.index].call else { return false };
        let Some(other) =
            self.world.deliver_to_second(&mut state, call, |other| fault(self.site, other), true)
        else {
            return false;
        };
        let moment = state.describe_gate(self.index);
        state
            .trace
            .faults
            .push(format!("A second instance handles {other} while the first one {wait} {moment}."));
        true
    }

    fn slow_down(&self) -> bool {
        let mut state = self.world.lock();
        if !state.take_fault(Fault::Slow(self.site)) {
            return false;
        }
        let moment = state.describe_gate(self.index);
        let delay = self.world.options.longest_delay;
        state.trace.faults.push(format!("The service stalls for {delay:?} {moment}."));
        drop(state);
        self.skip_longest_delay();
        true
    }

    /// Lets the longest delay pass while the call stays at its gate. Other calls then react first.
    fn skip_longest_delay(&self) {
        let mut state = self.world.lock();
        state.gates[self.index].opens_last = true;
        // A loop may end at its own timeout.
        state.restart.expects_error = true;
        drop(state);
        self.world.skip_longest_delay();
    }

    /// Lets the publish fail that the gate belongs to. The gate opens anyway.
    fn fail_publish(&self) {
        let state = &mut *self.world.lock();
        let (fault, effect) = match state.gates[self.index].kind {
            GateKind::BeforePublish(_) => (Fault::RefusedPublish(self.site), "and the message is not stored"),
            GateKind::AfterPublish(_) => {
                (Fault::UnconfirmedPublish(self.site), "although the message is stored")
            }
            GateKind::Start | GateKind::Wait | GateKind::Point(_) => return,
        };
        if !state.take_fault(fault) {
            return;
        }
        let gate = &state.gates[self.index];
        state.failed_gates.insert(gate.id);
        let mut text = format!(
            "The connection breaks {}. The publish fails, {effect}.",
            state.describe_gate(self.index)
        );
        if gate
            .call
            .and_then(|call| state.calls.get(&call))
            .is_none_or(|call| call.caller != Caller::Consumer)
        {
            state.restart.plan(self.world.clock.now());
            text.push_str(" The service starts again soon after.");
        }
        state.trace.faults.push(text);
    }
}
