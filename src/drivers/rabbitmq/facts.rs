//! The names, keys and times that RabbitMQ refuses, and the causes with which it dead-letters a message.

pub(in crate::drivers) mod dead_letters;
pub(in crate::drivers) mod keyed;
pub(in crate::drivers) mod priorities;

use std::time::Duration;

use crate::codec::queue::{dead_letter_queue, origin_of};
use crate::error::{Error, ErrorKind, Result};
use crate::source::Cause;

/// The longest name in bytes that is not ASCII, over AMQP 0-9-1.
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
pub(in crate::drivers) const MAX_TTL: Duration = Duration::from_millis(u32::MAX as u64);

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

pub(in crate::drivers) fn check_name(operation: &'static str, name: &str) -> Result<()> {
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

pub(in crate::drivers) fn check_new_name(operation: &'static str, queue: &str) -> Result<()> {
    if !dead_letter_queue(queue).starts_with("amq.") {
        return Ok(());
    }
    let text = "RabbitMQ reserves the names that start with `amq.`; choose another name";
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

pub(in crate::drivers) fn check_key(operation: &'static str, key: &str) -> Result<()> {
    if key.len() <= LONGEST_KEY {
        return Ok(());
    }
    let text = format!("the routing key has {} bytes; use at most {LONGEST_KEY}", key.len());
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}
