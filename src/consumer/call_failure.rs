//! A failed call, as the log and the watchdog see it.

use std::time::{Duration, Instant};

use crate::error::Chain;
use crate::handler::HandlerError;
use crate::source::{Cause, Nack};

/// The error of a call that leaves its message unfinished, or has used up its retries.
pub(crate) struct CallFailure {
    pub(super) cause: Cause,
    /// The time after which the call has timed out. Zero for any other error.
    hung_for: Duration,
}

impl CallFailure {
    /// Describes a nack. `error` is that of the handler, which a cause from `on_result` may leave out.
    pub(crate) fn new(nack: &Nack, error: Option<&HandlerError>) -> Self {
        let cause = match (nack.cause().clone(), error) {
            (cause, Some(error)) if cause.detail().is_none() => cause.with_detail(Chain(error).to_string()),
            (cause, _) => cause,
        };
        let hung_for =
            if let Some(HandlerError::Timeout { after }) = error { *after } else { Duration::ZERO };
        Self { cause, hung_for }
    }

    /// Returns the time from which a call that has ended `now` counts as failing. After a timeout, that is its start.
    pub(super) fn began(&self, now: Instant) -> Instant {
        now.checked_sub(self.hung_for).unwrap_or(now)
    }
}
