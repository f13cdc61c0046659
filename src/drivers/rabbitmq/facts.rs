//! What RabbitMQ can do over each protocol, the names, keys and times that it refuses, and the causes with which it
//! dead-letters a message. The memory broker imitates RabbitMQ with these facts, so they depend on no feature.
//!
//! `RABBITMQ` is AMQP 0-9-1, and is derived from `AMQP10`. So a change to `AMQP10` applies to both protocols, unless
//! `RABBITMQ` sets that field itself. The fields are explained at `BrokerKind`, `BrokerFacts` and `LiveFacts`.

pub(in crate::drivers) mod dead_letters;
pub(in crate::drivers) mod keyed;
pub(in crate::drivers) mod priorities;

use std::time::Duration;

use crate::broker::backend::refusals::cannot_deduplicate;
use crate::broker::backend::{BrokerFacts, Emptying, LiveFacts, RetryPlace};
use crate::codec::queue::{dead_letter_queue, origin_of};
use crate::drivers::shared::facts::{
    BrokerKind, HeaderFormat, Keying, Returning, Routing, WaitQueues, usual,
};
use crate::drivers::shared::publishing::size::check_size;
use crate::engine::RetryStore;
use crate::error::{Error, ErrorKind, Result};
use crate::source::{Cause, RetryLimits};

/// The longest name in bytes that is not ASCII, over AMQP 0-9-1. RabbitMQ cuts the text of an error at 255 bytes, even
/// within a character. lapin cannot read such a text, and ends the connection. So an error about this name must fit.
/// `rules/retry_marker.rs` repeats the number.
const LONGEST_UNICODE: usize = 100;

/// The longest name of an exchange or a queue, in bytes.
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(super) const LONGEST_NAME: usize = 255;

const LONGEST_KEY: usize = 255;

/// RabbitMQ closes the channel of a message with a longer `expiration`.
pub(in crate::drivers) const MAX_EXPIRATION: Duration = Duration::from_millis(315_360_000_000);

/// Ten years in milliseconds: an `x-consumer-timeout` that is never reached.
pub(crate) const LONG_CONSUMER_TIMEOUT: i64 = 315_360_000_000;

/// The `ttl` of AMQP 1.0 has 32 bits.
const MAX_TTL: Duration = Duration::from_millis(u32::MAX as u64);

/// What an operator can do with waiting messages.
const LIVE: LiveFacts = LiveFacts {
    no_listing: Some(
        "RabbitMQ cannot show a message without delivering it, which delays consumers and can reorder the \
         queue; count the messages instead",
    ),
    no_changes: Some(
        "RabbitMQ cannot change or delete individual messages in a queue; empty the queue, or move its \
         messages",
    ),
    emptying: Emptying::AtOnce {
        takes_all: false,
        caveat: "messages that arrive before you confirm will also be deleted",
    },
    lists_in_flight: false,
    has_partial_stats: true,
    sorts_by_priority: true,
    has_dead_letter_exchanges: true,
    retries: RetryPlace::WaitQueues,
    ..LiveFacts::ALL
};

/// RabbitMQ leaves AMQP 1.0 out of the `message_stats` of a queue, so there are no totals. Retries over this protocol
/// stay in their queue, so only delayed messages are in wait queues (see `delay.rs`).
const LIVE_AMQP10: LiveFacts = LiveFacts { has_totals: false, retries: RetryPlace::OnlyDelayed, ..LIVE };

impl BrokerKind {
    pub(crate) const AMQP10: Self = Self {
        feature: "amqp10",
        has_topics: true,
        has_queue_list: false,
        routing: Routing::Exchanges,
        check_new_name,
        check_key,
        returning: Returning::OVERTAKING,
        wait_queues: WaitQueues::ForExclusive,
        retry_limits: RetryLimits { has_consumer_timeout: true, ..RetryLimits::NONE },
        retry_store: RetryStore::Marker,
        header_format: HeaderFormat::Amqp10,
        keying: Keying::OtherProtocol,
        ..Self::new(BrokerFacts {
            has_delays: false,
            has_priorities: true,
            has_priority_property: true,
            has_native_dead_letters: true,
            check_window: |_, _| Err(cannot_deduplicate()),
            check_size: |message| {
                let fix = "send a smaller message, because RabbitMQ cannot be configured to allow more";
                check_size("publish", message.body().len(), 512 << 20, fix)
            },
            max_expiration: Some(MAX_TTL),
            ..usual("rabbitmq", LIVE_AMQP10)
        })
    };

    pub(crate) const RABBITMQ: Self = Self {
        facts: BrokerFacts {
            has_delays: true,
            check_name,
            max_expiration: Some(MAX_EXPIRATION),
            live: LIVE,
            has_requests: true,
            has_consumer_tags: true,
            ..Self::AMQP10.facts
        },
        feature: "rabbitmq",
        has_topologies: true,
        returning: Returning::USUAL,
        wait_queues: WaitQueues::ForAll,
        header_format: HeaderFormat::Amqp,
        keying: Keying::SingleConsumer,
        ..Self::AMQP10
    };
}

/// Returns the cause of a message that the broker itself has dead-lettered. `reason` is that of its `x-death` entry.
pub(crate) fn cause_of_death(reason: &str) -> Cause {
    Cause::new(reason.to_owned()).with_detail(match reason {
        "delivery_limit" => {
            "dead-lettered by RabbitMQ at the queue's delivery limit, which also counts lost connections, and \
             which a policy can lower"
        }
        "expired" => "dead-lettered by RabbitMQ, because the TTL of the message or its queue has ended",
        "maxlen" => "dead-lettered by RabbitMQ, because the queue has exceeded its length limit",
        _ => "dead-lettered by RabbitMQ",
    })
}

/// Refuses a long non-ASCII name. The suffix `.dlq` does not count, so that each accepted queue can have its
/// dead-letter queue.
fn check_name(operation: &'static str, name: &str) -> Result<()> {
    if name.is_ascii() || origin_of(name).unwrap_or(name).len() <= LONGEST_UNICODE {
        return Ok(());
    }
    let text = format!(
        "the name has {} bytes; a name with non-ASCII characters can have at most {LONGEST_UNICODE} bytes, \
         so shorten it",
        name.len()
    );
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text).with_context("name", name))
}

/// Refuses a name that RabbitMQ reserves. It tests the name of the dead-letter queue, which also catches `amq`, whose
/// `amq.dlq` could not be created.
fn check_new_name(operation: &'static str, queue: &str) -> Result<()> {
    if !dead_letter_queue(queue).starts_with("amq.") {
        return Ok(());
    }
    let text = "RabbitMQ reserves the names that start with `amq.`; choose another name";
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

fn check_key(operation: &'static str, key: &str) -> Result<()> {
    if key.len() <= LONGEST_KEY {
        return Ok(());
    }
    let text = format!("the routing key has {} bytes; use at most {LONGEST_KEY}", key.len());
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}
