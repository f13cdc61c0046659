//! Explains a verdict to the person on call.

use super::text::age;
use crate::overview::{StuckReason, Verdict};

/// Returns the title and the next step, if the verdict is a warning.
pub(super) fn advice(verdict: Verdict) -> Option<(String, &'static str)> {
    Some(match verdict {
        Verdict::Stuck(StuckReason::NoConsumer) => (
            "Nothing consumes this queue".into(),
            "Check that its service runs, and uses this queue and group.",
        ),
        Verdict::Stuck(StuckReason::NoProgress) => (
            "This queue makes no progress".into(),
            "Its consumers are paused, hang, or run very long jobs. Their logs have the reason.",
        ),
        Verdict::Stuck(StuckReason::Failing) => (
            "Nearly all calls fail".into(),
            "A service that the handlers need may be down. The logs of the consumers have the errors.",
        ),
        Verdict::Stuck(StuckReason::Unsent) => (
            "The relay cannot send some messages".into(),
            "Their destination is down or missing. The delayed messages have the errors.",
        ),
        Verdict::NoAck(time) => (
            format!("No ack for {}", age(time)),
            "This is normal if jobs take that long. Otherwise, the handlers hang.",
        ),
        Verdict::Growing => (
            "The consumers fall behind".into(),
            "They are too slow, hang or fail. The broker cannot tell which, so look at their logs.",
        ),
        Verdict::Unchanged(time) => (
            format!("No change for {}", age(time)),
            "The jobs are long, or their handlers hang. The broker cannot tell which, so look at the logs.",
        ),
        Verdict::KeyBlocked(time) => (
            format!("A message has waited for its key for {}", age(time)),
            "An earlier one with that key is delayed or in flight. Run or delete a delayed one to free the key.",
        ),
        Verdict::Unknown | Verdict::Idle | Verdict::Moving | Verdict::Delayed | Verdict::Storage => {
            return None;
        }
    })
}
