use std::borrow::Cow;

use lz4_flex::block::{compress_prepend_size, decompress_into};

use super::Codec;
use super::charset::in_content_encoding;
use super::compression::{LZ4_MAGIC, MAX_BYTES, label_words, with_plain_body};
use crate::error::BoxError;
use crate::error::text::Charset;
use crate::message::Message;

/// The number of bytes that one compressed byte can stand for.
const MAX_RATIO: usize = 255;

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
        if let Some(charset) = in_content_encoding(&message).filter(|charset| *charset != Charset::UTF_8) {
            return Err(format!(
                "`lz4` would replace the content encoding `{}` of the inner codec; put that charset into the \
                 content type",
                charset.name()
            )
            .into());
        }
        check_size(message.body().len(), self.max_bytes)?;
        if !self.always && message.body().len() <= self.compress_above {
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

fn check_size(bytes: usize, max: usize) -> Result<(), BoxError> {
    if bytes > max {
        return Err(format!(
            "the body has {bytes} bytes, which exceeds the limit of {max}; send smaller messages, or raise \
             the codec's `max_bytes`"
        )
        .into());
    }
    Ok(())
}

pub(super) fn decompress(label: &str, body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
    let is = |name| label.eq_ignore_ascii_case(name);
    if is("lz4-frame") || is("lz4") && body.starts_with(LZ4_MAGIC) {
        super::compression::lz4::decompress(body, max_bytes)
    } else if is("lz4") || is("lz4-block") {
        decompress_block(body, max_bytes)
    } else {
        Err(format!("the body is compressed as `{label}`, expected `lz4`").into())
    }
}

/// Checks the length in the body before allocating memory.
fn decompress_block(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
    let (length, block) = body
        .split_first_chunk::<4>()
        .ok_or("the lz4 body is too short to contain its length prefix; check the producer")?;
    let length = usize::try_from(u32::from_le_bytes(*length))?;
    if length > block.len().saturating_mul(MAX_RATIO) {
        return Err(format!(
            "the lz4 block of {} bytes is too short to decompress to its stated length of {length} bytes; \
             check that the producer compresses the body",
            block.len()
        )
        .into());
    }
    check_size(length, max_bytes)?;
    let mut plain = vec![0; length];
    let written = decompress_into(block, &mut plain)
        .map_err(|error| format!("invalid lz4 block, so the body is corrupt or not lz4: {error}"))?;
    if written != length {
        return Err(format!(
            "the lz4 body decompresses to {written} bytes, but its length prefix says {length}; check the \
             producer"
        )
        .into());
    }
    Ok(plain)
}
