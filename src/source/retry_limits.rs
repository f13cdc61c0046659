//! The limits of a broker that can end the retries of a message before its retry policy does.

use std::time::Duration;

/// The limits of a broker that can end the retries of a message before its retry policy does. The default has none.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct RetryLimits {
    /// The `maxReceiveCount` of an SQS redrive policy.
    pub max_receives: Option<u32>,
    /// The age at which the queue deletes its messages. Each message has its own `retention`, which can be shorter.
    pub retention: Option<Duration>,
    /// True if the broker takes back a message that stays unsettled for long, as RabbitMQ does after its `consumer_timeout`.
    pub has_consumer_timeout: bool,
    /// The number of unsettled deliveries from which a message is too close to the queue's delivery limit to wait in the process.
    pub safe_deliveries: Option<u32>,
}

impl RetryLimits {
    pub(crate) const NONE: Self =
        Self { max_receives: None, retention: None, has_consumer_timeout: false, safe_deliveries: None };
}
