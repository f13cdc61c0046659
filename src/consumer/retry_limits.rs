//! Warns if a broker would end the retries of a message sooner than the retry policy.

use std::time::Duration;

use super::log::LOG;
use super::retry_policy::RetryPolicy;
use crate::source::crashes::MAX_DELIVERIES;
use crate::source::{MessageSource, RetryLimits, innermost};

fn limits(source: &dyn MessageSource) -> RetryLimits {
    innermost(source).internals().map(|engine| engine.state.retry_limits()).unwrap_or_default()
}

/// Logs a warning for each limit on waiting messages and deliveries that the policy exceeds.
pub(crate) fn check_retries(source: &dyn MessageSource, policy: &RetryPolicy) {
    let queue = source.queue_name();
    let RetryLimits { max_receives, retention, .. } = limits(source);
    let attempts = policy.retries().saturating_add(1);
    // The source itself warns if the redrive policy is too short for the default.
    if let Some(max_receive_count) = max_receives.filter(|limit| *limit < attempts)
        && *policy != RetryPolicy::default()
    {
        tracing::warn!(
            target: LOG, queue, attempts, max_receive_count,
            "the SQS redrive policy will dead-letter a failing message before its retries are used up; raise \
             `maxReceiveCount` well above the number of attempts, or shorten the retry policy"
        );
    }
    let Some(retry_for) = policy.duration() else { return };
    if let Some(retention) = retention.filter(|limit| reaches(policy, *limit)) {
        tracing::warn!(
            target: LOG, queue, ?retry_for, ?retention,
            "SQS will delete a failing message before its retries are used up, without dead-lettering it; \
             raise `MessageRetentionPeriod`, or shorten the retry policy"
        );
    }
    if !source.capabilities().exact_attempts && attempts > MAX_DELIVERIES {
        tracing::warn!(
            target: LOG, queue, ?retry_for,
            "a failing message will be dead-lettered before its retries are used up, because windlass allows at \
             most {MAX_DELIVERIES} deliveries on this broker; limit `RetryPolicy::for_up_to` to 20 days"
        );
    }
}

/// Logs a warning if all attempts of a message, in one delivery, outlast the broker's timeout.
pub(super) fn check_retries_in_place(source: &dyn MessageSource, policy: &RetryPolicy) {
    let Some(retry_for) = policy.duration() else { return };
    if let Some(default_timeout) = limits(source).consumer_timeout.filter(|limit| reaches(policy, *limit)) {
        tracing::warn!(
            target: LOG, queue = source.queue_name(), ?retry_for, ?default_timeout,
            "RabbitMQ may redeliver a message during `retry_in_place`, because the retries take longer than \
             the default `consumer_timeout`; raise that timeout on the broker, or shorten the retry policy"
        );
    }
}

/// Returns true if the delays of a policy from `for_up_to` add up to `limit`. They can exceed its duration.
fn reaches(policy: &RetryPolicy, limit: Duration) -> bool {
    RetryPolicy::for_up_to(limit).retries() <= policy.retries()
}
