//! Explains a verdict to the person on call.

use crate::error::text::age;
use crate::tools::overview::{StuckReason, Verdict};

/// Returns the title and the next step, if the verdict is a warning.
pub(super) fn advice(verdict: Verdict) -> Option<(String, &'static str)> {
    Some(match verdict {
        Verdict::Stuck(StuckReason::NoConsumer) => (
            "Nothing consumes this queue".into(),
            "Check that the service is running, and that it uses this queue and consumer group.",
        ),
        Verdict::Stuck(StuckReason::NoProgress) => (
            "This queue is making no progress".into(),
            "Its consumers are paused, hung, or running very long jobs. Check their logs for a stall warning.",
        ),
        Verdict::Stuck(StuckReason::Failing) => (
            "Nearly all handler calls are failing".into(),
            "A service that the handlers depend on may be down. Check the consumer logs for the errors.",
        ),
        Verdict::Stuck(StuckReason::Unsent) => (
            "The outbox relay cannot publish some messages".into(),
            "Their destination may be down or missing. Open the delayed messages to see the errors.",
        ),
        Verdict::NoAck(time) => (
            format!("No ack for {}", age(time)),
            "This is normal if your jobs take that long. Otherwise, the handlers may be hung; check the consumer logs.",
        ),
        Verdict::Growing => (
            "The consumers are falling behind".into(),
            "The backlog is growing, because the handlers are too slow, hung or failing. Check the consumer logs.",
        ),
        Verdict::Unchanged(time) => (
            format!("The message counts have not changed for {}", age(time)),
            "The handlers may be hung, or running long jobs. Check the consumer logs.",
        ),
        Verdict::KeyBlocked(time) => (
            format!("A key has been blocked for {}", age(time)),
            "Messages are waiting behind a retry or a long job with the same key. If it is a retry, find it among \
             the delayed messages, and run it now or delete it.",
        ),
        Verdict::Unknown | Verdict::Idle | Verdict::Moving | Verdict::Delayed | Verdict::Storage => {
            return None;
        }
    })
}
