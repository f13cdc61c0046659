//! The parts of a record that other brokers lack.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use super::message::to_bytes;
#[cfg(feature = "json")]
use crate::message::HeaderValue;
use crate::message::Message;

/// The header of a message that stands for the key of its record. A received key is text if it is UTF-8, or else bytes.
///
/// ```
/// let message = windlass::Message::new("{}").with_header(windlass::kafka::KEY, "customer-7");
/// ```
pub const KEY: &str = Message::KEY;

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
    Some(escape(&to_bytes(KEY, key).ok()??))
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
    /// The topic. It is empty after an import, because an export does not have it.
    pub topic: Arc<str>,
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
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .field("offset", &self.offset)
            .field("timestamp", &self.timestamp)
            .finish_non_exhaustive()
    }
}

/// Returns a list with the partition, the offset and the timestamp, and then the names and values of the headers in turn.
#[cfg(feature = "json")]
pub(crate) fn export(message: &Message) -> Option<HeaderValue> {
    let Record { partition, offset, timestamp, headers, .. } = message.metadata()?;
    let place =
        [(*partition).into(), *offset, timestamp.map_or(-1, super::message::millis)].map(HeaderValue::I64);
    let headers = headers.iter().flat_map(|(name, value)| {
        [name.as_str().into(), value.as_deref().map_or(HeaderValue::Null, HeaderValue::text_or_bytes)]
    });
    Some(HeaderValue::List(place.into_iter().chain(headers).collect()))
}

#[cfg(feature = "json")]
pub(crate) fn import(message: Message, exported: &HeaderValue) -> Option<Message> {
    let HeaderValue::List(list) = exported else { return None };
    let [partition, offset, timestamp, headers @ ..] = &list[..] else { return None };
    let header = |pair: &[HeaderValue]| {
        Some((
            pair.first()?.as_str()?.to_owned(),
            super::message::plain(pair.get(1)?)?.map(Bytes::copy_from_slice),
        ))
    };
    Some(message.with_metadata(Record {
        topic: Arc::default(),
        partition: partition.as_i64()?.try_into().ok()?,
        offset: offset.as_i64()?,
        timestamp: super::message::time(timestamp.as_i64()?),
        headers: headers.chunks(2).map(header).collect::<Option<_>>()?,
    }))
}
