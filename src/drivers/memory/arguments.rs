//! Refuses the queue arguments and binding keys that RabbitMQ 4.3 refuses, so that a test fails where production would.
//!
//! The rules are those of <https://github.com/rabbitmq/rabbitmq-server/blob/v4.3.6/deps/rabbit/src/rabbit_amqqueue.erl>.

use std::ops::RangeInclusive;

use crate::broker::topology::standard::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY};
use crate::broker::topology::{BindingSpec, DECLARE, QueueSpec};
use crate::error::{Error, ErrorKind, Result};
use crate::message::HeaderValue;

/// Ten years in milliseconds.
const LONGEST_EXPIRY: i64 = 315_360_000_000;

/// The limit since RabbitMQ 4.3.5:
/// <https://github.com/rabbitmq/rabbitmq-server/blob/v4.3.6/deps/rabbit/src/rabbit_exchange_type_topic.erl>.
const MOST_HASH_WILDCARDS: usize = 2;

const COMMON: &[&str] = &[
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-message-ttl",
    "x-overflow",
    "x-queue-leader-locator",
    "x-single-active-consumer",
];

const ONLY_CLASSIC: &[&str] =
    &["x-max-priority", "x-queue-master-locator", "x-queue-mode", "x-queue-version"];

const ONLY_QUORUM: &[&str] = &[
    "x-consumer-disconnected-timeout",
    "x-consumer-timeout",
    "x-dead-letter-strategy",
    "x-delayed-retry-max",
    "x-delayed-retry-min",
    "x-delayed-retry-type",
    "x-delivery-limit",
    "x-max-in-memory-bytes",
    "x-max-in-memory-length",
    "x-quorum-initial-group-size",
];

/// Returns the arguments that a classic or a quorum queue knows.
pub(super) fn known_to(kind: &str) -> impl Iterator<Item = &'static str> {
    COMMON.iter().chain(if kind == "quorum" { ONLY_QUORUM } else { ONLY_CLASSIC }).copied()
}

pub(super) fn check_queue(queue: &QueueSpec) -> Result<()> {
    let refuse = |problem: String| Err(refused(DECLARE, format!("{queue} {problem}")));
    // A queue without a type gets the default of its virtual host, which can be either.
    let (foreign, other_kind) = match queue.kind() {
        Some("classic") => (ONLY_QUORUM, "quorum"),
        Some("quorum") => (ONLY_CLASSIC, "classic"),
        _ => (&[][..], ""),
    };
    for (name, value) in queue.arguments.iter() {
        if foreign.contains(&name) {
            return refuse(format!(
                "has `{name}`, which only a {other_kind} queue can have; remove it, or change the type"
            ));
        }
        if let Some(expected) = expected_instead(name, value) {
            return refuse(format!("has an invalid `{name}`; use {expected}"));
        }
    }
    if queue.arguments.get(DEAD_LETTER_KEY).is_some() && queue.arguments.get(DEAD_LETTER_EXCHANGE).is_none() {
        return refuse(format!(
            "has `{DEAD_LETTER_KEY}` without `{DEAD_LETTER_EXCHANGE}`; set that to \"\" for the default exchange"
        ));
    }
    Ok(())
}

/// Describes the valid values of an argument, unless it has one of them.
fn expected_instead(name: &str, value: &HeaderValue) -> Option<String> {
    let integer = |range: RangeInclusive<i64>| {
        let is_valid = value.as_i64().is_some_and(|number| range.contains(&number));
        (!is_valid).then(|| format!("an integer from {} to {}", range.start(), range.end()))
    };
    let one_of = |words: &[&str]| {
        let is_valid = value.as_str().is_some_and(|word| words.contains(&word));
        (!is_valid).then(|| format!("one of `{}`", words.join("`, `")))
    };
    match name {
        "x-dead-letter-exchange" | "x-dead-letter-routing-key" => {
            value.as_bytes().is_none().then(|| "a string".into())
        }
        "x-dead-letter-strategy" => one_of(&["at-most-once", "at-least-once"]),
        "x-expires" => integer(1..=LONGEST_EXPIRY),
        "x-max-length" | "x-max-length-bytes" => integer(0..=i64::MAX),
        "x-max-priority" => integer(0..=255),
        "x-message-ttl" => integer(0..=LONGEST_EXPIRY),
        "x-overflow" => one_of(&["drop-head", "reject-publish", "reject-publish-dlx"]),
        "x-single-active-consumer" => (!matches!(value, HeaderValue::Bool(_))).then(|| "a boolean".into()),
        _ => None,
    }
}

pub(super) fn check_topic_key(operation: &'static str, binding: &BindingSpec) -> Result<()> {
    let count = binding.key.split('.').filter(|word| *word == "#").count();
    if count <= MOST_HASH_WILDCARDS {
        return Ok(());
    }
    let text = format!(
        "{binding} has {count} `#` wildcards, and RabbitMQ allows at most {MOST_HASH_WILDCARDS}; write `#` for `#.#`, \
         or use `*` for single words"
    );
    Err(refused(operation, text))
}

fn refused(operation: &'static str, text: String) -> Error {
    Error::new(ErrorKind::Refused, operation).with_message(text).with_transient(false)
}
