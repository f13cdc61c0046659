//! Says in the log and in a metric when and why a consumer holds back.

use std::sync::Arc;
use std::time::Instant;

use super::status::{PauseReason, Status, ThrottleReason};

pub(super) struct Announcer {
    queue: Arc<str>,
    /// The current reason, and the time at which it began.
    current: Option<(&'static str, Instant)>,
}

/// Returns the name of the reason to hold back, and its explanation.
fn reason(status: Status) -> Option<(&'static str, &'static str)> {
    Some(match status {
        Status::Paused(PauseReason::Requested) => ("paused", "it was paused"),
        Status::Paused(PauseReason::NotReady) => ("not_ready", "its service is not ready"),
        Status::Paused(PauseReason::CircuitOpen) => ("circuit_open", "a circuit breaker is open"),
        Status::Throttled(ThrottleReason::SuspectedOutage) => {
            ("suspected_outage", "20 messages failed in a row, so it starts 50 a second until one succeeds")
        }
        Status::Throttled(ThrottleReason::SuspectMessage) => {
            ("suspect_message", "a message may be killing the process, and is handled alone")
        }
        Status::Running | Status::Stopping | Status::Stopped => return None,
    })
}

impl Announcer {
    pub(super) fn new(queue: Arc<str>) -> Self {
        Self { queue, current: None }
    }

    pub(super) fn announce(&mut self, status: Status, now: Instant) {
        let (queue, next) = (&*self.queue, reason(status));
        if next.map(|(reason, _)| reason) == self.current.map(|(reason, _)| reason) {
            return;
        }
        if let Some((reason, since)) = self.current.take() {
            #[cfg(feature = "metrics")]
            crate::metrics::count_holding_back(queue, reason, false);
            if status == Status::Running {
                tracing::info!(queue, reason, lasted = ?(now - since), "the consumer no longer holds back");
            }
        }
        if let Some((reason, explanation)) = next {
            self.current = Some((reason, now));
            #[cfg(feature = "metrics")]
            crate::metrics::count_holding_back(queue, reason, true);
            if status == Status::Paused(PauseReason::Requested) {
                tracing::info!(queue, reason, "the consumer holds back: {explanation}");
            } else {
                tracing::warn!(queue, reason, "the consumer holds back: {explanation}");
            }
        }
    }
}
