//! The streams, consumers and subjects that belong to the name of a queue.

use percent_encoding::percent_decode_str;

use crate::error::{Error, ErrorKind, Result};
use crate::queue::{check_name, dead_letter_queue};
use crate::source::SourceOptions;

/// The consumer of the queues that `create_queue` creates.
pub(super) const DEFAULT_GROUP: &str = "windlass";

/// The server ends a connection that sends a line of more than 4,096 bytes.
const LONGEST_SUBJECT: usize = 2_048;

const LONGEST_STREAM: usize = 255;

/// Returns true for a character that the name of a stream or of a consumer cannot have.
fn is_forbidden(character: char) -> bool {
    character.is_ascii_control() || " .*>/\\".contains(character)
}

/// Returns the name of the stream of a queue. Different queues get different streams.
pub(super) fn stream(queue: &str) -> String {
    let mut name = String::with_capacity(queue.len());
    for character in queue.chars() {
        match u8::try_from(character) {
            Ok(b'.') => name.push('~'),
            // NATS 2.10 delivers nothing from a stream with `%` in its name.
            Ok(byte) if is_forbidden(character) || b"~=%".contains(&byte) => name += &format!("={byte:02X}"),
            _ => name.push(character),
        }
    }
    name
}

/// Returns the queue that has this [`stream`]. `None` if no name leads to it.
pub(super) fn queue_of(name: &str) -> Option<String> {
    let encoded = name.replace('~', ".").replace('=', "%");
    let queue = percent_decode_str(&encoded).decode_utf8().ok()?;
    (stream(&queue) == name).then(|| queue.into_owned())
}

/// Returns an error if the stream of a queue's dead letters would have too long a name.
pub(super) fn check_length(queue: &str) -> Result<()> {
    let bytes = stream(&dead_letter_queue(queue)).len();
    if bytes <= LONGEST_STREAM {
        return Ok(());
    }
    let text = format!(
        "the name of a stream would have {bytes} bytes, and NATS allows {LONGEST_STREAM}; shorten the name, or remove its \
         special characters"
    );
    Err(Error::new(ErrorKind::Invalid, "create queue").with_message(text))
}

/// Returns the subject of the messages in the stream of a queue.
pub(super) fn subject(stream: &str) -> String {
    format!("windlass.{stream}")
}

/// Returns the subject of the parts of large copies.
pub(super) fn parts(stream: &str) -> String {
    format!("windlass.{stream}.parts")
}

/// Returns the subject of one delayed message.
pub(super) fn delayed(stream: &str, id: &str) -> String {
    format!("windlass.{stream}.delayed.{id}")
}

/// Returns true if a client can publish to this subject.
pub(super) fn is_literal_subject(subject: &str) -> bool {
    subject.len() <= LONGEST_SUBJECT
        && !subject.contains(|character: char| character.is_control() || character.is_whitespace())
        && subject.split('.').all(|token| !["", "*", ">"].contains(&token))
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
        // NATS 2.10 takes no ack from a consumer with `%` in its name.
        if group.contains(is_forbidden) || group.contains('%') {
            let text = format!("a consumer with the name {group:?} cannot work; check the option `group`");
            return Err(Error::new(ErrorKind::Invalid, operation).with_message(text));
        }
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
