//! Warns if a limit of the broker ends the retries of a message sooner than its retry policy. A consumer checks this at
//! its start, and a stream at its first `settle`.

use super::log::LOG;
use crate::handler::retry_policy::RetryPolicy;
use crate::source::crashes::MAX_DELIVERIES;
use crate::source::{MessageSource, RetryLimits, SourceState};

/// Logs a warning for each limit of the queue that the policy exceeds.
pub(super) fn check_retries(source: &dyn MessageSource, policy: &RetryPolicy) {
    // Without a policy of the program's own, the queue's limits are the only ones that anybody has chosen.
    if *policy == RetryPolicy::default() {
        return;
    }
    let (queue, retries) = (source.queue_name(), policy.retries());
    let RetryLimits { max_receives, retention, .. } = SourceState::of(source).retry_limits;
    if let Some(max_receive_count) = max_receives.filter(|limit| *limit < policy.attempts()) {
        tracing::warn!(
            target: LOG, queue, retries, max_receive_count,
            "the SQS redrive policy will dead-letter a failing message before its retries are used up; raise \
             `maxReceiveCount` well above the number of attempts, or shorten the retry policy"
        );
    }
    if let Some(retention) = retention.filter(|limit| policy.reaches(*limit)) {
        tracing::warn!(
            target: LOG, queue, retries, ?retention,
            "a failing message will be dead-lettered before its retries are used up, because the queue keeps \
             messages only for a limited time; raise its retention period, `max_age` or TTL, or shorten the retry \
             policy"
        );
    }
}

/// Like [`check_retries`]. A stream also limits the deliveries, because it gets each message before it sees the policy.
pub(super) fn check_retries_of_stream(source: &dyn MessageSource, policy: &RetryPolicy) {
    check_retries(source, policy);
    if !source.capabilities().exact_attempts && policy.attempts() > MAX_DELIVERIES {
        tracing::warn!(
            target: LOG, queue = source.queue_name(), retries = policy.retries(),
            "a failing message will be dead-lettered before its retries are used up, because a stream allows at \
             most {MAX_DELIVERIES} deliveries on this broker; shorten the retry policy, or use a `QueueConsumer`"
        );
    }
}
