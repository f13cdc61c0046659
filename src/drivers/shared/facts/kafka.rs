//! The names that Kafka refuses.

use crate::codec::queue::origin_of;
use crate::error::{Error, ErrorKind, Result};

/// Checks each topic of a name such as `orders,refunds`.
pub(super) fn check_name(operation: &'static str, name: &str) -> Result<()> {
    // A pattern, and the group in a name such as `dead@billing`, can have any character.
    if name.contains(['^', '@']) {
        return Ok(());
    }
    let queues = name.split(',').map(|queue| if name.contains(',') { queue.trim() } else { queue });
    let queues = queues.map(|queue| origin_of(queue).unwrap_or(queue));
    let mut topics = queues.map(|queue| queue.strip_suffix(":topic").unwrap_or(queue));
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
    let Some(topic) =
        topics.find(|topic| matches!(*topic, "" | "." | "..") || !topic.chars().all(is_allowed))
    else {
        return Ok(());
    };
    let text = format!("invalid topic name {topic:?}; use 1 to 249 letters, digits, `.`, `_` and `-`");
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}
