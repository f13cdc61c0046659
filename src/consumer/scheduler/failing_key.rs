//! Describes a key whose messages wait behind a failed one.

use std::fmt;

use crate::consumer::in_flight::InFlight;
use crate::consumer::streak::Streak;
use crate::source::Cause;

/// The number of characters of a key that the log shows.
const LONGEST_TEXT: usize = 100;

/// A key whose first message is retried in place.
pub(in crate::consumer) struct FailingKey {
    pub(in crate::consumer) streak: Streak,
    text: Option<String>,
    id: String,
    error: Cause,
}

impl FailingKey {
    pub(super) fn new(in_flight: &InFlight, error: &Cause, streak: Streak) -> Self {
        let text = in_flight.key_text.as_ref().map(|text| text.chars().take(LONGEST_TEXT).collect());
        Self { streak, text, id: in_flight.message.id().to_owned(), error: error.clone() }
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
