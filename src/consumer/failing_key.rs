//! Describes a key whose messages wait behind a failed one.

use std::fmt;

use super::streak::Streak;
use crate::message::Message;
use crate::source::Cause;

/// The number of characters of a key that the log shows.
const LONGEST_TEXT: usize = 100;

/// An ordered key whose first message waits for a retry.
pub(super) struct FailingKey {
    pub(super) streak: Streak,
    /// True if the program has only postponed the message, without a failure.
    pub(super) is_postponed: bool,
    text: Option<String>,
    id: String,
    error: Cause,
}

impl FailingKey {
    pub(super) fn new(text: Option<&str>, message: &Message, error: &Cause, streak: Streak) -> Self {
        let text = text.map(|text| text.chars().take(LONGEST_TEXT).collect());
        Self { streak, is_postponed: false, text, id: message.id().to_owned(), error: error.clone() }
    }
}

impl fmt::Display for FailingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { text, id, error, .. } = self;
        match text {
            Some(text) => {
                write!(f, "the failing message {id:?} is blocking the key {text:?}; last error: {error}")
            }
            None => write!(
                f,
                "the failing message {id:?} is blocking later messages with its key; last error: \
                 {error}"
            ),
        }
    }
}
