//! Checks that reading a queue moves none of its messages.

use super::queue::{Policy, Queue};
use crate::error::{Error, ErrorKind, Result};
use crate::queue::is_dead_letter_queue;

/// Returns an error if receiving a message and returning it could dead-letter the message.
pub(super) fn check_looking(queue: &Queue, policy: &Policy) -> Result<()> {
    let (kind, text) = match policy {
        Policy::None => return Ok(()),
        // windlass creates these queues without a policy, and their messages are dead letters already.
        Policy::Unknown if is_dead_letter_queue(&queue.text) => return Ok(()),
        Policy::Moves { target, receives } => (
            ErrorKind::Unsupported,
            format!(
                "the redrive policy moves a message to \"{target}\" after {receives}; use `stats`, or remove the policy"
            ),
        ),
        Policy::Unknown => (
            ErrorKind::Refused,
            "a redrive policy could move the message; allow `sqs:GetQueueAttributes` to rule that out"
                .to_owned(),
        ),
    };
    let text = format!("SQS counts each look as a receive, and {text}");
    Err(Error::new(kind, queue.operation).with_message(text).with_context("queue", &queue.text))
}
