//! The names that BullMQ refuses.

use crate::error::{Error, ErrorKind, Result};

pub(super) fn check_name(operation: &'static str, queue: &str) -> Result<()> {
    if !queue.contains(':') {
        return Ok(());
    }
    let text = "BullMQ allows no colon in the name of a queue; move the first part to the parameter `prefix`";
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text).with_context("queue", queue))
}
