//! Describes the exchanges, queues and bindings of a RabbitMQ service.
//!
//! Use a [`Topology`] if other programs declare the same objects, or if you need other settings than those of
//! [`create_queue`](crate::Broker::create_queue). [`Broker::declare`](crate::Broker::declare) creates what it
//! describes, and does so again after each reconnect. The [manual](crate::guide::topologies) has the details.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> windlass::Result<()> {
//! use windlass::topology::{ExchangeSpec, QueueSpec, Topology};
//!
//! let topology = Topology::new()
//!     .exchange(ExchangeSpec::direct("shop"))
//!     .queue(QueueSpec::classic("billing").max_priority(5))
//!     .bind("billing", "shop", "paid");
//!
//! let broker = windlass::open("memory:").await?; // or amqp://
//! broker.declare(&topology).await?;
//! broker.publish_to("shop", "paid", "{}").await?;
//! assert_eq!(broker.stats("billing").await?.ready, 1);
//! # Ok(())
//! # }
//! ```

mod binding;
mod check;
#[cfg(feature = "json")]
mod definitions;
pub(crate) mod delayed;
mod exchange;
#[cfg(feature = "serde")]
mod file;
mod queue;
pub(crate) mod routing;
pub(crate) mod standard;

pub use binding::BindingSpec;
pub(crate) use binding::Destination;
pub(crate) use check::Conflict;
#[cfg(feature = "json")]
pub use definitions::Definitions;
pub use exchange::ExchangeSpec;
pub(crate) use exchange::{key_for_all_messages, subscriber_stem};
pub use queue::QueueSpec;

/// The operation in errors.
pub(crate) const DECLARE: &str = "declare";

/// A set of exchanges, queues and bindings, for [`Broker::declare`](crate::Broker::declare).
///
/// You can add them in any order. With the `serde` feature, a topology can also come from a
/// [configuration file](crate::guide::topologies#read-it-from-a-file). `Definitions` reads one that RabbitMQ has
/// exported.
#[derive(Debug, Clone, Default, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(default, deny_unknown_fields))]
#[cfg_attr(
    feature = "schemars",
    derive(schemars::JsonSchema),
    schemars(description = "Exchanges, queues and bindings.")
)]
#[must_use]
pub struct Topology {
    exchanges: Vec<ExchangeSpec>,
    queues: Vec<QueueSpec>,
    bindings: Vec<BindingSpec>,
}

impl Topology {
    /// Creates an empty topology.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds an exchange.
    pub fn exchange(mut self, exchange: ExchangeSpec) -> Self {
        self.exchanges.push(exchange);
        self
    }

    /// Adds a queue.
    pub fn queue(mut self, queue: QueueSpec) -> Self {
        self.queues.push(queue);
        self
    }

    /// Binds a queue to an exchange. Each must be in this topology, or exist already.
    ///
    /// Fanout exchanges ignore the key, so pass `""` for them.
    #[doc(alias("bind_queue", "queue_bind"))]
    pub fn bind(self, queue: impl Into<String>, exchange: impl Into<String>, key: impl Into<String>) -> Self {
        self.binding(BindingSpec::queue(queue, exchange, key))
    }

    /// Adds any binding, such as one with arguments for a headers exchange, or one between two exchanges.
    #[doc(alias("bind_exchange", "exchange_bind"))]
    pub fn binding(mut self, binding: BindingSpec) -> Self {
        self.bindings.push(binding);
        self
    }

    /// Returns the exchanges.
    pub fn exchanges(&self) -> &[ExchangeSpec] {
        &self.exchanges
    }

    /// Returns the queues.
    pub fn queues(&self) -> &[QueueSpec] {
        &self.queues
    }

    /// Returns the bindings.
    pub fn bindings(&self) -> &[BindingSpec] {
        &self.bindings
    }
}
