//! The record that a dead letter has in its headers, and the log line that names its destination.
//!
//! The header names are a stored format: messages in queues keep them across releases.

use std::time::{Duration, SystemTime};

use super::Cause;
use crate::message::{HeaderValue, Headers, Message};

const CAUSE: &str = "windlass-cause";
const DETAIL: &str = "windlass-cause-detail";
const KIND: &str = "windlass-cause-kind";
const ATTEMPTS: &str = "windlass-attempts";
const QUEUE: &str = "windlass-origin-queue";
const TOPIC: &str = "windlass-origin-topic";
const AT: &str = "windlass-dead-lettered-at";
const PENDING: &str = "windlass-dead-letter-pending";

/// The record on a dead-lettered message: why, after how many attempts, from which queue, and when.
///
/// It is stored in the headers `windlass-cause`, `windlass-cause-detail`, `windlass-cause-kind`, `windlass-attempts`,
/// `windlass-origin-queue` and `windlass-dead-lettered-at`. The dead letter of a subscriber also has `windlass-origin-topic`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The reason.
    pub cause: Cause,
    /// The number of attempts.
    pub attempts: u32,
    /// The queue that the message came from.
    pub queue: String,
    /// The time at which the message was dead-lettered, in whole seconds.
    pub at: SystemTime,
}

impl DeadLetter {
    /// The headers of the record, and the mark of [`mark_pending`](Self::mark_pending).
    pub(crate) const HEADERS: [&str; 7] = [CAUSE, DETAIL, KIND, ATTEMPTS, QUEUE, AT, PENDING];

    /// The header that distinguishes the dead letters of a topic from those of a queue with the same name.
    pub(crate) const TOPIC: &str = TOPIC;

    /// The header with the detail of the cause, which a record can lack.
    #[cfg(any(feature = "rabbitmq", feature = "sqs"))]
    pub(crate) const DETAIL: &str = DETAIL;

    /// The header with the kind of the message, which a record can lack, too.
    #[cfg(any(feature = "amqp10", feature = "sqs"))]
    pub(crate) const KIND: &str = KIND;

    /// Creates a record. For authors of a [source](crate::guide::writing_a_source).
    pub fn new(cause: Cause, attempts: u32, queue: impl Into<String>, at: SystemTime) -> Self {
        Self { cause, attempts, queue: queue.into(), at }
    }

    /// Returns the record on `message`. `None` if it is no dead letter.
    ///
    /// If the broker itself has dead-lettered a message, it gets a record when it is read from a dead-letter queue. So does a
    /// dead letter of Spring, MassTransit, NServiceBus or Kafka Connect on RabbitMQ or Kafka. It has the cause `exception`,
    /// and no time. That of Spring AMQP names no queue.
    pub fn of(message: &Message) -> Option<Self> {
        let text = |name| message.headers().get(name).and_then(HeaderValue::as_str);
        let mut cause = Cause::new(text(CAUSE)?.to_owned());
        if let Some(detail) = text(DETAIL) {
            cause = cause.with_detail(detail);
        }
        cause = text(KIND).into_iter().fold(cause, Cause::with_kind);
        let attempts = message.headers().get(ATTEMPTS).and_then(HeaderValue::as_i64);
        let at = match message.headers().get(AT) {
            Some(HeaderValue::Timestamp(seconds)) => *seconds,
            // RabbitMQ turns timestamps that a consumer sets over AMQP 1.0 into numbers.
            Some(number) => number.as_i64().and_then(|seconds| seconds.try_into().ok()).unwrap_or(0),
            None => 0,
        };
        Some(Self {
            cause,
            attempts: attempts.and_then(|attempts| u32::try_from(attempts).ok()).unwrap_or(1).max(1),
            queue: text(QUEUE).unwrap_or_default().to_owned(),
            at: SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(at)).unwrap_or(SystemTime::UNIX_EPOCH),
        })
    }

    /// Returns these fields of the record on `letter`. A publisher can have set the mark without a record.
    pub(crate) fn attempts_and_cause(letter: &Message) -> (u32, Cause) {
        match Self::of(letter) {
            Some(record) => (record.attempts, record.cause),
            None => (letter.attempt(), Cause::new("unknown")),
        }
    }

    /// Returns a copy of `message` with this record in its headers, and without the mark of
    /// [`latest_only`](Message::latest_only), with which its redrive could replace a newer message.
    #[must_use]
    pub fn write_to(&self, message: &Message) -> Message {
        let seconds = self.at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut headers = Self::remove_from(message.headers());
        headers.remove(Message::LATEST);
        headers.insert(CAUSE, self.cause.code());
        if let Some(detail) = self.cause.detail() {
            headers.insert(DETAIL, detail);
        }
        if let Some(kind) = self.cause.kind() {
            headers.insert(KIND, kind);
        }
        headers.insert(ATTEMPTS, self.attempts);
        headers.insert(QUEUE, self.queue.as_str());
        headers.insert(AT, HeaderValue::Timestamp(seconds));
        message.clone().with_headers(headers)
    }

    /// Returns the headers without the record.
    pub(crate) fn remove_from(headers: &Headers) -> Headers {
        let mut headers = headers.clone();
        for name in Self::HEADERS.into_iter().chain([TOPIC]) {
            headers.remove(name);
        }
        headers
    }

    /// Marks a dead letter that waits in its original queue, because the dead-letter queue refused it.
    pub(crate) fn mark_pending(letter: Message) -> Message {
        letter.with_header(PENDING, true)
    }

    /// Returns the dead letter that `message` stands for, if its dead-letter queue has refused it. For authors of a
    /// [`Driver`](crate::engine::Driver), which gets such a message in an [`Action::Retry`](crate::engine::Action::Retry).
    #[inline]
    pub fn pending(message: &Message) -> Option<Message> {
        message.headers().get(PENDING)?;
        let mut headers = message.headers().clone();
        headers.remove(PENDING);
        Some(message.clone().with_headers(headers))
    }
}

