//! Refuses a topology that no broker can declare, and describes a conflict with an existing object. Does no I/O.
//!
//! It also refuses misspelt arguments. RabbitMQ ignores a name that it does not know, so the setting would silently be
//! missing. Any other unknown name is allowed, because plugins and other brokers have their own.

use std::collections::HashMap;
use std::fmt::Display;

use super::{BindingSpec, DECLARE, ExchangeSpec, QueueSpec, Topology};
use crate::codec::queue::check_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers};

/// The length of a short string in AMQP 0-9-1.
const MAX_SHORT_STRING: usize = 255;

/// The arguments of the queue types of RabbitMQ 3.10 to 4.4.
const QUEUE_ARGUMENTS: &[&str] = &[
    "x-consumer-disconnected-timeout",
    "x-consumer-timeout",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-dead-letter-strategy",
    "x-delayed-retry-max",
    "x-delayed-retry-min",
    "x-delayed-retry-type",
    "x-delivery-limit",
    "x-expires",
    "x-initial-cluster-size",
    "x-max-age",
    "x-max-in-memory-bytes",
    "x-max-in-memory-length",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-member-placement-tag",
    "x-message-ttl",
    "x-overflow",
    "x-queue-leader-locator",
    "x-queue-master-locator",
    "x-queue-mode",
    "x-queue-type",
    "x-queue-version",
    "x-quorum-initial-group-size",
    "x-single-active-consumer",
    "x-stream-filter-size-bytes",
    "x-stream-initial-offset",
    "x-stream-max-segment-size-bytes",
];

/// LavinMQ documents `x-alternate-exchange`, so it is no misspelling, although RabbitMQ ignores it.
const EXCHANGE_ARGUMENTS: &[&str] =
    &["alternate-exchange", "x-alternate-exchange", "hash-header", "hash-property", "x-delayed-type"];

impl Topology {
    pub(crate) fn check(&self) -> Result<()> {
        self.exchanges.iter().try_for_each(check_exchange)?;
        self.queues.iter().try_for_each(check_queue)?;
        self.bindings.iter().try_for_each(check_binding)?;
        check_duplicates(&self.exchanges, ExchangeSpec::name)?;
        check_duplicates(&self.queues, QueueSpec::name)?;
        self.names().try_for_each(|name| check_name(DECLARE, name))
    }

    /// Returns the names of all exchanges and queues, including those that only a binding mentions.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let exchanges = self.exchanges.iter().map(ExchangeSpec::name);
        let queues = self.queues.iter().map(QueueSpec::name);
        let ends = self.bindings.iter().flat_map(|binding| [&binding.source, binding.destination.name()]);
        exchanges.chain(queues).chain(ends)
    }
}

fn check_exchange(exchange: &ExchangeSpec) -> Result<()> {
    if exchange.name.is_empty() {
        return Err(invalid(
            exchange,
            "is the default exchange, which always exists; remove it from the topology",
        ));
    }
    if exchange.kind.is_empty() {
        return Err(invalid(
            exchange,
            "has no type; use `direct`, `fanout`, `topic`, `headers` or a plugin's exchange type",
        ));
    }
    check_length(exchange, "a type", &exchange.kind)?;
    check_arguments(exchange, &exchange.arguments)?;
    check_spelling(exchange, &exchange.arguments, suggest_exchange_argument)
}

fn check_queue(queue: &QueueSpec) -> Result<()> {
    if queue.stem.is_empty() {
        return Err(invalid(
            queue,
            "has an empty name; to generate a unique name, pass a prefix to `QueueSpec::temporary`",
        ));
    }
    if queue.name.starts_with("amq.") {
        return Err(invalid(queue, "starts with `amq.`, which RabbitMQ reserves; choose another name"));
    }
    if queue.kind() == Some("quorum") && (!queue.durable || queue.exclusive || queue.auto_delete) {
        let text = "is a quorum queue, so it must be durable, and cannot be exclusive or auto-delete; use a \
            classic queue instead";
        return Err(invalid(queue, text));
    }
    check_arguments(queue, &queue.arguments)?;
    check_spelling(queue, &queue.arguments, suggest_queue_argument)
}

fn check_binding(binding: &BindingSpec) -> Result<()> {
    if binding.source.is_empty() {
        let text = "is not allowed, because the default exchange cannot have bindings; remove it, and \
            `publish` directly to the queue";
        return Err(invalid(binding, text));
    }
    check_length(&binding.destination, "a binding key", &binding.key)?;
    if binding.key.contains('\0') {
        return Err(invalid(binding, "has a NUL character in its key; remove that character"));
    }
    check_arguments(binding, &binding.arguments)?;
    check_spelling(binding, &binding.arguments, suggest_binding_argument)
}

fn check_duplicates<T: PartialEq + Display>(objects: &[T], name: fn(&T) -> &str) -> Result<()> {
    let mut seen = HashMap::new();
    for object in objects {
        if seen.insert(name(object), object).is_some_and(|earlier| earlier != object) {
            return Err(invalid(object, "appears twice, with different settings; remove one"));
        }
    }
    Ok(())
}

