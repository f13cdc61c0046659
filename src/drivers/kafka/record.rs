//! The parts of a record that other brokers lack.

use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;

use super::message::{plain, to_bytes};
use crate::message::Message;

/// The header of a message that stands for the key of its record. A received key is text if it is UTF-8, or else bytes.
///
/// ```
/// let message = windlass::Message::new("{}").with_header(windlass::kafka::KEY, "customer-7");
/// ```
pub const KEY: &str = "windlass-key";

/// The header that is `true` if the value of a record is null. The body is then empty, and its JSON is `null`.
///
/// ```
/// use windlass::kafka::{KEY, TOMBSTONE};
///
/// let deletion = windlass::Message::new("").with_header(KEY, "customer-7").with_header(TOMBSTONE, true);
/// ```
pub const TOMBSTONE: &str = Message::TOMBSTONE;

/// Returns the [key](KEY) of a record for [`ordered_by`](crate::QueueConsumer::ordered_by).
///
/// The text is [escaped](slice::escape_ascii), so that binary keys stay distinct.
pub fn record_key(message: &Message) -> Option<String> {
    let key = message.headers().get(KEY)?;
    Some(match plain(key) {
        Some(bytes) => escape(bytes?),
        None => escape(&to_bytes(KEY, key).ok()??),
    })
}

fn escape(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    text.extend(key.escape_ascii().map(char::from));
    text
}

/// The [metadata](Message::metadata) of a received message. Retries and redrives keep that of the first record.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The partition.
    pub partition: i32,
    /// The offset in the partition.
    pub offset: i64,
    /// The time that the producer or the broker has set.
    pub timestamp: Option<SystemTime>,
    /// The headers in their order. A name can repeat, and [`Message::headers`] has only its last value.
    pub headers: Vec<(String, Option<Bytes>)>,
}

/// Leaves out the headers, because they are private data.
impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("partition", &self.partition)
            .field("offset", &self.offset)
            .field("timestamp", &self.timestamp)
            .finish_non_exhaustive()
    }
}
