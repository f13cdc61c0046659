//! The ways to settle a message, and the cause that a nack carries.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::backoff::Backoff;
use crate::error::text::cut;

/// The pauses of a worker or a stream's loop after messages that returned at once, in a row. Without them, one such message
/// could keep it busy.
pub(crate) const REQUEUE_PAUSES: Backoff =
    Backoff::new(Duration::from_millis(10)).with_max(Duration::from_secs(1));

/// The number of immediate retries of a message that get no backoff. A BullMQ job without a backoff has such retries.
pub(crate) const FREE_RETRIES: u32 = 10;

/// A way to settle a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settlement {
    /// Deletes the message from the queue.
    Ack,
    /// Retries, dead-letters or requeues the message.
    Nack(Nack),
}

impl From<Nack> for Settlement {
    fn from(nack: Nack) -> Self {
        Self::Nack(nack)
    }
}

impl fmt::Display for Settlement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ack => f.write_str("ack"),
            Self::Nack(nack) => nack.fmt(f),
        }
    }
}

/// A settlement other than an ack: a retry, a dead letter or a requeue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Nack {
    /// Delivers the message again, as the next attempt.
    Retry {
        /// The delay before the next attempt. With `None`, a consumer takes it from its
        /// [`RetryPolicy`](crate::consumer::RetryPolicy). Without a consumer, the message is retried at once.
        delay: Option<Duration>,
        /// The reason.
        cause: Cause,
    },
    /// Moves the message to the dead-letter queue, or deletes it if the source
    /// [discards dead letters](super::SourceOptions::with_discard_dead_letters).
    DeadLetter {
        /// The reason. The dead letter has it in its headers.
        cause: Cause,
    },
    /// Returns the message to the queue at once. This is not a new attempt, except on SQS and NATS.
    RequeueNow {
        /// The reason.
        cause: Cause,
    },
    /// Delivers the message again after a delay, as the same attempt. On SQS and NATS, only the same source knows that.
    #[non_exhaustive]
    RequeueAfter {
        /// The delay.
        delay: Duration,
        /// The reason.
        cause: Cause,
    },
}

impl Nack {
    /// Creates a [`Retry`](Self::Retry) with a delay from the retry policy.
    pub fn retry(cause: impl Into<Cause>) -> Self {
        Self::Retry { delay: None, cause: cause.into() }
    }

    /// Creates a [`Retry`](Self::Retry) with this delay. A consumer's retry policy still limits the number of retries.
    /// [`requeue_after`](Self::requeue_after) has no limit.
    pub fn retry_after(delay: Duration, cause: impl Into<Cause>) -> Self {
        Self::Retry { delay: Some(delay), cause: cause.into() }
    }

    /// Creates a [`DeadLetter`](Self::DeadLetter).
    pub fn dead_letter(cause: impl Into<Cause>) -> Self {
        Self::DeadLetter { cause: cause.into() }
    }

    /// Creates a [`RequeueNow`](Self::RequeueNow).
    pub fn requeue_now(cause: impl Into<Cause>) -> Self {
        Self::RequeueNow { cause: cause.into() }
    }

    /// Creates a [`RequeueAfter`](Self::RequeueAfter).
    pub fn requeue_after(delay: Duration, cause: impl Into<Cause>) -> Self {
        Self::RequeueAfter { delay, cause: cause.into() }
    }

    /// Returns the time for which a source must hide the message. Zero for a nack without a delay.
    pub fn delay(&self) -> Duration {
        match self {
            Self::Retry { delay, .. } => delay.unwrap_or_default(),
            Self::RequeueAfter { delay, .. } => *delay,
            Self::RequeueNow { .. } | Self::DeadLetter { .. } => Duration::ZERO,
        }
    }

    /// Returns true if the message returns to the queue without a delay.
    pub(crate) fn is_immediate(&self) -> bool {
        self.delay().is_zero() && !matches!(self, Self::DeadLetter { .. })
    }

    /// Returns the reason.
    pub fn cause(&self) -> &Cause {
        match self {
            Self::Retry { cause, .. }
            | Self::DeadLetter { cause }
            | Self::RequeueNow { cause }
            | Self::RequeueAfter { cause, .. } => cause,
        }
    }
}

impl fmt::Display for Nack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retry { delay: Some(delay), cause } => write!(f, "retry in {delay:?} ({cause})"),
            Self::Retry { delay: None, cause } => write!(f, "retry ({cause})"),
            Self::DeadLetter { cause } => write!(f, "dead-letter ({cause})"),
            Self::RequeueNow { cause } => write!(f, "requeue ({cause})"),
            Self::RequeueAfter { delay, cause } => write!(f, "requeue in {delay:?} ({cause})"),
        }
    }
}

/// The reason for a [`Nack`]: a short code for programs, and a detail for people.
///
/// ```
/// use windlass::source::Cause;
///
/// let cause = Cause::new("terminal").with_detail("card declined");
/// assert_eq!(cause.code(), "terminal");
/// assert_eq!(cause.to_string(), "terminal: card declined");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cause {
    code: Cow<'static, str>,
    detail: Option<Arc<str>>,
    kind: Option<Arc<str>>,
}

impl Cause {
    /// Creates a cause. The code is cut after 128 bytes.
    pub fn new(code: impl Into<Cow<'static, str>>) -> Self {
        let mut code = code.into();
        if code.len() > 128 {
            code = Cow::Owned(cut(&code, 128).to_owned());
        }
        Self { code, detail: None, kind: None }
    }

    /// Adds a detail. It is cut after 1,024 bytes, so that brokers can carry it in a header.
    #[must_use]
    pub fn with_detail(mut self, detail: impl AsRef<str>) -> Self {
        self.detail = Some(Arc::from(cut(detail.as_ref(), 1_024)));
        self
    }

    /// Adds the kind of the message. It is cut after 255 bytes.
    pub(crate) fn with_kind(mut self, kind: &str) -> Self {
        self.kind = Some(Arc::from(cut(kind, 255)));
        self
    }

    /// Returns the kind of the message, if a consumer with a router has dead-lettered it.
    pub fn kind(&self) -> Option<&str> {
        self.kind.as_deref()
    }

    /// Returns the code.
    pub fn code(&self) -> &str {
        &self.code
    }

    /// Returns the detail.
    pub fn detail(&self) -> Option<&str> {
        self.detail.as_deref()
    }
}

impl From<&'static str> for Cause {
    fn from(code: &'static str) -> Self {
        Self::new(code)
    }
}

impl From<String> for Cause {
    fn from(code: String) -> Self {
        Self::new(code)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.detail() {
            Some(detail) => write!(f, "{}: {detail}", self.code),
            None => f.write_str(&self.code),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Cause;

    #[test]
    fn a_long_detail_is_cut_between_characters() {
        let cause = Cause::new("terminal").with_detail("é".repeat(1_000));
        assert_eq!(cause.detail().map(str::len), Some(1_024));
        let cause = Cause::new("terminal").with_detail(format!("x{}", "é".repeat(1_000)));
        assert_eq!(cause.detail().map(str::len), Some(1_023));
    }
}
