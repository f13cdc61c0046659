//! Stores the first start of a schedule as a number.
//!
//! A broker that has a table of deduplication keys keeps it there, as a key whose window ends a century after the start.

use std::time::{Duration, UNIX_EPOCH};

use crate::broker::{RegisterSchedule, Registration};
use crate::error::{Error, ErrorKind, Result};

/// In milliseconds. The stored numbers depend on it.
const CENTURY: i64 = 36_500 * 86_400_000;

/// Returns the number to store, in milliseconds since the Unix epoch.
pub(crate) fn expiry(request: RegisterSchedule<'_>) -> i64 {
    let now = request.now.duration_since(UNIX_EPOCH).unwrap_or_default();
    CENTURY.saturating_add(now.as_millis().try_into().unwrap_or(i64::MAX))
}

/// Reads the stored number, which is `None` if the queue does not exist.
pub(crate) fn registration(expiry: Option<i64>) -> Result<Registration> {
    let expiry = expiry.ok_or_else(|| Error::new(ErrorKind::Unroutable, "publish"))?;
    let since = Duration::from_millis(expiry.saturating_sub(CENTURY).try_into().unwrap_or(0));
    Ok(Registration::new(UNIX_EPOCH + since))
}
