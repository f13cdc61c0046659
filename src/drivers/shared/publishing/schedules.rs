//! Stores the first start of a schedule as one number, which fits where a broker keeps its deduplication keys.
//!
//! The number takes the place of such a key's expiry, in milliseconds since the Unix epoch. It is a century after the
//! start, rounded up to a second, so that the key never expires. Its last three digits are `RegisterSchedule::checksum`,
//! which covers the schedule's expression and time zone. A driver keeps a stored number with the same checksum, and
//! otherwise replaces it, in one atomic step. This is a stored format.

use std::time::{Duration, UNIX_EPOCH};

use crate::broker::backend::{RegisterSchedule, Registration};
use crate::error::{Error, ErrorKind, Result};

/// In seconds. The stored numbers depend on it.
const CENTURY: i64 = 36_500 * 86_400;

/// Returns the number to store.
pub(crate) fn expiry(request: RegisterSchedule<'_>) -> i64 {
    let now = request.now.duration_since(UNIX_EPOCH).unwrap_or_default();
    (CENTURY + now.as_secs_f64().ceil() as i64) * 1_000 + i64::from(request.checksum)
}

/// Reads the stored number, which is `None` if the queue does not exist.
pub(crate) fn registration(expiry: Option<i64>) -> Result<Registration> {
    let expiry = expiry.ok_or_else(|| Error::new(ErrorKind::Unroutable, "publish"))?;
    let since = Duration::from_secs((expiry / 1_000 - CENTURY).try_into().unwrap_or(0));
    Ok(Registration::new(UNIX_EPOCH + since))
}
