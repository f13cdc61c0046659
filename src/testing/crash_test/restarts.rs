//! Ends the service without a crash: by a shutdown, or after an error of the broker. Production then starts it again.

use std::time::{Duration, Instant};

use super::plan::Fault;
use super::world::{InstanceId, World};
use crate::clock::after;
use crate::consumer::probe::ProbedConsumer;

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
