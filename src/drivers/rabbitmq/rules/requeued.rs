//! Keeps the order if a source stops before it has taken all messages that an earlier one has requeued.
//!
//! A quorum queue delivers requeued messages first, in the order of their return, and not in their original order.
//! Suppose that a consumer has requeued 1 to 8, and the next one receives 1 to 3, and stops. The queue would then
//! deliver 4 to 8 before 1 to 3. So a source that stops takes the rest, too, and requeues them all in order.
//!
//! AMQP does not tell how many are left. So it takes them in *steps* of growing size, until a new message shows the
//! end. All limits here bound the time and the memory of a shutdown.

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

/// The number of messages in the first step. It is small, because the last step also takes messages that were never
/// delivered, and these then join the requeued ones.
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
