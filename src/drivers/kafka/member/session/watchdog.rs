//! Stops the handlers of a group member whose session may have expired, because the group then gives its partitions to
//! another member, and both would handle the same records.
//!
//! librdkafka 2.16 ends a session itself only with the classic protocol, and only between rebalances. This check has
//! its own thread, because the polling and the committing thread block while the coordinator is away.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use rdkafka::consumer::Consumer as _;
use tokio_util::sync::CancellationToken;

use super::{Consumer, Group};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::connection::Context;
use crate::drivers::kafka::threads::{TICK, pause};
use crate::error::Escaped;

/// Suspends the deliveries of all topics of a member while it has no session, until `ended`. The poll loop resumes
/// them.
pub(super) fn run(consumer: &Consumer, ended: &CancellationToken) {
    let context = &**consumer.context();
    let shared = &context.inner.shared;
    while !ended.is_cancelled() {
        context.logs.serve(context);
        let was_expired = shared.is_expired.load(SeqCst);
        let is_expired = if context.cluster.options.has_classic_protocol() {
            // Only the end of the rebalance shows which partitions the member still has.
            is_rebalancing(context) && (was_expired || is_cut_off(context))
        } else {
            lacks_heartbeats(context)
        };
        shared.is_expired.store(is_expired, SeqCst);
        // The poll can be late to report a lost assignment.
        if is_expired || consumer.assignment_lost() {
            shared.feeds().iter().for_each(|feed| feed.suspend());
        }
        if is_expired && !was_expired {
            tracing::warn!(
                target: LOG, group = %Escaped(&shared.first.group),
                "running handlers are being cancelled and their records will be redelivered, because the \
                 group coordinator did not respond within the session timeout; check the connection to the \
                 brokers"
            );
        }
        pause(TICK, ended);
    }
    shared.is_expired.store(false, SeqCst);
}

/// Returns true if the coordinator has accepted no heartbeat of the new protocol for almost a session timeout.
fn lacks_heartbeats(context: &Context<Group>) -> bool {
    // The handlers get the last tenth to notice their cancellation.
    let limit = context.inner.shared.session_timeout.mul_f32(0.9);
    context.signals.time_since_heartbeat().is_some_and(|silence| silence >= limit)
}

fn is_rebalancing(context: &Context<Group>) -> bool {
    context.signals.is_joining() || context.inner.shared.revoking_since.lock().is_some()
}

/// Returns true if a commit has no reply, and the member cannot send its join either.
fn is_cut_off(context: &Context<Group>) -> bool {
    let group = &context.inner;
    // A member that is connected repeats its join soon after each timeout of a commit.
    let join_interval = group.request_timeout + Duration::from_secs(4);
    let silence = group.shared.commits.age().min(context.signals.time_since_join());
    silence >= group.shared.session_timeout.max(join_interval)
}
