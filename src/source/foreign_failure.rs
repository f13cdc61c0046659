//! Reads the cause that another framework has written on its dead letter.

use std::time::SystemTime;

use super::{Cause, DeadLetter};
use crate::message::Message;

/// The headers with the text of an exception. Spring AMQP has only a stack trace if the exception has no text.
const HEADERS: [&str; 6] = [
    "x-exception-message",
    "x-exception-stacktrace",
    "kafka_dlt-exception-message",
    "__connect.errors.exception.message",
    "MT-Fault-Message",
    "NServiceBus.ExceptionInfo.Message",
];

impl DeadLetter {
    /// Returns a record for a message in a dead-letter queue that has none of ours. It has no time.
    pub(crate) fn of_other_framework(message: &Message) -> Option<Self> {
        let text = HEADERS.iter().find_map(|name| message.headers().get(name)?.as_str()?.lines().next())?;
        let cause = Cause::new("exception").with_detail(text);
        let queue = origin(message).unwrap_or_default();
        Self::of(message)
            .is_none()
            .then(|| Self::new(cause, message.attempt(), queue, SystemTime::UNIX_EPOCH))
    }
}

/// Returns the queue in which the message has failed. Spring AMQP does not record it.
fn origin(message: &Message) -> Option<&str> {
    let text = |name: &str| message.headers().get(name)?.as_str();
    match text("MT-Fault-InputAddress") {
        Some(url) => url.split('?').next()?.rsplit('/').next(),
        None => ["NServiceBus.FailedQ", "kafka_dlt-original-topic", "__connect.errors.topic"]
            .into_iter()
            .find_map(text),
    }
}

#[test]
fn the_record_has_the_first_line_of_the_exception_and_the_queue() {
    for (cause, origin, value) in [
        ("MT-Fault-Message", "MT-Fault-InputAddress", "rabbitmq://rabbit/shop/orders?bind=true"),
        ("NServiceBus.ExceptionInfo.Message", "NServiceBus.FailedQ", "orders"),
        ("kafka_dlt-exception-message", "kafka_dlt-original-topic", "orders"),
        ("__connect.errors.exception.message", "__connect.errors.topic", "orders"),
    ] {
        let letter = Message::new("").with_header(cause, "declined\n  at Shop").with_header(origin, value);
        let record = DeadLetter::of_other_framework(&letter).unwrap();
        assert_eq!((record.cause.detail(), &*record.queue), (Some("declined"), "orders"));
        assert_eq!(DeadLetter::of_other_framework(&record.write_to(&letter)), None);
    }
}
