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
    /// Returns a record for a message in a dead-letter queue that has none of ours. It names neither a queue nor a time.
    pub(crate) fn of_other_framework(message: &Message) -> Option<Self> {
        let text = HEADERS.iter().find_map(|name| message.headers().get(name)?.as_str()?.lines().next())?;
        let cause = Cause::new("exception").with_detail(text);
        Self::of(message).is_none().then(|| Self::new(cause, message.attempt(), "", SystemTime::UNIX_EPOCH))
    }
}
