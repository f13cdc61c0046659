//! Decides if a publish has failed, or has an unknown outcome.

use std::time::Instant;

use crate::clock::{Clock, SystemClock, within};
use crate::error::{Error, ErrorKind};

/// Returns true if the broker may have stored a message despite this error.
pub(crate) fn is_unknown(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Other)
}

/// Returns the error for the caller of a message that was sent.
pub(crate) fn after_sending(error: Error) -> Error {
    if is_unknown(&error) { Error::new(ErrorKind::Unconfirmed, "publish").with_source(error) } else { error }
}

pub(super) fn until<F: Future>(end: Instant, work: F) -> impl Future<Output = Option<F::Output>> {
    within(&SystemClock, end.saturating_duration_since(SystemClock.now()), work)
}

pub(super) fn not_answered() -> Error {
    Error::new(ErrorKind::Unconfirmed, "publish").with_message("the broker did not answer in time")
}

pub(super) fn not_sent() -> Error {
    let text = "not sent in time; the broker does not answer, or accepts no messages";
    Error::new(ErrorKind::Disconnected, "publish").with_message(text)
}
