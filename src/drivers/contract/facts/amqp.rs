//! The names and keys that RabbitMQ refuses.

use crate::error::{Error, ErrorKind, Result};
use crate::queue::{dead_letter_queue, origin_of};

/// The longest name in bytes that is not ASCII, over AMQP 0-9-1.
const LONGEST_UNICODE: usize = 100;

const LONGEST_KEY: usize = 255;

pub(super) fn check_name(operation: &'static str, name: &str) -> Result<()> {
    if name.is_ascii() || origin_of(name).unwrap_or(name).len() <= LONGEST_UNICODE {
        return Ok(());
    }
    let text = format!("the name has {} bytes; use at most {LONGEST_UNICODE} if it is not ASCII", name.len());
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text).with_context("name", name))
}

pub(super) fn check_new_name(operation: &'static str, queue: &str) -> Result<()> {
    if !dead_letter_queue(queue).starts_with("amq.") {
        return Ok(());
    }
    let text = "RabbitMQ reserves the names that start with `amq.`; choose another one";
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

pub(super) fn check_key(operation: &'static str, key: &str) -> Result<()> {
    if key.len() <= LONGEST_KEY {
        return Ok(());
    }
    let text = format!("the routing key has {} bytes; use at most {LONGEST_KEY}", key.len());
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}
