//! Decides which messages meet: on two instances, or in one batch.
//!
//! A message that must wait for another one stays in its queue with a delay. So it arrives anyway if the other one never comes.

use std::time::Duration;

use super::broker::Delivery;
use super::plan::{Fault, Site};
use super::world::{Hold, InstanceId, State, World};
use crate::clock::{Clock, after};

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
