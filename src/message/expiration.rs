//! The time after which a message must not be handled.
//!
//! An expiration is a duration, by which the broker removes a message from its queue. It ends with the first copy. So the
//! publisher also stores the deadline in a header, which retries and dead letters keep, and which consumers obey.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::amqp::Properties;
use super::{HeaderValue, Headers, Message};
use crate::error::{Error, ErrorKind, Result};

impl Message {
    /// The header with the deadline, in milliseconds since the Unix epoch.
    pub(crate) const EXPIRES_AT: &str = "windlass-expires-at";

    /// The header in which a copy has the `expiration` of its original on RabbitMQ.
    pub(crate) const EXPIRATION: &str = "windlass-expiration";

    /// Lets the message expire this long after it is published. Only on RabbitMQ and in memory.
    ///
    /// No consumer or stream starts to handle an expired message. It becomes a dead letter with the cause `expired`
    /// instead, as does one whose retry would be due too late. A call that has begun is not interrupted.
    ///
    /// ```
    /// use std::time::Duration;
    /// use windlass::Message;
    ///
    /// let quote = Message::new("17.50").with_expiration(Duration::from_secs(30));
    /// assert_eq!(quote.expiration(), Some(Duration::from_secs(30)));
    /// ```
    ///
    /// This also sets the `expiration` property of AMQP 0-9-1, rounded up to whole milliseconds, so the broker removes a
    /// message that expires in its queue. A queue from `create_queue` keeps it as a dead letter. Any other queue passes it
    /// to its dead-letter exchange, or else discards it. With zero, RabbitMQ delivers the message only if a consumer is
    /// waiting.
    ///
    /// The [deadline](Self::expires_at) comes from the publisher's clock, so keep the clocks of your hosts in sync.
    ///
    /// Publishing fails with `Unsupported` on other brokers, through an outbox, and with a delay. It fails with `Invalid`
    /// beyond 3,650 days, or about 49 days over `amqp10://`.
    #[doc(alias("ttl", "with_ttl", "with_expiry", "time_to_live"))]
    #[must_use]
    pub fn with_expiration(self, expiration: Duration) -> Self {
        self.edit(|content| content.expiration = Some(expiration))
    }

    /// Returns the time that [`with_expiration`](Self::with_expiration) has set.
    ///
    /// `None` for a received message, which has a [deadline](Self::expires_at) instead.
    pub fn expiration(&self) -> Option<Duration> {
        self.content.expiration
    }

    /// Returns the time at which a received message expires. If its producer has only set RabbitMQ's `expiration`, that
    /// counts from the first receipt.
    ///
    /// Retries keep this deadline, but a message that you publish again or forward does not. To pass it on, call
    /// [`with_expiration`](Self::with_expiration) with the time that is left.
    #[doc(alias("deadline"))]
    #[inline]
    pub fn expires_at(&self) -> Option<SystemTime> {
        read_deadline(self.headers())
    }

    /// Prepares a message that the program publishes: it has the deadline of its own expiration, or none. The copy of a
    /// command stays as it is.
    #[inline]
    pub(crate) fn with_own_deadline(self, now: impl FnOnce() -> SystemTime) -> Self {
        match self.expiration() {
            None if self.is_copy() => self,
            // A deadline would have passed before any call. The broker decides whether a consumer is waiting.
            None | Some(Duration::ZERO) => self.without_deadline(),
            Some(expiration) => self
                .without_deadline()
                .edit(|content| limit_deadline(&mut content.headers, now(), expiration)),
        }
    }

    /// Removes the deadline of a received message, and the expiration from which its next consumer would get a new one.
    #[inline]
    pub(crate) fn without_deadline(mut self) -> Self {
        if let Some(properties) = self.metadata::<Properties>()
            && properties.for_copies.expiration.is_some()
        {
            let mut properties = properties.clone();
            properties.for_copies.expiration = None;
            self = self.with_metadata(properties);
        }
        let names = [Self::EXPIRES_AT, Self::EXPIRATION];
        if names.iter().all(|name| self.headers().get(name).is_none()) {
            return self;
        }
        self.edit(|content| names.iter().for_each(|name| drop(content.headers.remove(name))))
    }

    /// Prepares a dead letter to return to its queue with its deadline. On RabbitMQ, a deadline holds only beside an
    /// expiration, which the broker removes if it moves the message itself.
    pub(crate) fn keeping_deadline(self, now: SystemTime) -> Self {
        match self.expires_at() {
            Some(deadline) if self.headers().get(Self::EXPIRATION).is_none() => {
                let left = deadline.duration_since(now).unwrap_or_default();
                self.with_header(Self::EXPIRATION, left.as_millis().to_string())
            }
            _ => self,
        }
    }

    /// Returns the message as a consumer gets it.
    pub(crate) fn without_expiration(self) -> Self {
        if self.expiration().is_none() { self } else { self.edit(|content| content.expiration = None) }
    }
}

#[inline]
fn read_deadline(headers: &Headers) -> Option<SystemTime> {
    let millis = match headers.get(Message::EXPIRES_AT)? {
        HeaderValue::Text(text) => text.parse().ok()?,
        number => number.as_i64()?.try_into().ok()?,
    };
    UNIX_EPOCH.checked_add(Duration::from_millis(millis))
}

/// Returns the expiration that a copy has in its header.
pub(crate) fn withheld_expiration(headers: &Headers) -> Option<Duration> {
    headers.get(Message::EXPIRATION)?.as_str()?.parse().ok().map(Duration::from_millis)
}

/// Stores the deadline of an `expiration` that starts `now`, unless the headers have an earlier one.
pub(crate) fn limit_deadline(headers: &mut Headers, now: SystemTime, expiration: Duration) {
    let latest = now.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_add(expiration);
    let stored = read_deadline(headers).and_then(|stored| stored.duration_since(UNIX_EPOCH).ok());
    if stored.is_none_or(|stored| latest < stored) {
        headers.insert(Message::EXPIRES_AT, i64::try_from(latest.as_millis()).unwrap_or(i64::MAX));
    }
}

/// Returns `Unsupported` if the message has an expiration, which would be lost because of `cause`.
pub(crate) fn refuse_expiration(operation: &'static str, message: &Message, cause: &str) -> Result<()> {
    message.expiration().map_or(Ok(()), |_| Err(unsupported(operation, cause)))
}

/// Returns the error of a broker whose messages cannot expire.
pub(crate) fn cannot_expire() -> Error {
    unsupported("publish", "only RabbitMQ supports per-message expiration")
}

fn unsupported(operation: &'static str, cause: &str) -> Error {
    Error::new(ErrorKind::Unsupported, operation).with_message(format!(
        "{cause}; instead of `with_expiration`, put a deadline in the message, and check it in the handler"
    ))
}
