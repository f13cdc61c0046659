//! Reads the last minutes of a queue from RabbitMQ's own history, so that one count reaches a verdict. Does no I/O.
//!
//! A failure is a publish to a wait queue or the dead-letter queue, and then an ack. So only the acks beyond those
//! publishes prove a success. A [`Step`] is the traffic between two of RabbitMQ's samples, and index 0 is the newest.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::time::Duration;

use crate::broker::backend::Step;

/// The number of steps by which the publish and the ack of a failure can be apart, because each channel reports on its
/// own timer.
const SKEW: usize = 2;

/// The number of steps that count as the latest activity.
const SPAN: usize = 5;

/// The number of acks from which the skew hardly changes the share of failures.
const MANY: u64 = 30;

/// The conclusions from the history of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Recent {
    /// True if some of the latest acks were certainly no failures.
    pub(super) succeeds: bool,
    /// True if a consumer has marked the queue as failing, and the latest acks do not contradict it.
    pub(super) is_failing: bool,
    /// A time for which the queue has had a backlog, and nothing has left it or was delivered.
    pub(super) quiet_for: Duration,
}

impl Recent {
    /// Takes the steps of a queue and of its dead-letter queue. Returns `None` without a history.
    pub(super) fn of(steps: &[Step], dead_letters: &[Step], is_marked_failing: bool) -> Option<Self> {
        if steps.is_empty() {
            return None;
        }
        let acks = |range| sum(steps, range, |step| step.acked);
        let failures = |range: Range<usize>| {
            sum(steps, range.clone(), |step| step.delayed) + sum(dead_letters, range, |step| step.published)
        };
        // The newest acks prove nothing, because their publishes may not be reported yet.
        let has_outcome = |&at: &usize| failures(at..at + 1) > 0 || at >= SKEW && acks(at..at + 1) > 0;
        let start = (0..steps.len()).find(has_outcome).unwrap_or(steps.len());
        // Nor do the oldest ones, whose publishes may precede the history. Its last sample can be missing, too.
        let latest = start.max(SKEW)..(start + SPAN).min(steps.len().saturating_sub(SKEW + 1));
        let acked = acks(latest.clone());
        let most_failures = failures(latest.start - SKEW..latest.end + SKEW);
        let succeeds = acked > most_failures;
        // The marker is that of one replica, and the others may be healthy.
        let partly_succeeds = acked >= MANY && failures(latest) * 10 < acked * 9;
        Some(Self {
            succeeds,
            is_failing: is_marked_failing && !succeeds && !partly_succeeds,
            quiet_for: quiet_for(steps),
        })
    }
}

fn sum(steps: &[Step], range: Range<usize>, number: fn(&Step) -> u64) -> u64 {
    steps.iter().take(range.end).skip(range.start).map(number).sum()
}

/// Returns the time for which the backlog has been untouched. No counter has the rejections, or the acks of other
/// protocols. But those make room for a delivery, or lower the backlog.
fn quiet_for(steps: &[Step]) -> Duration {
    let is_quiet = |step: &Step| step.acked == 0 && step.delivered == 0 && step.backlog > 0;
    let is_still = |pair: &&[Step]| pair.iter().all(is_quiet) && pair[0].backlog >= pair[1].backlog;
    steps.windows(2).take_while(is_still).map(|_| Step::LENGTH).sum()
}
