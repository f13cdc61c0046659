//! Decides how a message is settled, from its result and the policy. Consumers and streams share this.
//!
//! Does no I/O, takes no lock, and reads no clock. `settle.rs` carries the verdict out.

use std::time::{Duration, Instant, SystemTime};

use super::on_result::default_nack;
use crate::error::Chain;
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::{CircuitState, HandlerError, Outcome};
use crate::message::Message;
use crate::source::crashes::PoisonIds;
use crate::source::{Capabilities, Cause, Nack, Settlement, expiry, within_retention};

/// The delay of a message that its route has no room for. Without one, it would return in front of the other kinds.
const BUSY_ROUTE_DELAY: Duration = Duration::from_secs(1);

/// The outcome of a message, and the settlement that follows from it.
pub(super) struct Verdict {
    pub(super) outcome: Outcome,
    pub(super) settlement: Settlement,
    /// `Some` if the call has failed, and the program has not ended the message for that.
    pub(super) failure: Option<Box<CallFailure>>,
}

/// The error of a call that leaves its message unfinished, or has used up its retries.
pub(super) struct CallFailure {
    pub(super) cause: Cause,
    /// The time after which the call has timed out. Zero for any other error.
    hung_for: Duration,
}

/// All that decides a settlement, besides the result and the message.
pub(super) struct Policy<'a> {
    /// `None` for the `nack` of a stream's loop, which times and limits its retries by itself.
    pub(super) retries: Option<&'a RetryPolicy>,
    pub(super) queue: &'a str,
    pub(super) broker: Capabilities,
    pub(super) poison_ids: &'a PoisonIds,
    pub(super) is_ready: bool,
    /// True if the concurrency limit of the message's route allows no further one to wait.
    pub(super) is_route_full: bool,
    /// The state of the circuit breakers that the consumer knows.
    pub(super) circuit: CircuitState,
    pub(super) now: SystemTime,
    /// The first message of the batch that has failed. The others get its jitter, so that they return together.
    pub(super) jitter_of: &'a Message,
    /// The kind that a router has found, for the record of a dead letter.
    pub(super) kind: Option<&'a str>,
}

/// Returns the verdict on a message for which `on_result`, or its default, has `chosen` a settlement.
///
/// An ack is final. A nack passes these rules, in this order:
///
/// 1. While the service is known to be away or busy, a failure uses no attempt, unless the program has decided on it.
/// 2. The retry policy gives a retry its delay, or dead-letters the message after its last attempt.
/// 3. A message that an operator has named, or that would expire or be deleted before it is due, is dead-lettered.
pub(super) fn decide(
    outcome: Outcome,
    chosen: Settlement,
    message: &Message,
    policy: &Policy<'_>,
) -> Verdict {
    let Settlement::Nack(chosen) = chosen else { return Verdict::new(outcome, Settlement::Ack) };
    let error = if let Outcome::Failed(error) = &outcome { Some(error) } else { None };
    let failure = CallFailure::of(error, &chosen).map(Box::new);
    let nack = match policy.retries {
        None => chosen,
        Some(retries) => error
            .and_then(|error| wait_for_service(error, &chosen, message, retries, policy))
            .unwrap_or_else(|| retries.apply(chosen, message, policy.jitter_of, policy.broker)),
    };
    let nack = policy.poison_ids.end_if_named(nack, message);
    let nack = expiry::before_deadline(nack, message, policy.queue, policy.now);
    let nack = within_retention(nack, message, policy.now);
    let nack = match (nack, policy.kind) {
        (Nack::DeadLetter { cause }, Some(kind)) => Nack::dead_letter(cause.with_kind(kind)),
        (nack, _) => nack,
    };
    Verdict { outcome, settlement: nack.into(), failure }
}

