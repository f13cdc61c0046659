//! Recognizes misspelt arguments. RabbitMQ ignores a name that it does not know, so the setting would silently be missing.
//!
//! Any other unknown name is allowed, because plugins and other brokers have their own.

/// The arguments of the queue types of RabbitMQ 3.10 to 4.4.
const OF_QUEUES: &[&str] = &[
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
const OF_EXCHANGES: &[&str] =
    &["alternate-exchange", "x-alternate-exchange", "hash-header", "hash-property", "x-delayed-type"];

/// Returns the queue argument of which `name` is a misspelling.
pub(super) fn of_queue(name: &str) -> Option<&'static str> {
    match &*letters(name) {
        b"dlx" => Some("x-dead-letter-exchange"),
        b"deadletterkey" => Some("x-dead-letter-routing-key"),
        b"priority" => Some("x-max-priority"),
        b"ttl" => Some("x-message-ttl"),
        _ => nearest(name, OF_QUEUES),
    }
}

/// Returns the exchange argument of which `name` is a misspelling.
pub(super) fn of_exchange(name: &str) -> Option<&'static str> {
    nearest(name, OF_EXCHANGES)
}

/// Returns `x-match` for a misspelling of it. The other arguments of a binding are headers, which can have any name.
pub(super) fn of_binding(name: &str) -> Option<&'static str> {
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

#[test]
fn each_queue_argument_is_accepted_and_suggested_for_its_own_misspellings() {
    for right in OF_QUEUES {
        assert_eq!(of_queue(right), None);
        for wrong in
            [right[2..].to_owned(), right.replace('-', "_"), right.to_uppercase(), format!("{right}s")]
        {
            assert_eq!(of_queue(&wrong), Some(*right), "{wrong}");
        }
    }
}
