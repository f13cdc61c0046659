//! Describes a key whose messages wait behind a failed one.

use std::fmt;
use std::time::Instant;

use crate::consumer::in_flight::InFlight;
use crate::source::Cause;

/// A key whose first message is retried in place.
pub(in crate::consumer) struct FailingKey {
    /// The time of the first failure.
    pub(in crate::consumer) since: Instant,
    text: Option<String>,
    id: String,
    error: Cause,
}

impl FailingKey {
    pub(super) fn new(in_flight: &InFlight, error: &Cause, since: Instant) -> Self {
        Self {
            since,
            text: in_flight.key_text.clone(),
            id: in_flight.message.id().to_owned(),
            error: error.clone(),
        }
    }
}

impl fmt::Display for FailingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { text, id, error, .. } = self;
        match text {
            Some(text) => {
                write!(f, "the message {id:?} holds the key {text:?}, and its last error is {error}")
            }
            None => write!(f, "the message {id:?} holds its key, and its last error is {error}"),
        }
    }
}
