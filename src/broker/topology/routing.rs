//! Follows a message through exchanges and bindings, as RabbitMQ does. Does no I/O.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::{BindingSpec, Destination, ExchangeSpec, QueueSpec};
use crate::message::{HeaderValue, Headers};

/// The argument of a binding that says how a headers exchange compares the others.
pub(crate) const MATCH_MODE: &str = "x-match";

/// The exchanges that each virtual host has, with their types.
pub(crate) const STANDARD_EXCHANGES: [(&str, &str); 5] = [
    ("amq.direct", "direct"),
    ("amq.fanout", "fanout"),
    ("amq.topic", "topic"),
    ("amq.headers", "headers"),
    ("amq.match", "headers"),
];

/// The known objects of a virtual host. Other programs and policies can add more.
pub(crate) trait Routes {
    fn exchange(&self, name: &str) -> Option<&ExchangeSpec>;
    fn queue(&self, name: &str) -> Option<&QueueSpec>;
    fn bindings_from(&self, exchange: &str) -> Cow<'_, [BindingSpec]>;
    fn bindings_of_queue(&self, queue: &str) -> Vec<BindingSpec>;
}

/// The exchanges that a message passes, and the queues that get it.
#[derive(Default)]
pub(crate) struct Reached {
    pub(crate) exchanges: BTreeSet<String>,
    pub(crate) queues: BTreeSet<String>,
}

/// Follows a message that is published to `exchange`. The default exchange, whose name is empty, takes the key for a queue.
pub(crate) fn follow(routes: &impl Routes, exchange: &str, key: &str, headers: &Headers) -> Reached {
    let mut reached = Reached::default();
    let mut pending = vec![exchange.to_owned()];
    while let Some(name) = pending.pop() {
        // Bindings can form a cycle.
        if !reached.exchanges.insert(name.clone()) {
            continue;
        }
        if name.is_empty() {
            reached.queues.insert(key.to_owned());
            continue;
        }
        let bindings = routes.bindings_from(&name);
        let mut matching =
            bindings.iter().filter(|binding| matches(routes, binding, key, headers)).peekable();
        // A matching binding to another exchange counts, even if no queue is behind that.
        if matching.peek().is_none() {
            let alternate = routes.exchange(&name).and_then(|spec| spec.arguments.get("alternate-exchange"));
            pending.extend(
                alternate.and_then(HeaderValue::as_str).filter(|name| !name.is_empty()).map(str::to_owned),
            );
        }
        for binding in matching {
            match &binding.destination {
                Destination::Exchange(next) => pending.push(next.clone()),
                Destination::Queue(queue) => _ = reached.queues.insert(queue.clone()),
            }
        }
    }
    reached
}

/// Returns true if a binding passes a message on. With the unknown rules of a plugin, any binding may.
pub(crate) fn matches(routes: &impl Routes, binding: &BindingSpec, key: &str, headers: &Headers) -> bool {
    match kind_of(routes, &binding.source) {
        "direct" => binding.key == key,
        "topic" => matches_pattern(&binding.key, key),
        "headers" => matches_headers(&binding.arguments, headers),
        _ => true,
    }
}

/// Returns the type by which an exchange routes. An unknown one counts as a topic exchange, which `bind` creates, and
/// which matches all that a direct one does.
fn kind_of<'a>(routes: &'a impl Routes, exchange: &str) -> &'a str {
    match routes.exchange(exchange) {
        Some(spec) if spec.is_delayed() => {
            spec.arguments.get("x-delayed-type").and_then(HeaderValue::as_str).unwrap_or(&spec.kind)
        }
        Some(spec) => &spec.kind,
        None => STANDARD_EXCHANGES
            .into_iter()
            .find(|(name, _)| *name == exchange)
            .map_or("topic", |(_, kind)| kind),
    }
}

/// The rules are those of
/// <https://github.com/rabbitmq/rabbitmq-server/blob/main/deps/rabbit/src/rabbit_exchange_type_headers.erl>.
fn matches_headers(arguments: &Headers, headers: &Headers) -> bool {
    let mode = arguments.get(MATCH_MODE).and_then(HeaderValue::as_str).unwrap_or("all");
    let with_x = mode.ends_with("-with-x");
    let mut conditions =
        arguments.iter().filter(|(name, _)| *name != MATCH_MODE && (with_x || !name.starts_with("x-")));
    if mode.starts_with("any") {
        conditions.any(|(name, wanted)| has_header(headers, name, wanted))
    } else {
        conditions.all(|(name, wanted)| has_header(headers, name, wanted))
    }
}

/// An argument without a value asks only for the presence of the header.
fn has_header(headers: &Headers, name: &str, wanted: &HeaderValue) -> bool {
    headers.get(name).is_some_and(|found| *wanted == HeaderValue::Null || is_same_value(wanted, found))
}

/// Compares as RabbitMQ does: the width of a number does not matter, and a string equals its bytes.
pub(crate) fn is_same_value(left: &HeaderValue, right: &HeaderValue) -> bool {
    match (left, right) {
        (HeaderValue::F32(narrow), wide @ HeaderValue::F64(_))
        | (wide @ HeaderValue::F64(_), HeaderValue::F32(narrow)) => {
            HeaderValue::F64((*narrow).into()) == *wide
        }
        _ if left.as_i64().is_some() => left.as_i64() == right.as_i64(),
        _ if left.as_bytes().is_some() => left.as_bytes() == right.as_bytes(),
        _ => left == right,
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split('.').filter(|_| !text.is_empty())
}

/// Matches a routing key against the pattern of a topic binding: `*` is one word, and `#` any number.
fn matches_pattern(pattern: &str, key: &str) -> bool {
    let key: Vec<_> = words(key).collect();
    // The numbers of words that the pattern can have matched so far, in ascending order.
    let matched = words(pattern).fold(vec![0], |matched, part| match (part, matched.first()) {
        ("#", Some(&fewest)) => (fewest..=key.len()).collect(),
        _ => {
            let fits = |count: &usize| key.get(*count).is_some_and(|word| part == "*" || part == *word);
            matched.into_iter().filter(fits).map(|count| count + 1).collect()
        }
    });
    matched.contains(&key.len())
}

#[test]
fn a_star_matches_one_word_and_a_hash_any_number() {
    for (pattern, key) in
        [("a.*", "a.b"), ("a.#", "a"), ("#.c.#.e", "a.c.c.e"), ("#", ""), ("", ""), ("a.*", "a.")]
    {
        assert!(matches_pattern(pattern, key), "{pattern} {key}");
    }
    for (pattern, key) in [("a.*", "a"), ("a.*", "a.b.c"), ("*", ""), ("a*", "ab"), ("b.#", "a.b"), ("", "a")]
    {
        assert!(!matches_pattern(pattern, key), "{pattern} {key}");
    }
}
