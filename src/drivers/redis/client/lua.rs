//! Prepares the Lua scripts of both drivers, and their arguments.

use std::time::Duration;

/// Removes comments and indentation, because the server hashes the text of each `EVAL`.
///
/// It works line by line, so a script must have no block comment and no string that spans lines.
pub(crate) fn shorten(script: &str) -> String {
    let lines = script.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("--"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Rounds up, so that no delay ends early.
pub(crate) fn milliseconds(delay: Duration) -> u64 {
    u64::try_from(delay.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}
