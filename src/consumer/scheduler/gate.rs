//! Decides whether messages may start, from the wishes of the user and the state of the service behind the handler.

use std::time::{Duration, Instant};

use crate::clock::{after, earliest};
use crate::consumer::outage::{Outage, QUIET, RetryPosition};
use crate::consumer::progress::StallReason;
use crate::consumer::status::{PauseReason, Status, ThrottleReason};

/// The longest time that other messages wait for a trial, in case its handler hangs.
const TRIAL_LIMIT: Duration = Duration::from_secs(30);

/// The wish of the user.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::consumer) enum Mode {
    Running,
    Paused,
    Stopping,
}

/// The meaning of a handler's result for the service behind it.
#[derive(Clone, Copy)]
pub(in crate::consumer) enum CallResult {
    Success,
    /// A failure that an outage can cause, and whose settlement the program has left open.
    Failure {
        /// `None` if the message must not be postponed.
        position: Option<RetryPosition>,
        /// The number of failures that it counts as, toward the suspicion of an outage. 0 if the message is known to fail.
        evidence: u32,
    },
    Inconclusive,
    /// The message did not reach the service.
    Skipped,
}

impl CallResult {
    /// Returns the result of a batch, which is the one that says most about the service.
    ///
    /// A batch is one failure, because one bad message can cause it. But each of its last attempts counts, or else an
    /// outage would dead-letter 20 batches. `is_last_attempt` takes the place of a message.
    pub(in crate::consumer) fn of_batch(results: &[Self], is_last_attempt: impl Fn(usize) -> bool) -> Self {
        if let [only] = results {
            return *only;
        }
        let rank = |result: &&Self| match result {
            Self::Success => 0,
            Self::Failure { position: Some(_), .. } => 1,
            Self::Failure { .. } => 2,
            Self::Inconclusive => 3,
            Self::Skipped => 4,
        };
        let telling = results.iter().min_by_key(rank).copied().unwrap_or(Self::Skipped);
        let Self::Failure { position, .. } = telling else { return telling };
        let new = || {
            (0..results.len()).filter(|place| matches!(results[*place], Self::Failure { evidence: 1.., .. }))
        };
        let evidence = new().filter(|place| is_last_attempt(*place)).count().max(new().count().min(1));
        Self::Failure { position, evidence: u32::try_from(evidence).unwrap_or(u32::MAX) }
    }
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
    outage: Outage,
    /// `Some` while the status shows a suspected outage. That ends at this time, unless more messages fail. The suspicion
    /// itself stays until a call succeeds, because an empty queue says nothing about the service.
    quiet_at: Option<Instant>,
}

impl Gate {
    pub(super) fn new(outage: Outage) -> Self {
        Self {
            mode: Mode::Running,
            readiness: Readiness::Proven,
            circuit: None,
            trial: None,
            outage,
            quiet_at: None,
        }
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

    fn needs_trial(&self) -> bool {
        self.readiness != Readiness::Proven || self.circuit.is_some()
    }

    /// Returns true if a circuit is not closed, and nothing else holds up its trial.
    pub(super) fn awaits_circuit(&self) -> bool {
        self.circuit.is_some() && self.mode == Mode::Running && self.readiness != Readiness::NotReady
    }

    /// Returns the next time at which a reason to keep the gate closed ends by itself.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let trial = self.trial.as_ref().filter(|_| self.needs_trial()).map(|trial| trial.until);
        let ahead = |time: Option<Instant>| time.filter(|time| *time > now);
        earliest(ahead(self.circuit), earliest(ahead(trial), ahead(self.outage.next_start())))
    }

    pub(super) fn admission(&self, now: Instant) -> Admission {
        if self.mode != Mode::Running || self.readiness == Readiness::NotReady {
            Admission::None
        } else if !self.needs_trial() && self.outage.next_start().is_none() {
            Admission::All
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
            _ if self.quiet_at.is_some() => Status::Throttled(ThrottleReason::SuspectedOutage),
            Mode::Running => Status::Running,
        }
    }

    /// Returns the reason for the trial that runs, if the other messages wait for it.
    pub(super) fn trial_reason(&self) -> Option<StallReason> {
        let reason = if self.circuit.is_some() { StallReason::CircuitOpen } else { StallReason::NotReady };
        (self.trial.is_some() && self.needs_trial()).then_some(reason)
    }

    pub(super) fn quiet_at(&self) -> Option<Instant> {
        self.quiet_at
    }

    /// Records that no call runs.
    pub(super) fn note_quiet(&mut self, now: Instant) {
        self.quiet_at.take_if(|at| *at <= now);
    }

    pub(super) fn is_dead_lettering(&self) -> bool {
        self.outage.is_dead_lettering()
    }

    pub(super) fn start(&mut self, number: u64, now: Instant) {
        self.trial = self.needs_trial().then(|| Trial { number, until: after(now, TRIAL_LIMIT) });
        self.outage.start(now);
    }

    /// Records a result. Returns a delay if the message is postponed.
    pub(super) fn finish(&mut self, number: u64, result: CallResult, now: Instant) -> Option<Duration> {
        // Another message may be the trial by now.
        self.trial.take_if(|trial| trial.number == number);
        match result {
            CallResult::Success => {
                self.outage.succeed();
                self.quiet_at = None;
                if self.readiness == Readiness::Unproven {
                    self.readiness = Readiness::Proven;
                }
            }
            CallResult::Failure { position, evidence } => {
                let delay = self.outage.fail(number, position, evidence, now);
                if self.outage.next_start().is_some() {
                    self.quiet_at = self.quiet_at.max(Some(after(now, delay.unwrap_or_default() + QUIET)));
                }
                return delay;
            }
            CallResult::Inconclusive => {}
            CallResult::Skipped => self.outage.skip(now),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::{Admission, CallResult, Gate, Mode, Outage, TRIAL_LIMIT};
    use crate::clock::{Clock, SystemClock};

    #[test]
    fn a_service_that_is_ready_again_gets_one_message_at_a_time_until_one_succeeds() {
        let (mut gate, now) = (Gate::new(Outage::Unwatched), SystemClock.now());
        gate.observe(false, None);
        assert_eq!(gate.admission(now), Admission::None);
        gate.observe(true, None);
        for (number, result) in [(0, CallResult::Inconclusive), (1, CallResult::Success)] {
            assert_eq!(gate.admission(now), Admission::One);
            gate.start(number, now);
            gate.finish(7, CallResult::Inconclusive, now);
            assert_eq!((gate.admission(now), gate.deadline(now)), (Admission::None, Some(now + TRIAL_LIMIT)));
            gate.finish(number, result, now);
        }
        assert_eq!(gate.admission(now), Admission::All);
    }

    #[test]
    fn an_open_circuit_closes_the_gate_for_a_while_and_a_stop_for_good() {
        let (mut gate, now) = (Gate::new(Outage::Unwatched), SystemClock.now());
        let later = now + TRIAL_LIMIT;
        gate.observe(true, Some(later));
        assert_eq!((gate.admission(now), gate.admission(later)), (Admission::None, Admission::One));
        gate.set_mode(Mode::Stopping);
        gate.set_mode(Mode::Running);
        assert_eq!(gate.admission(later), Admission::None);
    }
}
