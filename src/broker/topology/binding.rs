//! Describes a binding.

use std::fmt;

use crate::message::{HeaderValue, Headers};

/// A rule by which an exchange routes messages to a queue, or to another exchange.
#[doc(alias = "Binding")]
#[derive(Debug, Clone, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(try_from = "super::file::BindingEntry"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema), schemars(with = "super::file::BindingEntry"))]
#[must_use]
pub struct BindingSpec {
    pub(crate) destination: Destination,
    pub(crate) source: String,
    pub(crate) key: String,
    pub(crate) arguments: Headers,
}

/// The end of a binding that receives the messages.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    Exchange(String),
    Queue(String),
}

impl BindingSpec {
    /// Binds a queue to an exchange. Fanout and headers exchanges ignore the key, so pass `""` for them.
    pub fn queue(queue: impl Into<String>, exchange: impl Into<String>, key: impl Into<String>) -> Self {
        Self::new(Destination::Queue(queue.into()), exchange.into(), key.into())
    }

    /// Binds the exchange `destination` to the exchange `source`, from which it then gets the matching messages.
    pub fn exchange(
        destination: impl Into<String>,
        source: impl Into<String>,
        key: impl Into<String>,
    ) -> Self {
        Self::new(Destination::Exchange(destination.into()), source.into(), key.into())
    }

    fn new(destination: Destination, source: String, key: String) -> Self {
        Self { destination, source, key, arguments: Headers::new() }
    }

    /// Sets an argument, such as `x-match`, or a header that a message must have.
    pub fn argument(mut self, name: impl Into<String>, value: impl Into<HeaderValue>) -> Self {
        self.arguments.insert(name, value);
        self
    }

    pub(crate) fn binds_queue(&self, queue: &str) -> bool {
        matches!(&self.destination, Destination::Queue(name) if name == queue)
    }
}

impl Destination {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Exchange(name) | Self::Queue(name) => name,
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exchange(name) => write!(f, "exchange {name:?}"),
            Self::Queue(name) => write!(f, "queue {name:?}"),
        }
    }
}

impl fmt::Display for BindingSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "binding {:?} from exchange {:?} to {}", self.key, self.source, self.destination)
    }
}
