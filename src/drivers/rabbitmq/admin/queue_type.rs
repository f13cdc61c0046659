//! The ways in which RabbitMQ's types of queues differ in their policies. Does no I/O.
//!
//! See `capabilities/0` and the calls of `args_policy_lookup/3` in
//! <https://github.com/rabbitmq/rabbitmq-server/tree/v4.3.0/deps/rabbit/src>, for each type.

use serde_json::Value;

/// The keys of a policy that only one type supports.
const OF_CLASSIC: [&str; 8] = [
    "max-priority",
    "queue-mode",
    "queue-master-locator",
    "ha-mode",
    "ha-params",
    "ha-sync-mode",
    "ha-promote-on-shutdown",
    "ha-promote-on-failure",
];
const OF_QUORUM: [&str; 5] = [
    "delivery-limit",
    "dead-letter-strategy",
    "max-in-memory-length",
    "max-in-memory-bytes",
    "target-group-size",
];
const OF_STREAMS: [&str; 3] = ["max-age", "stream-max-segment-size-bytes", "initial-cluster-size"];

/// The keys that classic and quorum queues share, and streams lack.
const OF_QUEUES: [&str; 6] =
    ["expires", "message-ttl", "max-length", "overflow", "dead-letter-exchange", "dead-letter-routing-key"];

/// The keys of JMS queues, which none of these types supports.
const OF_JMS: [&str; 2] = ["selector-fields", "selector-field-max-bytes"];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum QueueType {
    Classic,
    Quorum,
    Stream,
}

/// The reaction of a full queue to a new message.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Overflow {
    /// It drops or dead-letters the message that it would deliver next.
    Drops,
    Rejects,
}

impl QueueType {
    /// Takes the description of a queue. One that windlass is yet to create has no type, and becomes a quorum queue.
    pub(super) fn of(queue: &Value) -> Self {
        match queue["type"].as_str() {
            Some("classic") => Self::Classic,
            Some("stream") => Self::Stream,
            _ => Self::Quorum,
        }
    }

    /// Returns the `apply-to` of the policies for only this type.
    pub(super) fn target(self) -> &'static str {
        match self {
            Self::Classic => "classic_queues",
            Self::Quorum => "quorum_queues",
            Self::Stream => "streams",
        }
    }

    /// Returns false if the broker skips a whole policy with this key, and applies the next one that matches.
    pub(super) fn supports(self, key: &str) -> bool {
        let unsupported: &[&[&str]] = match self {
            Self::Classic => &[&OF_QUORUM, &OF_STREAMS, &OF_JMS],
            Self::Quorum => &[&OF_CLASSIC, &OF_STREAMS, &OF_JMS],
            Self::Stream => &[&OF_CLASSIC, &OF_QUORUM, &OF_QUEUES, &OF_JMS],
        };
        !unsupported.iter().any(|keys| keys.contains(&key))
    }

    /// Returns what a full queue does, from the `overflow` of its policy and its argument `x-overflow`. If both are set,
    /// a classic queue follows the argument, and a quorum queue the policy. Returns `None` if neither is set, in which
    /// case RabbitMQ drops the head.
    pub(super) fn overflow(self, of_policy: Option<&str>, argument: Option<&str>) -> Option<Overflow> {
        let mode = if self == Self::Classic { argument.or(of_policy) } else { of_policy.or(argument) };
        Some(match (mode?, self) {
            // A quorum queue accepts `reject-publish-dlx`, but treats it as `drop-head`.
            ("reject-publish", _) | ("reject-publish-dlx", Self::Classic) => Overflow::Rejects,
            _ => Overflow::Drops,
        })
    }
}
