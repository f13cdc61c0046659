//! The outcomes with which the broker itself delays or dead-letters a message.

use std::time::{Duration, SystemTime};

use fe2o3_amqp::types::definitions::Fields;
use fe2o3_amqp::types::messaging::Modified;
use fe2o3_amqp::types::primitives::{Symbol, Value};

use super::link::Token;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock};
use crate::drivers::rabbitmq::rules::late_returns::DELIVERY_TIME;
use crate::drivers::rabbitmq::rules::{ANNOTATION, ATTEMPT, UNSETTLED, owner_header};
use crate::message::{HeaderValue, Message};
use crate::source::DeadLetter;

/// Returns the outcome that delivers the message again after a delay, with its new attempt.
pub(super) fn retry(token: &Token, queue: &str, message: &Message, delay: Duration) -> Modified {
    let returned = i64::from(token.returned.unwrap_or(0));
    let (name, owner) = owner_header(message.attempt().into(), -returned, queue);
    let counts = [(ATTEMPT, message.attempt().into()), (UNSETTLED, (-returned).into()), (name, owner.into())];
    let mut annotations = annotations(message, counts);
    if !delay.is_zero() {
        let time = SystemClock.wall() + delay.min(LONGEST_WAIT);
        let time = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
        let time = Value::Long(i64::try_from(time).unwrap_or(i64::MAX));
        annotations.insert(Symbol::from(DELIVERY_TIME), time);
    }
    modified(false, annotations)
}

/// Returns the outcome that moves the message to the dead-letter queue, with the cause.
pub(super) fn dead_letter(token: &Token, message: &Message) -> Modified {
    // The kind of a message does not change, so an earlier record of it still holds.
    let outdated = DeadLetter::HEADERS.into_iter().filter(|name| *name != DeadLetter::KIND).chain([ATTEMPT]);
    let outdated = outdated.map(|name| (name, HeaderValue::from("")));
    // The dead-letter queue continues the broker's count.
    let returned = i64::from(token.returned.unwrap_or(0));
    modified(true, annotations(message, outdated.chain([(UNSETTLED, (-returned).into())])))
}

fn modified(undeliverable_here: bool, annotations: Fields) -> Modified {
    Modified {
        delivery_failed: Some(false),
        undeliverable_here: Some(undeliverable_here),
        message_annotations: Some(annotations),
    }
}

/// Returns annotations that change the headers of a message in its queue. They set `headers`, and all headers of
/// `message` that start with `windlass-`.
fn annotations<'a>(
    message: &'a Message,
    headers: impl IntoIterator<Item = (&'a str, HeaderValue)>,
) -> Fields {
    // The message stays without an id, so it needs no origin of one.
    let is_mark = |name: &str| name.starts_with("windlass-") && name != Message::ID_ORIGIN;
    let marks = message.headers().iter().filter(|(name, _)| is_mark(name));
    let marks = marks.map(|(name, value)| (name, value.clone()));
    let annotations = headers.into_iter().chain(marks).filter_map(|(name, value)| {
        // The broker converts only these types to AMQP 0-9-1.
        let value = match value {
            HeaderValue::Text(text) => Value::String(text),
            HeaderValue::Bool(value) => Value::Bool(value),
            HeaderValue::Timestamp(seconds) => Value::Long(i64::try_from(seconds).ok()?),
            value => Value::Long(value.as_i64()?),
        };
        Some((Symbol(format!("{ANNOTATION}{name}")), value))
    });
    annotations.collect()
}
