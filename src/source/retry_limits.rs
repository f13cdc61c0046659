//! The limits of a broker that can end the retries of a message before its retry policy does.

use std::time::Duration;

/// The limits that a source knows of.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RetryLimits {
    /// The `maxReceiveCount` of an SQS redrive policy.
    pub(crate) max_receives: Option<u32>,
    /// The age at which the queue deletes its messages. Each message has its own `retention`, which can be shorter.
    pub(crate) retention: Option<Duration>,
    /// True if the broker takes back a message that stays unsettled for long, as RabbitMQ does after its `consumer_timeout`.
    pub(crate) has_consumer_timeout: bool,
    /// The number of unsettled deliveries from which a message is too close to the queue's delivery limit to wait in the process.
    pub(crate) safe_deliveries: Option<u32>,
}

impl RetryLimits {
    pub(crate) const NONE: Self =
        Self { max_receives: None, retention: None, has_consumer_timeout: false, safe_deliveries: None };
}
