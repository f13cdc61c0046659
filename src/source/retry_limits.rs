//! The limits of a broker that can end the retries of a message before its retry policy does.

use std::time::Duration;

/// The limits of a broker that can end the retries of a message before its retry policy does.
///
/// A driver reports them in its [facts](crate::engine::SourceFacts::retry_limits), so that a consumer can warn of them or
/// keep within them. Start with the default, which has none, and set the fields that apply.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct RetryLimits {
    /// The number of deliveries after which the broker dead-letters a message by itself: the `maxReceiveCount` of an SQS
    /// redrive policy. A consumer warns if its own retry policy has more attempts.
    pub max_receives: Option<u32>,
    /// The age at which the queue deletes its messages. A consumer warns if its own retry policy lasts longer. A single
    /// message can have a shorter retention.
    pub retention: Option<Duration>,
    /// True if the broker takes back a message that stays unsettled for long, as RabbitMQ does after its
    /// `consumer_timeout`. An ordered consumer then requeues a waiting retry before that happens.
    pub has_consumer_timeout: bool,
    /// The number of [unsettled deliveries](crate::Message::unsettled_deliveries) from which a message is close to the
    /// queue's delivery limit. Its retry then waits in the broker even in an ordered consumer, because that copy has a new
    /// count.
    pub safe_deliveries: Option<u32>,
}

impl RetryLimits {
    pub(crate) const NONE: Self =
        Self { max_receives: None, retention: None, has_consumer_timeout: false, safe_deliveries: None };
}
