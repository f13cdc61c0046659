//! Maps tombstones to `None`, for codecs whose payloads cannot be an `Option` themselves.

use super::Codec;
use crate::error::BoxError;
use crate::message::Message;

/// Another codec whose payload becomes an `Option`. `None` is a Kafka tombstone, in both directions.
///
/// The codecs for Protobuf need this wrapper to read a compacted topic. Those on serde take an `Option` without it.
///
/// ```
/// use bytes::Bytes;
/// use windlass::Queue;
/// use windlass::codec::{Optional, Raw};
///
/// const AVATARS: Queue<Option<Bytes>, Optional<Raw>> = Queue::with_codec("avatars", Optional::new(Raw));
/// ```
#[derive(Debug, Clone, Copy, Default)]
pub struct Optional<C>(C);

impl<C> Optional<C> {
    /// Wraps `codec`, which gets all messages except tombstones.
    pub const fn new(codec: C) -> Self {
        Self(codec)
    }
}

impl<T, C: Codec<T>> Codec<Option<T>> for Optional<C> {
    fn encode(&self, payload: &Option<T>) -> Result<Message, BoxError> {
        payload.as_ref().map_or_else(|| Ok(tombstone()), |payload| self.0.encode(payload))
    }

    fn decode(&self, message: &Message) -> Result<Option<T>, BoxError> {
        if message.is_tombstone() { Ok(None) } else { self.0.decode(message).map(Some) }
    }

    async fn decode_async(&self, message: &Message) -> Result<Option<T>, BoxError> {
        if message.is_tombstone() { Ok(None) } else { self.0.decode_async(message).await.map(Some) }
    }

    fn queue_kind(&self) -> Option<&'static str> {
        self.0.queue_kind()
    }
}

pub(super) fn tombstone() -> Message {
    Message::new("").with_header(Message::TOMBSTONE, true)
}

/// Returns an error for a tombstone, whose empty body would pass as a payload with defaults.
pub(super) fn refuse_tombstone(message: &Message) -> Result<(), BoxError> {
    if message.is_tombstone() {
        return Err(
            "the record is a tombstone (it has no value); wrap the codec in `Optional`, and change the \
             handler to take an `Option`"
                .into(),
        );
    }
    Ok(())
}
