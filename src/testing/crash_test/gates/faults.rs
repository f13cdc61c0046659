//! The faults that happen where the service waits.

use super::Stop;
use crate::clock::Clock;
use crate::testing::crash_test::calls::Caller;
use crate::testing::crash_test::plan::{Fault, Site};
use crate::testing::crash_test::world::{Hold, State, World};

/// A gate that is about to open. A method returns true if its fault has happened, and the gate stays closed for now.
pub(super) struct AtGate<'a> {
    pub(super) world: &'a World,
    pub(super) place: usize,
    pub(super) site: Site,
}

impl AtGate<'_> {
    pub(super) fn crash(&self) -> bool {
        let mut state = self.world.lock();
        if !state.take_fault(Fault::Crash(self.site)) {
            return false;
        }
        let moment = state.describe_gate(self.place);
        state.crash(&moment);
        true
    }

    pub(super) fn end_lease(&self) -> bool {
        let mut state = self.world.lock();
        state.take_fault(Fault::LeaseEnd(self.site))
            && self.take_message_back(&mut state, "The lease expires")
    }

    pub(super) fn cut_off(&self) -> bool {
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
            state.gates[self.place].call.and_then(|call| state.calls.get(&call)?.cancellation.clone());
        drop(state);
        token.inspect(|token| token.cancel());
        self.stand_still();
        true
    }

    /// Delivers the message of the call again. `event` begins the description of the fault.
    fn take_message_back(&self, state: &mut State, event: &str) -> bool {
        let (Some(call), Site::Call { message, .. }) = (state.gates[self.place].call, self.site) else {
            return false;
        };
        let Some(token) = self.world.deliver_again(state, call, message, true) else { return false };
        let moment = state.describe_gate(self.place);
        let receiver = if self.world.options.has_second_instance { "A second" } else { "The same" };
        state.trace.faults.push(format!(
            "{event} {moment}. {receiver} instance gets the message, and the first call continues later."
        ));
        state.restart.expects_error = true;
        if self.world.options.has_second_instance {
            state.holds.push(Hold { call, token, lasts: true });
        }
        true
    }

    pub(super) fn interrupt(&self) -> bool {
        self.pass_another_message(Fault::Meanwhile, "waits")
    }

    pub(super) fn overtake(&self) -> bool {
        let wait = format!("stalls for {:?}", self.world.options.longest_delay);
        if !self.pass_another_message(Fault::Overtaken, &wait) {
            return false;
        }
        self.stand_still();
        true
    }

    /// Lets the second instance handle the message that the plan names. `wait` describes what the first one does meanwhile.
    fn pass_another_message(&self, fault: fn(Site, usize) -> Fault, wait: &str) -> bool {
        let mut state = self.world.lock();
        let Some(call) = state.gates[self.place].call else { return false };
        let Some(other) = self.world.meet(&mut state, call, |other| fault(self.site, other), true) else {
            return false;
        };
        let moment = state.describe_gate(self.place);
        state
            .trace
            .faults
            .push(format!("A second instance handles {other} while the first one {wait} {moment}."));
        true
    }

    pub(super) fn slow_down(&self) -> bool {
        let mut state = self.world.lock();
        if !state.take_fault(Fault::Slow(self.site)) {
            return false;
        }
        let moment = state.describe_gate(self.place);
        let delay = self.world.options.longest_delay;
        state.trace.faults.push(format!("The service stalls for {delay:?} {moment}."));
        drop(state);
        self.stand_still();
        true
    }

    fn stand_still(&self) {
        let mut state = self.world.lock();
        state.gates[self.place].opens_last = true;
        // A loop may end at its own timeout.
        state.restart.expects_error = true;
        drop(state);
        self.world.stand_still();
    }

    /// Lets the publish fail that the gate belongs to. The gate opens anyway.
    pub(super) fn fail_publish(&self) {
        let state = &mut *self.world.lock();
        let (fault, effect) = match state.gates[self.place].stop {
            Stop::BeforePublish(_) => (Fault::RefusedPublish(self.site), "and the message is not stored"),
            Stop::AfterPublish(_) => (Fault::UnconfirmedPublish(self.site), "although the message is stored"),
            Stop::Start | Stop::Wait | Stop::Point(_) => return,
        };
        if !state.take_fault(fault) {
            return;
        }
        let gate = &state.gates[self.place];
        state.failed_gates.insert(gate.id);
        let mut text = format!(
            "The connection breaks {}. The publish fails, {effect}.",
            state.describe_gate(self.place)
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
