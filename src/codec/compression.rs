//! Decompresses a body as its label says, within a size limit.
//!
//! The label is the content encoding, or else one of [`HEADERS`]. Each format has a child module behind its feature.
//! Compressing for a publish is in `broker/publishing.rs`.

#[cfg(any(feature = "gzip", feature = "lz4", feature = "zstd"))]
mod bounded;
#[cfg(feature = "gzip")]
mod gzip;
#[cfg(feature = "lz4")]
pub(super) mod lz4;
#[cfg(any(feature = "gzip", feature = "lz4"))]
mod stream;
#[cfg(feature = "zstd")]
mod zstd;

use std::borrow::Cow;

use crate::error::BoxError;
use crate::error::text::Charset;
use crate::message::Message;

pub(crate) use super::size::MAX_BYTES;

/// The content encoding of a body that a codec has decompressed.
const IDENTITY: &str = "identity";

/// The headers in which other clients name the compression. Python's kombu uses the last one, with a media type.
const HEADERS: [&str; 4] = ["content-encoding", "content_encoding", "contentEncoding", "compression"];

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// A format of compressed bodies.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Format {
    Gzip,
    Deflate,
    Zstd,
    /// A block or a frame, with the label that says which.
    Lz4(&'static str),
}

impl Format {
    /// Returns the formats that a content encoding names.
    fn all_in(label: &str) -> impl Iterator<Item = Self> {
        const NAMES: [(&str, Format); 8] = [
            ("gzip", Format::Gzip),
            ("deflate", Format::Deflate),
            ("zlib", Format::Deflate),
            ("zstd", Format::Zstd),
            ("zstandard", Format::Zstd),
            ("lz4", Format::Lz4("lz4")),
            ("lz4-block", Format::Lz4("lz4-block")),
            ("lz4-frame", Format::Lz4("lz4-frame")),
        ];
        label_words(label).filter_map(|word| {
            let word = ["application/", "x-"].iter().fold(word, |word, prefix| {
                word.split_at_checked(prefix.len())
                    .filter(|(start, _)| start.eq_ignore_ascii_case(prefix))
                    .map_or(word, |(_, rest)| rest)
            });
            NAMES.iter().find(|(name, _)| word.eq_ignore_ascii_case(name)).map(|(_, format)| *format)
        })
    }

    /// Returns false if the body lacks the signature of this format. Raw deflate and lz4 blocks have none.
    fn fits(self, body: &[u8]) -> bool {
        match self {
            // kombu labels zlib as gzip. Only its usual window counts, because `80` is a header with a smaller one.
            Self::Gzip => body.starts_with(GZIP_MAGIC) || body.starts_with(b"\x78") && has_zlib_header(body),
            // A frame, or a skippable frame.
            Self::Zstd => matches!(body, [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]),
            Self::Deflate | Self::Lz4(_) => true,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Deflate => "deflate",
            Self::Zstd => "zstd",
            Self::Lz4(_) => "lz4",
        }
    }

    #[cfg_attr(not(any(feature = "gzip", feature = "lz4", feature = "zstd")), allow(unused_variables))]
    fn decompress(self, body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
        match self {
            #[cfg(feature = "gzip")]
            Self::Gzip => gzip::decompress_gzip(body, max_bytes),
            #[cfg(feature = "gzip")]
            Self::Deflate => gzip::decompress_deflate(body, max_bytes),
            #[cfg(feature = "zstd")]
            Self::Zstd => zstd::decompress(body, max_bytes),
            #[cfg(feature = "lz4")]
            Self::Lz4(label) => lz4::decompress(label, body, max_bytes),
            #[allow(unreachable_patterns)] // with all three features
            _ => {
                let (name, feature) = (self.name(), if self == Self::Deflate { "gzip" } else { self.name() });
                Err(format!(
                    "the body is compressed as `{name}`, which this build does not support; enable the \
                     `{feature}` feature of windlass"
                )
                .into())
            }
        }
    }
}