/// The place to which a dead letter has gone. A driver [returns it](crate::engine::Driver::dead_letter_destination) so
/// that the log can name it. It has no effect on where the message goes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Destination {
    /// The driver cannot tell, so the log names no place.
    Unknown,
    /// A queue of the same broker.
    Queue(String),
    /// A dead-letter exchange. AMQP does not show which queues are bound to it.
    Exchange(String),
    /// A queue of another broker.
    OtherBroker {
        /// The OpenTelemetry name of that broker.
        system: &'static str,
        /// The name of the queue.
        queue: String,
    },
    /// The message was deleted, as the options of the source ask.
    Discarded,
}

impl Destination {
    pub(crate) fn queue(&self) -> Option<&str> {
        match self {
            Self::Queue(queue) | Self::OtherBroker { queue, .. } => Some(queue),
            Self::Unknown | Self::Exchange(_) | Self::Discarded => None,
        }
    }

    pub(crate) fn exchange(&self) -> Option<&str> {
        if let Self::Exchange(exchange) = self { Some(exchange) } else { None }
    }

    pub(crate) fn other_broker(&self) -> Option<&'static str> {
        if let Self::OtherBroker { system, .. } = self { Some(system) } else { None }
    }

    /// Returns the text of the line that the log has for a dead letter.
    pub(crate) fn log_text(&self) -> &'static str {
        if *self == Self::Discarded { "a message was discarded" } else { "a message was dead-lettered" }
    }
}

/// Logs a dead letter with the same text and fields under any target, so that one search finds them all.
///
/// Its level is `ERROR`, because the default filters of `env_logger` and `EnvFilter` hide all others.
macro_rules! log_dead_letter {
    (target: $target:expr, $queue:expr, $destination:expr, $id:expr, $attempt:expr, $cause:expr) => {{
        use $crate::error::Escaped;

        let destination: &$crate::source::Destination = $destination;
        tracing::error!(
            target: $target,
            queue = $queue,
            dead_letter_queue = destination.queue(),
            dead_letter_exchange = destination.exchange(),
            dead_letter_broker = destination.other_broker(),
            id = $id,
            attempt = $attempt,
            cause = %Escaped($cause),
            "{}",
            Escaped(destination.log_text())
        )
    }};
}
pub(crate) use log_dead_letter;

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::DeadLetter;
    use crate::message::{HeaderValue, Message};
    use crate::source::Cause;

    #[test]
    fn the_record_is_read_back_and_the_other_headers_stay() {
        let message = Message::new("").with_header("shard", 3_i32);
        let letter = DeadLetter {
            cause: Cause::new("terminal").with_detail("declined").with_kind("order.paid"),
            attempts: 4,
            queue: "orders".into(),
            at: SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000),
        };
        let copy = letter.write_to(&message);
        assert_eq!(DeadLetter::of(&copy), Some(letter));
        assert_eq!(copy.headers().get("shard"), Some(&HeaderValue::I32(3)));
        assert_eq!(DeadLetter::of(&message), None);
        assert_eq!(DeadLetter::remove_from(copy.headers()), *message.headers());
    }

    #[test]
    fn invalid_headers_do_not_panic() {
        let message = Message::new("")
            .with_header("windlass-cause", "terminal")
            .with_header("windlass-attempts", -5_i64)
            .with_header("windlass-dead-lettered-at", HeaderValue::Timestamp(u64::MAX));
        let letter = DeadLetter::of(&message).expect("a cause is enough");
        assert_eq!((letter.attempts, letter.at), (1, SystemTime::UNIX_EPOCH));
    }
}
