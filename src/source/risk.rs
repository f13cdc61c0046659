//! The risks of another program's queue, which a source can accept by name.

/// A risk of a RabbitMQ queue that another program or an earlier release has declared.
///
/// A [`Broker`](crate::Broker) warns once of each kind, unless the source
/// [accepts it](super::SourceOptions::with_accepted_risk). See [Risks](crate::guide::reference::existing_queues#risks).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum Risk {
    /// A restart of the broker deletes the queue and its messages.
    NotDurable,
    /// The queue drops its oldest messages at `x-max-length` or `x-max-length-bytes`.
    MaxLength,
    /// The queue drops the messages that have waited for `x-message-ttl`.
    MessageTtl,
    /// The queue drops a message at an `x-delivery-limit` below 1,000, which lost connections alone can reach.
    LowDeliveryLimit,
    /// A quorum queue without an `x-delivery-limit` drops a message after 20 redeliveries, from RabbitMQ 4.0 on.
    DefaultDeliveryLimit,
    /// The queue's `x-delayed-retry-type` delays each requeue, so a source prefetches only one message per worker.
    DelayedRequeues,
    /// The user may not declare the marker that shows a crash on a classic queue, so some redelivered messages are
    /// delayed or reordered after each start.
    NoCrashMarker,
}
