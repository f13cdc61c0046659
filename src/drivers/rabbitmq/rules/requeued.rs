//! Keeps the order if a source stops before it has taken all messages that an earlier one has requeued.
//!
//! A quorum queue delivers requeued messages first, in the order of their return. Those of this source would end up behind
//! the rest. So it takes the rest, too, and requeues them all.

use std::time::Duration;

use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

/// The warning for a source that could not take them all.
pub(crate) const REQUEUED_OUT_OF_ORDER: &str = "messages may be redelivered out of order: the previous shutdown \
     requeued them, and this shutdown came before they were all handled; lower `max_prefetch`, or restart \
     consumers less often";

/// The longest wait for the messages of one step. Another consumer may have taken them.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// The time after which no further step starts.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(4);

/// Steps start small, because the last one also takes unread messages, which then join the requeued ones.
const FIRST_STEP: usize = 32;
const LARGEST_STEP: usize = 512;
const MOST_STEPS: usize = 16;

/// Takes the requeued messages in steps. Returns false if some may be left.
///
/// `take` receives up to this number of messages, and returns true if further requeued ones may follow.
pub(crate) async fn take_requeued<F: Future<Output = Result<bool>>>(
    take: impl Fn(usize) -> F,
) -> Result<bool> {
    let end = after(SystemClock.now(), TOTAL_TIMEOUT);
    let mut step = FIRST_STEP;
    for _ in 0..MOST_STEPS {
        if !take(step).await? {
            return Ok(true);
        }
        if SystemClock.now() >= end {
            break;
        }
        step = LARGEST_STEP.min(step * 4);
    }
    Ok(false)
}
