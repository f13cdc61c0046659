//! The addresses by which RabbitMQ names queues, exchanges and bindings over AMQP 1.0. The broker defines their form.

use percent_encoding::{NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};

use crate::error::{Error, ErrorKind, Result};

pub(super) fn queue(name: &str) -> String {
    format!("/queues/{}", encode(name))
}

pub(super) fn exchange(name: &str) -> String {
    format!("/exchanges/{}", encode(name))
}

pub(super) fn route(exchange: &str, key: &str) -> String {
    format!("/exchanges/{}/{}", encode(exchange), encode(key))
}

/// Returns the address of a binding without arguments.
pub(super) fn binding(queue: &str, exchange: &str, pattern: &str) -> String {
    format!("/bindings/src={};dstq={};key={};args=", encode(exchange), encode(queue), encode(pattern))
}

/// Refuses a routing key or a pattern that clients of AMQP 0-9-1 could not read, because its length there is one byte.
pub(super) fn check_key(operation: &'static str, key: &str) -> Result<()> {
    if key.len() <= 255 {
        return Ok(());
    }
    let text = format!("the routing key is {} bytes long; use at most 255", key.len());
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

fn encode(name: &str) -> PercentEncode<'_> {
    utf8_percent_encode(name, NON_ALPHANUMERIC)
}
