//! The time from which a stored message is ready, and the error and the retry for which it waits.
//!
//! Only brokers that list delayed messages store the error. It is a header there, which neither a handler nor a listing sees.

use std::num::NonZeroU64;
use std::time::{Duration, SystemTime};

use super::{HeaderValue, Message};
use crate::error::text::shorten;

/// The length at which the error is cut. A retry must fit wherever a dead letter does.
const MAX_ERROR_CHARACTERS: usize = 250;

impl Message {
    pub(crate) const LAST_ERROR: &str = "windlass-last-error";

    /// The header with the time at which a retry is due that a consumer has returned to its queue, in Unix milliseconds.
    const RETRY_AT: &str = "windlass-retry-at";

    /// Returns the time of the publish or the end of the last delay, if the broker reports it.
    pub(crate) fn ready_at(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(self.ready_at?.get()))
    }

    /// Sets the time of the publish, or the end of the last delay. For authors of a driver: a
    /// [list](crate::live::WaitingMessage::due_at) of delayed messages shows it.
    #[must_use]
    pub fn with_ready_at(self, time: Option<SystemTime>) -> Self {
        let since_epoch = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        self.with_ready_at_millis(since_epoch.and_then(|time| time.as_millis().try_into().ok()))
    }

    /// Takes milliseconds since the Unix epoch.
    pub(crate) fn with_ready_at_millis(self, millis: Option<u64>) -> Self {
        Self { ready_at: millis.and_then(NonZeroU64::new), ..self }
    }

    /// Returns the value of the header [`RETRY_AT`](Self::RETRY_AT). A first attempt ignores it, because a program that does
    /// not know the header can copy it.
    #[inline]
    pub(crate) fn retry_at(&self) -> Option<u64> {
        if self.attempt == 1 {
            return None;
        }
        self.headers().get(Self::RETRY_AT)?.as_i64()?.try_into().ok()
    }

    pub(crate) fn with_retry_at(self, millis: u64) -> Self {
        self.with_header(Self::RETRY_AT, i64::try_from(millis).unwrap_or(i64::MAX))
    }

    /// Undoes [`with_retry_at`](Self::with_retry_at), and returns its time.
    #[inline]
    pub(crate) fn take_retry_at(&mut self) -> Option<u64> {
        let millis = self.retry_at()?;
        *self = self.clone().edit(|content| drop(content.headers.remove(Self::RETRY_AT)));
        Some(millis)
    }

    /// Returns the cause of the last retry or postponement.
    pub(crate) fn last_error(&self) -> Option<&str> {
        self.content.last_error.as_deref()
    }

    pub(crate) fn with_last_error(self, error: String) -> Self {
        let error = shorten(&error, MAX_ERROR_CHARACTERS);
        self.edit(|content| content.last_error = Some(error.into()))
    }

    /// Returns the message in the form in which a retry is stored.
    #[cfg(any(feature = "kafka", feature = "postgres", feature = "redis", feature = "sqlite"))]
    pub(crate) fn with_error_header(&self) -> Self {
        self.last_error()
            .into_iter()
            .fold(self.clone(), |copy, error| copy.with_header(Self::LAST_ERROR, error))
    }

    /// Undoes [`with_error_header`](Self::with_error_header).
    pub(crate) fn without_error_header(self) -> Self {
        if self.headers().get(Self::LAST_ERROR).is_none() {
            return self;
        }
        self.edit(|content| {
            let error = content.headers.remove(Self::LAST_ERROR);
            content.last_error = error.as_ref().and_then(HeaderValue::as_str).map(Into::into);
        })
    }
}
