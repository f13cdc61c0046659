//! Describes a key whose messages wait behind a failed one.

use std::fmt;
use std::time::Instant;

use super::streak::{Streak, is_long};
use crate::message::Message;
use crate::source::Cause;
use crate::source::crashes::removal_advice;

/// The number of characters of a key that the log shows.
const LONGEST_TEXT: usize = 100;

/// An ordered key whose first message waits for a retry.
pub(in crate::consumer) struct FailingKey {
    pub(in crate::consumer) streak: Streak,
    /// True if the program has only postponed the message, without a failure.
    pub(in crate::consumer) is_postponed: bool,
    text: Option<String>,
    id: String,
    advice: String,
    error: Cause,
}

impl FailingKey {
    pub(in crate::consumer) fn new(
        text: Option<&str>,
        message: &Message,
        error: &Cause,
        streak: Streak,
    ) -> Self {
        let text = text.map(|text| crate::error::text::shorten(text, LONGEST_TEXT));
        let (id, advice) = (message.stable_id().into_owned(), removal_advice(message));
        Self { streak, is_postponed: false, text, id, advice, error: error.clone() }
    }

    /// Returns true if the key has been failing for as long as a stall takes.
    pub(in crate::consumer) fn is_lasting(&self, now: Instant) -> bool {
        is_long(self.streak.since, now)
    }
}

impl fmt::Display for FailingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { text, id, advice, error, .. } = self;
        match text {
            Some(text) => write!(f, "the failing message {id:?} is blocking the key {text:?}")?,
            None => write!(f, "the failing message {id:?} is blocking later messages with its key")?,
        }
        write!(f, "; last error: {error}; {advice}")
    }
}
