//! Compresses the bodies of new messages, if the settings of the broker ask for it.

use std::io;

use super::Broker;
use crate::codec::compression::{MAX_BYTES, encoding_header};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::network::connection::Compression;

/// The size up to which a body is not worth compressing.
const MIN_BYTES: usize = 1_024;

impl Broker {
    /// Returns a broker that compresses, unless `compression` is `None`. Earlier clones do not change.
    pub(crate) fn with_compression(self, compression: Compression) -> Self {
        if compression == Compression::None { self } else { Self(self.0, compression) }
    }

    /// Returns the message to publish. A copy keeps its bytes, because other programs may read its queue.
    pub(super) fn compress(&self, message: Message) -> Result<Message> {
        let (compression, bytes) = (self.1, message.body().len());
        // Consumers refuse a body that expands beyond their limit, but accept a plain one of that size.
        if compression == Compression::None
            || !(MIN_BYTES + 1..=MAX_BYTES).contains(&bytes)
            || message.is_copy()
            || has_encoding(&message)
        {
            return Ok(message);
        }
        let body = encode(compression, message.body()).map_err(|error| {
            Error::new(ErrorKind::Other, "publish")
                .with_message(format!(
                    "failed to compress the body as `{}`, so the message was not published",
                    compression.name()
                ))
                .with_source(error)
        })?;
        if (self.0.facts.stored_size)(body.len()) >= bytes {
            return Ok(message);
        }
        // The encoders reserve room for the worst case, which a waiting message would keep.
        Ok(message.with_body(body.into_boxed_slice()).with_content_encoding(compression.name()))
    }
}

fn has_encoding(message: &Message) -> bool {
    [message.content_encoding(), encoding_header(message)]
        .iter()
        .flatten()
        .any(|label| !label.trim().is_empty())
}

#[cfg_attr(not(any(feature = "gzip", feature = "lz4", feature = "zstd")), allow(unused_variables))]
fn encode(compression: Compression, plain: &[u8]) -> io::Result<Vec<u8>> {
    #[cfg(feature = "gzip")]
    fn read_all(mut encoder: impl io::Read) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        encoder.read_to_end(&mut body).map(|_| body)
    }

    match compression {
        #[cfg(feature = "gzip")]
        Compression::Gzip => read_all(flate2::bufread::GzEncoder::new(plain, flate2::Compression::default())),
        #[cfg(feature = "gzip")]
        Compression::Deflate => {
            read_all(flate2::bufread::ZlibEncoder::new(plain, flate2::Compression::default()))
        }
        #[cfg(feature = "zstd")]
        Compression::Zstd => zstd::bulk::compress(plain, zstd::DEFAULT_COMPRESSION_LEVEL),
        #[cfg(feature = "lz4")]
        Compression::Lz4 => Ok(lz4_flex::block::compress_prepend_size(plain)),
        // Connecting has refused an algorithm whose feature is off.
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}
