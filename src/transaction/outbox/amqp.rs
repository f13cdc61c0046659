//! Keeps the properties that only RabbitMQ has in a header, while a message is in an outbox.

use crate::message::amqp::Properties;
use crate::message::{HeaderValue, Headers, Message};

const HEADER: &str = "windlass-amqp";

pub(super) fn store(message: Message) -> Message {
    let Some(Properties { kind, app_id, reply_to, priority, timestamp, .. }) = message.metadata().cloned()
    else {
        return message;
    };
    let fields = [
        ("type", kind.map(HeaderValue::Text)),
        ("app_id", app_id.map(HeaderValue::Text)),
        ("reply_to", reply_to.map(HeaderValue::Text)),
        ("priority", priority.map(HeaderValue::U8)),
        ("timestamp", timestamp.map(HeaderValue::Timestamp)),
    ];
    let table: Headers = fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    if table.is_empty() { message } else { message.with_header(HEADER, table) }
}

pub(super) fn restore(message: Message) -> Message {
    let Some(HeaderValue::Table(table)) = message.headers().get(HEADER) else { return message };
    let text = |name| table.get(name).and_then(HeaderValue::as_str).map(str::to_owned);
    let properties = Properties {
        kind: text("type"),
        app_id: text("app_id"),
        reply_to: text("reply_to"),
        priority: table.get("priority").and_then(|priority| priority.as_i64()?.try_into().ok()),
        timestamp: match table.get("timestamp") {
            Some(HeaderValue::Timestamp(seconds)) => Some(*seconds),
            _ => None,
        },
        ..Properties::default()
    };
    let mut headers = message.headers().clone();
    headers.remove(HEADER);
    message.with_headers(headers).with_metadata(properties)
}
