//! Decides whether any message may start, from the user's pause or stop, the readiness, and the circuit breakers. Does no
//! I/O.
//!
//! When the service behind the handler may have recovered, the gate admits one message at a time as a *trial*.

use std::time::{Duration, Instant};

use crate::clock::{after, earliest};
use crate::consumer::progress::StallReason;
use crate::consumer::status::{PauseReason, Status};

/// The longest time that other messages wait for a trial, in case its handler hangs.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that the user has asked for.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::consumer) enum Mode {
    Running,
    Paused,
    Stopping,
}

/// The messages that may start now.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Admission {
    All,
    /// The gate closes again behind the next message, which shares no batch.
    One,
    None,
}

#[derive(PartialEq)]
enum Readiness {
    NotReady,
    /// The service is ready again, and no message has succeeded since.
    Unproven,
    Proven,
}

/// The one message that runs while the service is unproven, or a circuit is not closed.
struct Trial {
    /// The arrival number of the message.
    number: u64,
    until: Instant,
}

/// The conditions that hold for all messages alike. Once the mode is `Stopping`, it stays so.
pub(super) struct Gate {
    mode: Mode,
    readiness: Readiness,
    /// The time of the next call that all circuit breakers allow. `None` if they are closed.
    circuit: Option<Instant>,
    trial: Option<Trial>,
}

impl Gate {
    pub(super) fn new() -> Self {
        Self { mode: Mode::Running, readiness: Readiness::Proven, circuit: None, trial: None }
    }

    pub(super) fn mode(&self) -> Mode {
        self.mode
    }

    pub(super) fn set_mode(&mut self, mode: Mode) {
        if self.mode != Mode::Stopping {
            self.mode = mode;
        }
    }

    pub(super) fn observe(&mut self, is_ready: bool, circuit: Option<Instant>) {
        self.circuit = circuit;
        if !is_ready {
            self.readiness = Readiness::NotReady;
        } else if self.readiness == Readiness::NotReady {
            self.readiness = Readiness::Unproven;
        }
    }

    pub(super) fn is_circuit_closed(&self) -> bool {
        self.circuit.is_none()
    }

    /// Returns true if the gate admits all messages, and no time can change that.
    pub(super) fn is_wide_open(&self) -> bool {
        self.mode == Mode::Running && !self.needs_trial()
    }

    fn needs_trial(&self) -> bool {
        self.readiness != Readiness::Proven || self.circuit.is_some()
    }

    /// Returns the next time at which a reason to keep the gate closed ends by itself.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let trial = self.trial.as_ref().filter(|_| self.needs_trial()).map(|trial| trial.until);
        let ahead = |time: Option<Instant>| time.filter(|time| *time > now);
        earliest(ahead(self.circuit), ahead(trial))
    }

    pub(super) fn admission(&self, now: Instant) -> Admission {
        if self.is_wide_open() {
            Admission::All
        } else if self.mode != Mode::Running || self.readiness == Readiness::NotReady {
            Admission::None
        } else if self.deadline(now).is_none() {
            Admission::One
        } else {
            Admission::None
        }
    }

    pub(super) fn status(&self, now: Instant) -> Status {
        match self.mode {
            Mode::Stopping => Status::Stopping,
            Mode::Paused => Status::Paused(PauseReason::Requested),
            _ if self.readiness == Readiness::NotReady => Status::Paused(PauseReason::NotReady),
            _ if self.circuit.is_some_and(|until| until > now) => Status::Paused(PauseReason::CircuitOpen),
            Mode::Running => Status::Running,
        }
    }

    /// Returns the reason for the trial that runs, if the other messages wait for it.
    pub(super) fn trial_reason(&self) -> Option<StallReason> {
        let reason = if self.circuit.is_some() { StallReason::CircuitOpen } else { StallReason::NotReady };
        (self.trial.is_some() && self.needs_trial()).then_some(reason)
    }

    pub(super) fn start(&mut self, number: u64, now: Instant) {
        self.trial = self.needs_trial().then(|| Trial { number, until: after(now, TRIAL_TIMEOUT) });
    }

    /// Records the end of a call.
    pub(super) fn finish(&mut self, number: u64, has_succeeded: bool) {
        // Another message may be the trial by now.
        self.trial.take_if(|trial| trial.number == number);
        if has_succeeded && self.readiness == Readiness::Unproven {
            self.readiness = Readiness::Proven;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Admission, Gate, Mode, TRIAL_TIMEOUT};
    use crate::clock::{Clock, SystemClock};

    #[test]
    fn a_service_that_is_ready_again_gets_one_message_at_a_time_until_one_succeeds() {
        let (mut gate, now) = (Gate::new(), SystemClock.now());
        gate.observe(false, None);
        assert_eq!(gate.admission(now), Admission::None);
        gate.observe(true, None);
        for (number, has_succeeded) in [(0, false), (1, true)] {
            assert_eq!(gate.admission(now), Admission::One);
            gate.start(number, now);
            gate.finish(7, false);
            assert_eq!(
                (gate.admission(now), gate.deadline(now)),
                (Admission::None, Some(now + TRIAL_TIMEOUT))
            );
            gate.finish(number, has_succeeded);
        }
        assert_eq!(gate.admission(now), Admission::All);
    }

    #[test]
    fn an_open_circuit_closes_the_gate_for_a_while_and_a_stop_for_good() {
        let (mut gate, now) = (Gate::new(), SystemClock.now());
        let later = now + TRIAL_TIMEOUT;
        gate.observe(true, Some(later));
        assert_eq!((gate.admission(now), gate.admission(later)), (Admission::None, Admission::One));
        gate.set_mode(Mode::Stopping);
        gate.set_mode(Mode::Running);
        assert_eq!(gate.admission(later), Admission::None);
    }
}
