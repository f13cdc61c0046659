//! Follows a clock that was set back, as on a machine that starts without the time.
//!
//! Rows from before that step seem to come from the future. Their messages would wait until the clock has caught up, and newer
//! ones would overtake them. So their times start again. Long delays stay, because the new time may be the wrong one, and
//! they would then end far too early.

use super::LOG;
use super::errors::Outcome;
use super::transaction::{Transaction, millis};

/// The longest delay that starts again. This is that of the usual retries.
const SHORT_DELAY_MS: i64 = 61_000;

/// A smaller step does no harm.
pub(super) const TOLERANCE_MS: i64 = 20;

/// Finds a message that was stored after the time `?2` with a delay of up to `?3`, among the next `?4` that are not due.
const FROM_THE_FUTURE: &str = "
SELECT 1 FROM (
    SELECT due_at, delay FROM windlass_messages INDEXED BY windlass_messages_due WHERE queue = ?1 AND due_at > ?2
    ORDER BY due_at LIMIT ?4
) WHERE due_at - delay > ?2 AND delay <= ?3";

const SHORTEN_LEASES: &str = "
UPDATE windlass_leases SET ends_at = ?2 WHERE ends_at > ?2
AND (SELECT queue FROM windlass_messages WHERE windlass_messages.number = windlass_leases.number) = ?1";

const RESTART_DELAYS: &str = "
UPDATE windlass_messages INDEXED BY windlass_messages_due SET due_at = ?2 + delay
WHERE queue = ?1 AND due_at > ?2 AND due_at - delay > ?2 AND delay <= ?3";

const SHORTEN_OWNERSHIPS: &str =
    "UPDATE windlass_queues SET expires_at = ?1 + lease WHERE expires_at > ?1 + lease";

/// Repairs the times of a queue, if one of its next `depth` delayed messages shows a step.
pub(super) fn follow(transaction: &mut Transaction<'_>, queue: &str, depth: u32) -> Outcome<()> {
    let now = transaction.now;
    if transaction.prepare(FROM_THE_FUTURE)?.exists((queue, now + TOLERANCE_MS, SHORT_DELAY_MS, depth))? {
        transaction.execute(SHORTEN_LEASES, (queue, now + millis(transaction.options.lease)))?;
        let messages = transaction.execute(RESTART_DELAYS, (queue, now, SHORT_DELAY_MS))?;
        transaction.waiters.expect(queue, now);
        tracing::warn!(
            target: LOG, queue, messages,
            "the system clock was set back, so retries and delayed messages may be delivered late; nothing \
             is lost, and no action is needed"
        );
    }
    Ok(())
}

/// Lets the exclusive queues of crashed owners end within their lease.
pub(super) fn follow_for_owners(transaction: &Transaction<'_>) -> Outcome<()> {
    transaction.execute(SHORTEN_OWNERSHIPS, [transaction.now]).map(drop)
}
