//! The names that BullMQ refuses.

use crate::error::{Error, ErrorKind, Result};

pub(super) fn check_name(operation: &'static str, queue: &str) -> Result<()> {
    if !queue.contains(':') {
        return Ok(());
    }
    let text = "BullMQ does not allow a colon in a queue name; move the part before the colon to the URL \
                parameter `prefix`";
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text).with_context("queue", queue))
}
