//! Refuses a message that is too large, before it is sent.
//!
//! A broker may close the connection while such a message is still arriving. Its outcome would then be unknown, and so
//! would that of the other messages on the connection.

use crate::error::{Error, ErrorKind, Result};

/// Returns a permanent `Refused` if `size` exceeds `limit`.
///
/// The limit must be certain: either no setting can raise it, or the broker or the user has stated it.
pub(crate) fn check_size(operation: &'static str, size: usize, limit: usize, fix: &str) -> Result<()> {
    if size <= limit {
        return Ok(());
    }
    let text =
        format!("the message is too large: its size of {size} bytes exceeds the limit of {limit}; {fix}");
    Err(Error::new(ErrorKind::Refused, operation).with_message(text).with_transient(false))
}
