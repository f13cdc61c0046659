//! Checks the limits that can also change while a consumer runs.

use super::scheduler::RateLimit;
use crate::error::{Error, ErrorKind, Result};

/// The highest `max_concurrent`. Each needs a task.
const MOST_WORKERS: usize = 65_536;

pub(super) fn check_concurrency(operation: &'static str, max: usize) -> Result<()> {
    match max {
        1..=MOST_WORKERS => Ok(()),
        _ => Err(invalid(operation, format!("`max_concurrent` is {max}; use 1 to {MOST_WORKERS}"))),
    }
}

pub(super) fn check_rate_limit(
    operation: &'static str,
    RateLimit { calls, period }: RateLimit,
) -> Result<()> {
    let fix = match calls {
        0 => "allow at least 1 call, or pause the consumer",
        _ if period.is_zero() => "use a longer period, such as 1 s",
        _ => return Ok(()),
    };
    Err(invalid(operation, format!("`rate_limit` is {calls} calls in {period:?}; {fix}")))
}

pub(super) fn invalid(operation: &'static str, text: String) -> Error {
    Error::new(ErrorKind::Invalid, operation).with_message(text)
}
