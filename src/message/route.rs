//! The way by which a message reached its queue.

/// The exchange and the routing key by which a message has reached its queue. Retries, dead letters and redrives keep them.
///
/// If a producer delays a message in a queue with a TTL, these are the ones with which it leaves that queue. On NATS, these are the stream and the subject.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Route {
    /// The exchange.
    pub exchange: String,
    /// The routing key, such as `order.paid`.
    pub key: String,
}

impl Route {
    /// Creates a route.
    pub fn new(exchange: impl Into<String>, key: impl Into<String>) -> Self {
        Self { exchange: exchange.into(), key: key.into() }
    }
}
