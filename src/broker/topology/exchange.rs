//! Describes an exchange.

use std::fmt;

use super::delayed::DELAYED_EXCHANGE;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers};

/// The settings of an exchange. It is durable by default.
#[doc(alias("Exchange", "ExchangeKind", "ExchangeDeclareOptions"))]
#[derive(Debug, Clone, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(from = "super::file::ExchangeEntry"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema), schemars(with = "super::file::ExchangeEntry"))]
#[must_use]
pub struct ExchangeSpec {
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) durable: bool,
    pub(crate) auto_delete: bool,
    pub(crate) internal: bool,
    pub(crate) arguments: Headers,
}

impl ExchangeSpec {
    /// Describes an exchange of any type, such as `x-consistent-hash` from a plugin.
    pub fn new(name: impl Into<String>, kind: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            kind: kind.into(),
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: Headers::new(),
        }
    }

    /// Describes a direct exchange, which routes a message to the bindings with exactly its routing key.
    pub fn direct(name: impl Into<String>) -> Self {
        Self::new(name, "direct")
    }

    /// Describes a fanout exchange, which routes each message to all its bindings.
    pub fn fanout(name: impl Into<String>) -> Self {
        Self::new(name, "fanout")
    }

    /// Describes a topic exchange, whose binding keys are patterns such as `order.*` and `audit.#`.
    pub fn topic(name: impl Into<String>) -> Self {
        Self::new(name, "topic")
    }

    /// Describes a headers exchange, which compares the headers of a message with the arguments of each binding.
    pub fn headers(name: impl Into<String>) -> Self {
        Self::new(name, "headers")
    }

    /// Sets whether the exchange survives a broker restart. Default: true, unlike in lapin and pika.
    pub fn durable(mut self, durable: bool) -> Self {
        self.durable = durable;
        self
    }

    /// Sets whether the broker deletes the exchange when its last binding is removed. Default: false.
    pub fn auto_delete(mut self, auto_delete: bool) -> Self {
        self.auto_delete = auto_delete;
        self
    }

    /// Sets whether only other exchanges can publish to this one. Default: false.
    pub fn internal(mut self, internal: bool) -> Self {
        self.internal = internal;
        self
    }

    /// Sets the exchange that gets the messages for which this one has no binding.
    pub fn alternate_exchange(self, exchange: impl Into<String>) -> Self {
        self.argument("alternate-exchange", exchange.into())
    }

    /// Sets any other argument, such as `x-delayed-type`.
    pub fn argument(mut self, name: impl Into<String>, value: impl Into<HeaderValue>) -> Self {
        self.arguments.insert(name, value);
        self
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns true for an exchange of the [delayed message plugin](super::delayed).
    pub(crate) fn is_delayed(&self) -> bool {
        self.kind == DELAYED_EXCHANGE
    }
}

impl fmt::Display for ExchangeSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "exchange {:?}", self.name)
    }
}

/// Returns the binding key with which a subscriber gets every message of an exchange of this type.
pub(crate) fn key_for_all_messages(exchange: &str, kind: &str) -> Result<&'static str> {
    match kind {
        // A binding without arguments matches all headers.
        "fanout" | "headers" => Ok(""),
        "topic" => Ok("#"),
        _ => Err(Error::new(ErrorKind::Unsupported, "subscribe").with_message(format!(
            "exchange {exchange:?} has the type {kind:?}, but `subscribe` needs a fanout, topic or headers \
             exchange; `claim` a queue instead, and `bind` it for each routing key"
        ))),
    }
}

/// Returns the start of the queue names of a subscriber. RabbitMQ allows `amq.` only for its standard exchanges.
pub(crate) fn subscriber_stem(exchange: &str) -> String {
    exchange.strip_prefix("amq.").map_or_else(|| exchange.to_owned(), |rest| format!("amq-{rest}"))
}
