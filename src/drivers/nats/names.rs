//! The streams, consumers and subjects that belong to the name of a queue.

use percent_encoding::percent_decode_str;

use crate::drivers::common::facts::nats::check_group;
pub(super) use crate::drivers::common::facts::nats::{
    DEFAULT_GROUP, check_length, check_subject, is_literal_subject, stream, subject,
};
use crate::error::{Error, ErrorKind, Result};
use crate::queue::{check_name, dead_letter_queue};
use crate::source::SourceOptions;

/// Returns the queue that has this [`stream`]. `None` if no name leads to it.
pub(super) fn queue_of(name: &str) -> Option<String> {
    let encoded = name.replace('~', ".").replace('=', "%");
    let queue = percent_decode_str(&encoded).decode_utf8().ok()?;
    (stream(&queue) == name).then(|| queue.into_owned())
}

/// Returns the subject of the parts of large copies.
pub(super) fn parts(stream: &str) -> String {
    format!("windlass.{stream}.parts")
}

/// Returns the subject of one delayed message.
pub(super) fn delayed(stream: &str, id: &str) -> String {
    format!("windlass.{stream}.delayed.{id}")
}

/// The names that a source with certain options uses.
pub(super) struct Names {
    pub(super) queue: String,
    /// The durable consumer.
    pub(super) group: String,
    pub(super) dead_letters: String,
}

impl Names {
    pub(super) fn new(operation: &'static str, queue: &str, options: &SourceOptions) -> Result<Self> {
        check_name(operation, queue)?;
        // Each dead-letter queue has the default consumer.
        let group = options.group.as_deref().filter(|_| options.dead_letters_of(queue) != queue);
        let group = group.unwrap_or(DEFAULT_GROUP);
        check_name(operation, group)?;
        check_group(operation, group)?;
        let dead_letters =
            options.dead_letter_queue.clone().unwrap_or_else(|| default_dead_letters(queue, group));
        if dead_letters == redrive_queue(queue, group) {
            let text = "dead letters would return to their handler; set `dead_letter_queue` to another queue";
            return Err(Error::new(ErrorKind::Invalid, operation).with_message(text));
        }
        Ok(Self { queue: queue.into(), group: group.into(), dead_letters })
    }

    pub(super) fn is_dead_letter_queue(&self) -> bool {
        self.dead_letters == self.queue
    }

    pub(super) fn has_default_dead_letters(&self) -> bool {
        self.dead_letters == default_dead_letters(&self.queue, &self.group)
    }
}

/// Returns the queue through which a redrive reaches one consumer of an existing stream.
pub(super) fn redrive_queue(queue: &str, group: &str) -> String {
    format!("{queue}@{group}")
}

fn default_dead_letters(queue: &str, group: &str) -> String {
    match group {
        DEFAULT_GROUP => dead_letter_queue(queue),
        _ => dead_letter_queue(&redrive_queue(queue, group)),
    }
}
