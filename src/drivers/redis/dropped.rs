//! Reports the entries that an operator has taken from a group. `dropped.lua` finds them.

use super::LOG;
use super::queue::Queue;
use crate::drivers::redis_client::errors::Reply;
use crate::error::Escaped;

/// The number of restored entries, the first skipped entry, a deleted consumer whose entries cannot be found, and the
/// error that has ended the search.
pub(super) type Dropped = (u64, Option<String>, Option<String>, Option<String>);

pub(super) fn report(queue: &Queue, (restored, skipped, deleted, problem): Dropped) {
    let (group, name) = (&queue.group, &queue.name);
    if restored > 0 {
        report_restored(queue, restored);
    }
    if let Some(first) = skipped {
        tracing::warn!(
            target: LOG, queue = name, group, first,
            "the consumer group has skipped entries that windlass never acked, so they will not be \
             delivered; to deliver them, move the group back with `XGROUP SETID`; to discard them, use \
             `XDEL`"
        );
    }
    if let Some(consumer) = deleted {
        tracing::warn!(
            target: LOG, queue = name, group, consumer,
            "a windlass consumer was deleted from the group, so any messages that a crashed process left \
             pending will not be redelivered; exclude windlass from cleanup jobs that run `XGROUP \
             DELCONSUMER` (see `docs/brokers/redis.md`)"
        );
    }
    match problem.as_deref().map(Reply::new) {
        // The checks of the source name the missing rule.
        Some(reply) if reply.is_denial() => {
            tracing::debug!(target: LOG, queue = name, error = %Escaped(&reply), "cannot search for dropped entries");
        }
        Some(reply) => {
            tracing::warn!(
                target: LOG, queue = name, error = %Escaped(&reply),
                "a periodic check for in-flight messages lost to `XGROUP DELCONSUMER` failed; other \
                 messages are not affected, and windlass will repeat the check"
            );
        }
        None => {}
    }
}

pub(super) fn report_restored(queue: &Queue, count: u64) {
    tracing::warn!(
        target: LOG, queue = queue.name, count,
        "restored in-flight messages that had been removed from their consumer group, so they are not lost; \
         run `XGROUP DELCONSUMER` only on consumers that have no pending entries"
    );
}
