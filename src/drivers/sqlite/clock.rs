//! The times in the tables, which are milliseconds since the Unix epoch on the wall clock, and the sleep of the worker
//! thread.
//!
//! That clock can be set back. `transaction.rs` then repairs the stored times.

use std::time::{Duration, UNIX_EPOCH};

use crate::clock::{Clock, LONGEST_WAIT, SystemClock};

/// The largest backward step of the clock that is ignored, because it does no harm.
pub(super) const TOLERANCE_MS: i64 = 20;

/// The milliseconds by which the times of a message are too large while it waits for its key, so that no fetch sees it:
/// 5,000 years. This is a stored format.
pub(super) const PARKING: i64 = 157_680_000_000_000;

/// Returns the time as the tables store it.
pub(super) fn now() -> i64 {
    let since_epoch = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX / 2)
}

/// Converts a delay or a lease. [`now`] rounds down, so this adds a millisecond. Otherwise, the wait could end early.
pub(super) fn millis(time: Duration) -> i64 {
    let rounded = time.min(LONGEST_WAIT).as_nanos().div_ceil(1_000_000) + u128::from(!time.is_zero());
    i64::try_from(rounded).unwrap_or_default()
}

/// Blocks the thread of the worker.
#[allow(clippy::disallowed_methods)] // it runs outside of any runtime
pub(super) fn pause(time: Duration) {
    std::thread::sleep(time);
}
