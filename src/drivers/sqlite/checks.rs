//! Checks that a source can work. Runs as a job of the worker when the source opens, and then periodically.

use super::errors::{Failure, Outcome};
use super::transaction::{Transaction, repair_times};
use crate::engine::{Check, Findings};

/// Checks the dead-letter queue, which must exist unless the source may create it, and repairs the times of both queues
/// if the clock was set back. The caller has checked that `queue` exists.
pub(super) fn check(
    transaction: &mut Transaction<'_>,
    queue: &str,
    dead_letters: &str,
    creates_dead_letters: bool,
    check: Check,
) -> Outcome<Findings> {
    let mut findings = Findings::default();
    if !creates_dead_letters && !transaction.has_queue(dead_letters)? {
        if check.is_first {
            return Err(Failure::missing_queue(check.operation, dead_letters));
        }
        findings.warn(
            "dead-letter queue",
            format!(
                "the dead-letter queue {dead_letters:?} no longer exists, so dead-lettering will fail; \
                 create it again with `create_queue`"
            ),
        );
    }
    // A fetch examines only the first few delayed messages, so this goes deeper.
    repair_times(transaction, queue, 1_000)?;
    repair_times(transaction, dead_letters, 1)?;
    Ok(findings)
}