/// Splits a content encoding. It can be a list, as in HTTP, and Spring AMQP writes `gzip:UTF-8`.
pub(super) fn label_words(label: &str) -> impl Iterator<Item = &str> {
    label.split([',', ':', ';']).map(str::trim)
}

/// Returns the charset that the content encoding names, as in `gzip:UTF-16`.
pub(super) fn charset_in_encoding(message: &Message) -> Option<Charset> {
    label_words(message.content_encoding()?).find_map(Charset::named)
}

/// Checks the method, the window and the checksum in the first two bytes (RFC 1950).
fn has_zlib_header(body: &[u8]) -> bool {
    body.first_chunk().is_some_and(|&[method, flags]| {
        method & 0x8f == 0x08 && u16::from_be_bytes([method, flags]).is_multiple_of(31)
    })
}

/// Returns the body, decompressed if its content encoding names a compression. Any other label is ignored.
pub(crate) fn plain_body(message: &Message) -> Result<Cow<'_, [u8]>, BoxError> {
    plain_body_within(message, MAX_BYTES)
}

/// Returns the message with its decompressed body, for an inner codec. It keeps the charset of its content encoding.
pub(super) fn with_plain_body(message: &Message, plain: Vec<u8>) -> Message {
    let plain = message.clone().with_body(plain);
    match charset_in_encoding(message).filter(|charset| *charset != Charset::UTF_8) {
        Some(charset) => plain.with_content_encoding(format!("{IDENTITY}:{}", charset.name())),
        None => plain.with_content_encoding(IDENTITY),
    }
}

/// Removes the labels that name a compression, for a message that gets a plain body.
pub(crate) fn without_labels(message: Message) -> Message {
    let names_compression = |label: &str| Format::all_in(label).next().is_some();
    let mut headers = message.headers().clone();
    for (name, label) in message.headers().iter() {
        if is_encoding_header(name) && label.as_str().is_some_and(names_compression) {
            headers.remove(name);
        }
    }
    let message = message.with_headers(headers);
    if message.content_encoding().is_some_and(names_compression) {
        message.without_content_encoding()
    } else {
        message
    }
}

/// Like [`plain_body`], with another limit. The limit does not apply to a body that is not compressed.
pub(crate) fn plain_body_within(message: &Message, max_bytes: usize) -> Result<Cow<'_, [u8]>, BoxError> {
    let body = &message.body()[..];
    // Producers also label a tombstone or an empty body, which they do not compress.
    if body.is_empty() {
        return Ok(Cow::Borrowed(body));
    }
    if let Some(label) = message.content_encoding() {
        if let Some(plain) = decompress(label, body, max_bytes) {
            return plain.map(Cow::Owned);
        }
        // An outer codec may have decompressed the body, and left a header that still names the compression.
        if label.starts_with(IDENTITY) {
            return Ok(Cow::Borrowed(body));
        }
    }
    // A gateway can copy the headers of an HTTP request whose body it has already decompressed.
    let label =
        encoding_header(message).filter(|label| Format::all_in(label).any(|format| format.fits(body)));
    match label.and_then(|label| decompress(label, body, max_bytes)) {
        Some(plain) => plain.map(Cow::Owned),
        None => Ok(Cow::Borrowed(body)),
    }
}

/// Returns `None` if `label` names no compression.
fn decompress(label: &str, body: &[u8], max_bytes: usize) -> Option<Result<Vec<u8>, BoxError>> {
    let mut formats = Format::all_in(label);
    let format = formats.next()?;
    if let Some(second) = formats.next() {
        let (first, second) = (format.name(), second.name());
        let text = format!(
            "the body is compressed as `{first}` and again as `{second}`; change the producer to compress it \
             only once"
        );
        return Some(Err(text.into()));
    }
    Some(format.decompress(body, max_bytes))
}

/// Returns the value of a header such as `Content-Encoding`.
pub(crate) fn encoding_header(message: &Message) -> Option<&str> {
    let (_, value) = message.headers().iter().find(|(name, _)| is_encoding_header(name))?;
    value.as_str()
}

fn is_encoding_header(name: &str) -> bool {
    HEADERS.iter().any(|known| name.eq_ignore_ascii_case(known))
}
