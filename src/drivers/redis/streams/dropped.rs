//! Reports the entries that an operator has taken from a group. `dropped.lua` finds them.

use super::LOG;
use super::queue::Queue;
use crate::drivers::redis::client::errors::Reply;
use crate::error::Escaped;

/// The number of restored entries, the first skipped entry, a deleted consumer whose entries cannot be found, and the
/// error that has ended the search.
pub(super) type Dropped = (u64, Option<String>, Option<String>, Option<String>);

pub(super) fn report_dropped(queue: &Queue, (restored, skipped, deleted, problem): Dropped) {
    let (group, name) = (&queue.group, &queue.name);
    if restored > 0 {
        report_restored(queue, restored);
    }
    if let Some(first) = skipped {
        tracing::warn!(
            target: LOG, queue = name, group, first,
            "the consumer group has skipped some stream entries, so they will not be delivered; to deliver \
             them, move the group back with `XGROUP SETID` (see `docs/reference/redis.md`)"
        );
    }
    if let Some(consumer) = deleted {
        tracing::warn!(
            target: LOG, queue = name, group, consumer,
            "messages that were pending in a crashed process may never be redelivered, because its consumer was \
             deleted from the group; do not run `XGROUP DELCONSUMER` on windlass's consumers (see \
             `docs/reference/redis.md`)"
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
                "failed to check whether `XGROUP DELCONSUMER` has removed pending messages; windlass will \
                 try again, and no action is needed unless this persists"
            );
        }
        None => {}
    }
}

pub(super) fn report_restored(queue: &Queue, count: u64) {
    tracing::warn!(
        target: LOG, queue = queue.name, count,
        "restored in-flight messages that had been removed from their consumer group, so nothing is lost; to \
         prevent this, do not run `XGROUP DELCONSUMER` on windlass's consumers"
    );
}
