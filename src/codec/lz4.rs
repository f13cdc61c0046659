//! The codec that compresses the bodies of another one with lz4. `compression/lz4.rs` has the decoder, which all codecs use.

use std::borrow::Cow;

use lz4_flex::block::compress_prepend_size;

use super::Codec;
use super::compression::lz4::{check_size, decompress};
use super::compression::{MAX_BYTES, charset_in_encoding, label_words, with_plain_body};
use crate::error::BoxError;
use crate::error::text::Charset;
use crate::message::Message;

/// Compresses the bodies of another codec, and sets the content encoding `lz4`.
///
/// Bodies without this encoding are read as they are, so you can switch one service at a time.
///
/// A compressed body is the original length, in four little-endian bytes, and an lz4 block. This is the format of
/// `lz4.block` in Python, of `lz4-napi` in Node.js, and of `compress_prepend_size` in `lz4_flex`.
///
/// The codec also reads lz4 frames. A body with the encoding `lz4` can be a block or a frame. The encodings `lz4-block`
/// and `lz4-frame` name one of the two.
///
/// ```
/// use windlass::Queue;
/// use windlass::codec::{Codec, Json, Lz4};
///
/// const LOGS: Queue<Vec<u32>, Lz4<Json>> = Queue::with_codec("logs", Lz4::new(Json).compress_above(4_096));
///
/// assert_eq!(LOGS.encode(&vec![7; 10_000]).unwrap().content_encoding(), Some("lz4"));
/// assert_eq!(LOGS.encode(&vec![7]).unwrap().content_encoding(), None);
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Lz4<C> {
    codec: C,
    always: bool,
    compress_above: usize,
    max_bytes: usize,
}

impl<C> Lz4<C> {
    /// Compresses the bodies of `codec`.
    pub const fn new(codec: C) -> Self {
        Self { codec, always: false, compress_above: 1_024, max_bytes: MAX_BYTES }
    }

    /// Compresses every body, and expects every body to be compressed, even without a content encoding.
    ///
    /// For queues that you share with services that do not set the encoding.
    #[must_use]
    pub const fn always(mut self) -> Self {
        self.always = true;
        self
    }

    /// Sets the size up to which bodies are not compressed. Default: 1 KiB.
    #[must_use]
    pub const fn compress_above(mut self, bytes: usize) -> Self {
        self.compress_above = bytes;
        self
    }

    /// Sets the maximum size of an uncompressed body. Default: 64 MiB.
    #[must_use]
    pub const fn max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = bytes;
        self
    }

    /// Returns the message for the inner codec.
    fn plain<'a>(&self, message: &'a Message) -> Result<Cow<'a, Message>, BoxError> {
        match compression(message) {
            _ if message.is_tombstone() => Ok(Cow::Borrowed(message)),
            None if !self.always => {
                check_size(message.body().len(), self.max_bytes)?;
                Ok(Cow::Borrowed(message))
            }
            label => {
                let plain = decompress(label.unwrap_or("lz4"), message.body(), self.max_bytes)?;
                Ok(Cow::Owned(with_plain_body(message, plain)))
            }
        }
    }
}

impl<T, C: Codec<T>> Codec<T> for Lz4<C> {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        let message = self.codec.encode(payload)?;
        if let Some(label) = compression(&message) {
            return Err(format!(
                "the body is already compressed as `{label}` by the inner codec; remove the outer `Lz4` \
                 codec"
            )
            .into());
        }
        if let Some(charset) = charset_in_encoding(&message).filter(|charset| *charset != Charset::UTF_8) {
            return Err(format!(
                "`lz4` would replace the content encoding `{}` of the inner codec; put that charset into the \
                 content type",
                charset.name()
            )
            .into());
        }
        check_size(message.body().len(), self.max_bytes)?;
        // A tombstone with a body would no longer be one.
        if message.is_tombstone() || !self.always && message.body().len() <= self.compress_above {
            return Ok(message);
        }
        let compressed = compress_prepend_size(message.body());
        if !self.always && compressed.len() >= message.body().len() {
            return Ok(message);
        }
        Ok(message.with_body(compressed).with_content_encoding("lz4"))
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

/// Returns the compression of the body. `None` for labels without compression, such as `identity` and `utf-8`.
fn compression(message: &Message) -> Option<&str> {
    const PLAIN: [&str; 5] = ["", "identity", "binary", "8bit", "7bit"];
    let is_plain =
        |word| PLAIN.iter().any(|plain| plain.eq_ignore_ascii_case(word)) || Charset::named(word).is_some();
    let label = message.content_encoding()?.trim();
    (!label_words(label).all(is_plain)).then_some(label)
}