/// Returns the requeue that replaces a nack, if the service is known to be away or busy, and the program has left the
/// nack open.
///
/// A nack is *left open* if it is a retry of a transient error without its own delay, or the default nack for exhausted
/// retries, an open circuit or a full route. Any other counts as a decision of the program, and stays.
fn wait_for_service(
    error: &HandlerError,
    chosen: &Nack,
    message: &Message,
    retries: &RetryPolicy,
    policy: &Policy<'_>,
) -> Option<Nack> {
    let is_left_open = match (error, chosen) {
        (_, Nack::Retry { delay: None, .. }) => error.is_transient(),
        (HandlerError::RetryExhausted { .. } | HandlerError::CircuitOpen { .. }, _) => {
            *chosen == default_nack(error)
        }
        (HandlerError::BackpressureReject | HandlerError::Dropped, _) => {
            policy.is_route_full && *chosen == default_nack(error)
        }
        _ => false,
    };
    match error {
        _ if !is_left_open => None,
        HandlerError::BackpressureReject | HandlerError::Dropped if !matches!(chosen, Nack::Retry { .. }) => {
            Some(Nack::requeue_after(BUSY_ROUTE_DELAY, chosen.cause().clone()))
        }
        HandlerError::CircuitOpen { retry_after } => match policy.circuit {
            CircuitState::Closed => None,
            // Nothing starts until the circuit closes, which can be earlier than the error says.
            CircuitState::Open => Some(Nack::requeue_now("circuit_open")),
            // The circuit seeks a new message for its trial. This one waits as after a failure, so that it is not requeued in a loop.
            CircuitState::HalfOpen => {
                let delay = retries.delay(message, message, policy.broker);
                Some(Nack::requeue_after(delay.max(*retry_after), "circuit_open"))
            }
        },
        _ if !policy.is_ready && retries.allows_extra_calls(message) => Some(Nack::requeue_now("not_ready")),
        // A codec can know that its service is down, as a schema registry can be.
        _ => error.outage_delay().map(|delay| {
            Nack::requeue_after(
                delay,
                Cause::new("codec_unavailable").with_detail(chosen.cause().to_string()),
            )
        }),
    }
}

impl Verdict {
    /// Returns a verdict that no rule changes.
    pub(super) fn new(outcome: Outcome, settlement: impl Into<Settlement>) -> Self {
        Self { outcome, settlement: settlement.into(), failure: None }
    }

    /// Returns the verdict that holds if the consumer stops before the message has a result.
    #[inline]
    pub(super) fn interrupted(outcome: Outcome) -> Self {
        Self::new(outcome, Nack::requeue_now("shutting_down"))
    }

    /// Returns the nack of a message that will be delivered again.
    pub(super) fn returning(&self) -> Option<&Nack> {
        match &self.settlement {
            Settlement::Ack | Settlement::Nack(Nack::DeadLetter { .. }) => None,
            Settlement::Nack(nack) => Some(nack),
        }
    }
}

impl CallFailure {
    /// Returns the failure of a call, unless the program has chosen to postpone its message without an error, or to end it.
    fn of(error: Option<&HandlerError>, chosen: &Nack) -> Option<Self> {
        let error = error.filter(|error| error.is_transient());
        let has_failed = match chosen {
            Nack::Retry { .. } => true,
            Nack::DeadLetter { .. } => matches!(error, Some(HandlerError::RetryExhausted { .. })),
            Nack::RequeueNow { .. } | Nack::RequeueAfter { .. } => error.is_some(),
        };
        // A cause from `on_result` may leave the error out.
        let cause = match (has_failed.then(|| chosen.cause().clone())?, error) {
            (cause, Some(error)) if cause.detail().is_none() => cause.with_detail(Chain(error).to_string()),
            (cause, _) => cause,
        };
        let hung_for =
            if let Some(HandlerError::Timeout { after }) = error { *after } else { Duration::ZERO };
        Some(Self { cause, hung_for })
    }

    /// Returns the time from which a call that has ended `now` counts as failing. After a timeout, that is its start.
    pub(super) fn began(&self, now: Instant) -> Instant {
        now.checked_sub(self.hung_for).unwrap_or(now)
    }
}

#[test]
fn endless_retries_end_with_a_dead_letter_before_any_retention() {
    let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    for retention in [1, 60, 3_600, 86_400, 14 * 86_400].map(Duration::from_secs) {
        let mut message = Message::new("").with_ready_at(Some(start)).with_retention(Some(retention));
        let mut age = Duration::ZERO;
        let cause = loop {
            let retry =
                RetryPolicy::forever().apply(Nack::retry("busy"), &message, &message, Capabilities::new());
            match within_retention(retry, &message, start + age) {
                Nack::DeadLetter { cause } => break cause,
                retry => age += retry.delay(),
            }
            assert!(age < retention, "{retention:?}");
            message = message.clone().with_attempt(message.attempt() + 1);
        };
        assert_eq!(cause.to_string(), "would_expire: busy");
    }
}
