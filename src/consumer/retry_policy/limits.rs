//! Warns if a broker would end the retries of a message sooner than the retry policy.

use super::{RetryPolicy, steps};
use crate::consumer::log::LOG;
use crate::source::crashes::MAX_DELIVERIES;
use crate::source::{MessageSource, RetryLimits, innermost};

impl RetryPolicy {
    /// Logs a warning for each limit of the source that this policy exceeds.
    pub(crate) fn warn_about_limits(&self, source: &dyn MessageSource, retries_in_place: bool) {
        let queue = source.queue_name();
        let engine = innermost(source).internals();
        let RetryLimits { max_receives, retention, consumer_timeout } =
            engine.map(|engine| engine.state.retry_limits()).unwrap_or_default();
        let attempts = self.retries().saturating_add(1);
        // The source itself warns if the redrive policy is too short for the default.
        if let Some(max_receive_count) =
            max_receives.filter(|limit| *limit < attempts && *self != Self::default())
        {
            tracing::warn!(
                target: LOG, queue, attempts, max_receive_count,
                "the redrive policy dead-letters a message before its retries end; raise `maxReceiveCount` well above \
                 the number of attempts, or shorten the retry policy"
            );
        }
        let Some(retry_for) = self.duration() else { return };
        let lasts_for = |limit: &_| steps::retries(*limit) <= self.retries();
        if let Some(retention) = retention.filter(lasts_for) {
            tracing::warn!(
                target: LOG, queue, ?retry_for, ?retention,
                "SQS deletes a message before its retries end, without a dead letter; raise `MessageRetentionPeriod`, or \
                 shorten the retry policy"
            );
        }
        if retries_in_place && consumer_timeout.filter(lasts_for).is_some() {
            tracing::warn!(
                target: LOG, queue, ?retry_for,
                "retries in place outlast RabbitMQ's default `consumer_timeout` of 30 minutes, after which the broker takes \
                 the message back; raise that timeout, unless you already have, or shorten the retry policy"
            );
        }
        if !source.capabilities().exact_attempts && attempts > MAX_DELIVERIES {
            tracing::warn!(
                target: LOG, queue, ?retry_for,
                "this broker cannot tell retries from crashes, so a message is dead-lettered after {MAX_DELIVERIES} \
                 deliveries, before its retries end; retry for at most 20 days"
            );
        }
    }
}