fn check_spelling(
    object: &dyn Display,
    arguments: &Headers,
    correct: fn(&str) -> Option<&'static str>,
) -> Result<()> {
    let Some((wrong, right)) = arguments.iter().find_map(|(name, _)| Some((name, correct(name)?))) else {
        return Ok(());
    };
    let text =
        format!("has the argument {wrong:?}, which RabbitMQ does not know; write `{right}`, or remove it");
    Err(invalid(object, &text))
}

fn check_arguments(object: &dyn Display, arguments: &Headers) -> Result<()> {
    arguments.iter().try_for_each(|(name, value)| check_argument(object, name, value))
}

fn check_argument(object: &dyn Display, name: &str, value: &HeaderValue) -> Result<()> {
    check_length(object, "an argument name", name)?;
    let is_finite = match value {
        HeaderValue::Table(table) => return check_arguments(object, table),
        HeaderValue::List(list) => {
            return list.iter().try_for_each(|item| check_argument(object, name, item));
        }
        HeaderValue::F32(number) => number.is_finite(),
        HeaderValue::F64(number) => number.is_finite(),
        _ => true,
    };
    if is_finite {
        Ok(())
    } else {
        Err(invalid(
            object,
            &format!("has a NaN or infinite value in the argument {name:?}; use a finite number"),
        ))
    }
}

fn check_length(object: &dyn Display, part: &str, text: &str) -> Result<()> {
    if text.len() <= MAX_SHORT_STRING {
        return Ok(());
    }
    Err(invalid(object, &format!("has {part} of {} bytes; use at most {MAX_SHORT_STRING}", text.len())))
}

fn invalid(object: &dyn Display, problem: &str) -> Error {
    Error::new(ErrorKind::Invalid, DECLARE).with_message(format!("{object} {problem}"))
}

/// Returns the queue argument of which `name` is a misspelling.
fn suggest_queue_argument(name: &str) -> Option<&'static str> {
    match &*letters(name) {
        b"dlx" => Some("x-dead-letter-exchange"),
        b"deadletterkey" => Some("x-dead-letter-routing-key"),
        b"priority" => Some("x-max-priority"),
        b"ttl" => Some("x-message-ttl"),
        _ => nearest(name, QUEUE_ARGUMENTS),
    }
}

/// Returns the exchange argument of which `name` is a misspelling.
fn suggest_exchange_argument(name: &str) -> Option<&'static str> {
    nearest(name, EXCHANGE_ARGUMENTS)
}

/// Returns `x-match` for a misspelling of it. The other arguments of a binding are headers, which can have any name.
fn suggest_binding_argument(name: &str) -> Option<&'static str> {
    (name != "x-match" && name.replace('_', "-").eq_ignore_ascii_case("x-match")).then_some("x-match")
}

fn nearest(name: &str, known: &[&'static str]) -> Option<&'static str> {
    if known.contains(&name) {
        return None;
    }
    let written = letters(name);
    known.iter().copied().find(|right| is_within_one_typo(&written, &letters(right)))
}

/// Returns a name without case, separators and the prefix `x`.
fn letters(name: &str) -> Vec<u8> {
    let bytes = name.bytes().filter(|byte| !b"-_. ".contains(byte)).map(|byte| byte.to_ascii_lowercase());
    bytes.skip_while(|byte| *byte == b'x').collect()
}

/// Returns true if at most one letter is added, missing, wrong, or swapped with the next.
fn is_within_one_typo(left: &[u8], right: &[u8]) -> bool {
    match (left, right) {
        ([a, left @ ..], [b, right @ ..]) if a == b => is_within_one_typo(left, right),
        ([left @ .., a], [right @ .., b]) if a == b => is_within_one_typo(left, right),
        ([a, b], [c, d]) => a == d && b == c,
        _ => left.len() <= 1 && right.len() <= 1,
    }
}

/// A setting in which an existing exchange or queue differs from the topology.
pub(crate) struct Conflict<'a> {
    pub(crate) object: &'a dyn Display,
    /// `type`, `durable`, `auto_delete`, `internal`, or the name of an argument.
    pub(crate) setting: &'a str,
    pub(crate) declared: Option<HeaderValue>,
    pub(crate) existing: Option<HeaderValue>,
}

impl Conflict<'_> {
    pub(crate) fn into_error(self) -> Error {
        let text = format!(
            "{} already exists with different settings: `{}` is {} on the broker, but {} in the topology; \
             change the topology to match, or use another name",
            self.object,
            self.setting,
            describe(self.existing.as_ref()),
            describe(self.declared.as_ref()),
        );
        Error::new(ErrorKind::Refused, DECLARE).with_message(text).with_transient(false)
    }
}

/// Quotes only strings, so that `"5"` and `5` differ.
fn describe(value: Option<&HeaderValue>) -> String {
    match value {
        None => "not set".to_owned(),
        Some(HeaderValue::Text(text)) => format!("{text:?}"),
        Some(other) => other.to_text().map_or_else(|| "null".to_owned(), String::from),
    }
}

#[test]
fn each_queue_argument_is_accepted_and_suggested_for_its_own_misspellings() {
    for right in QUEUE_ARGUMENTS {
        assert_eq!(suggest_queue_argument(right), None);
        for wrong in
            [right[2..].to_owned(), right.replace('-', "_"), right.to_uppercase(), format!("{right}s")]
        {
            assert_eq!(suggest_queue_argument(&wrong), Some(*right), "{wrong}");
        }
    }
}
