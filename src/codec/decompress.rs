//! A codec that decompresses bodies for another one.

use std::borrow::Cow;

use super::Codec;
use super::compression::{MAX_BYTES, plain_body_within, with_plain_body};
use crate::error::BoxError;
use crate::message::Message;

/// Gives another codec the plain bytes of a [compressed](super#compression) body. Encodes as that codec does.
///
/// Use it around [`Raw`](super::Raw) or a codec of your own, or around [`Json`](super::Json) to change its limit.
///
/// ```
/// use bytes::Bytes;
/// use windlass::Queue;
/// use windlass::codec::{Decompress, Json, Raw};
///
/// const IMAGES: Queue<Bytes, Decompress<Raw>> = Queue::with_codec("images", Decompress::new(Raw));
/// const CLICKS: Queue<u64, Decompress<Json>> = Queue::with_codec("clicks", Decompress::new(Json).max_bytes(1 << 20));
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Decompress<C> {
    codec: C,
    max_bytes: usize,
}

impl<C> Decompress<C> {
    /// Decompresses the bodies for `codec`.
    pub const fn new(codec: C) -> Self {
        Self { codec, max_bytes: MAX_BYTES }
    }

    /// Sets the size to which a compressed body may expand. Default: 64 MiB.
    ///
    /// Each message that is being decoded can need this much memory.
    #[must_use]
    pub const fn max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Returns the message for the inner codec.
    fn plain<'a>(&self, message: &'a Message) -> Result<Cow<'a, Message>, BoxError> {
        Ok(match plain_body_within(message, self.max_bytes)? {
            Cow::Borrowed(_) => Cow::Borrowed(message),
            Cow::Owned(mut plain) => {
                // The payload can keep these bytes.
                plain.shrink_to_fit();
                Cow::Owned(with_plain_body(message, plain))
            }
        })
    }
}

impl<T, C: Codec<T>> Codec<T> for Decompress<C> {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        self.codec.encode(payload)
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        self.codec.decode(&*self.plain(message)?)
    }

    async fn decode_async(&self, message: &Message) -> Result<T, BoxError> {
        let plain = self.plain(message)?;
        self.codec.decode_async(&plain).await
    }

    fn queue_kind(&self) -> Option<&'static str> {
        self.codec.queue_kind()
    }
}
