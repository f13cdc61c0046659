//! Maps a queue to its NATS stream and subject, and refuses the names, subjects and deduplication windows that NATS does
//! not allow.
//!
//! The NATS driver uses this mapping. Existing servers have these names, so changing it would strand their messages.

use std::time::Duration;

use crate::codec::queue::dead_letter_queue;
use crate::error::{Error, ErrorKind, Result};

/// The consumer of the queues that `create_queue` creates.
pub(crate) const DEFAULT_GROUP: &str = "windlass";

/// The time for which a new stream remembers the ids of messages.
pub(crate) const DEFAULT_WINDOW: Duration = Duration::from_secs(120);

/// The server ends a connection that sends a line of more than 4,096 bytes.
const LONGEST_SUBJECT: usize = 2_048;

const LONGEST_STREAM: usize = 255;

/// Returns true for a character that the name of a stream or of a consumer cannot have.
fn is_forbidden(character: char) -> bool {
    character.is_ascii_control() || " .*>/\\".contains(character)
}

/// Returns the name of the stream of a queue. Different queues get different streams.
pub(crate) fn stream(queue: &str) -> String {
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

/// Returns the subject of the messages in the stream of a queue.
pub(crate) fn subject(stream: &str) -> String {
    format!("windlass.{stream}")
}

/// Returns an error if the stream of a queue's dead letters would have too long a name.
pub(crate) fn check_length(operation: &'static str, queue: &str) -> Result<()> {
    let bytes = stream(&dead_letter_queue(queue)).len();
    if bytes <= LONGEST_STREAM {
        return Ok(());
    }
    let text = format!(
        "the name of the queue's dead-letter stream would have {bytes} bytes, but NATS allows only \
         {LONGEST_STREAM}; shorten the queue name, or remove its special characters"
    );
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

pub(crate) fn check_group(operation: &'static str, group: &str) -> Result<()> {
    // NATS 2.10 takes no ack from a consumer with `%` in its name.
    if !group.contains(is_forbidden) && !group.contains('%') {
        return Ok(());
    }
    let text = format!(
        "{group:?} is not a valid NATS consumer name; remove spaces and special characters from the `group` \
         option"
    );
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

/// Returns true if a client can publish to this subject.
pub(crate) fn is_literal_subject(subject: &str) -> bool {
    subject.len() <= LONGEST_SUBJECT
        && !subject.contains(|character: char| character.is_control() || character.is_whitespace())
        && subject.split('.').all(|token| !["", "*", ">"].contains(&token))
}

pub(crate) fn check_subject(operation: &'static str, subject: &str) -> Result<()> {
    // Subjects with a `$` are commands to the server.
    if is_literal_subject(subject) && !subject.starts_with('$') {
        return Ok(());
    }
    let fix = "remove spaces, wildcards, empty tokens and a leading `$`, and use at most 2,048 bytes";
    let text = format!("the subject {subject:?} is invalid; {fix}");
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}

/// Returns an error unless a stream remembers keys for exactly the `wanted` time. All its keys share one window, so
/// windlass cannot change it for one publisher.
pub(crate) fn check_window(stream: &str, window: Duration, wanted: Duration) -> Result<()> {
    if window == wanted {
        return Ok(());
    }
    let text = format!(
        "stream \"{stream}\" has a deduplication window of {window:?}, not {wanted:?}; use the stream's \
         window, or change it with `nats stream edit --dupe-window={wanted:?}`"
    );
    Err(Error::new(ErrorKind::Invalid, "publish").with_message(text))
}
