//! Reads a body that is one lz4 frame.

use std::io::{self, Read};

use lz4_flex::frame::FrameDecoder;

use crate::codec::compression::{LZ4_MAGIC, stream};
use crate::error::BoxError;

/// Stops after `max_bytes`, because a frame need not state its length. The decoder also has about 12 MiB of buffers at most.
pub(in crate::codec) fn decompress(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
    if !body.starts_with(LZ4_MAGIC) {
        return Err("the body is not an lz4 frame; check the content encoding".into());
    }
    stream::decompress(body.len(), max_bytes, |output| {
        let mut unread = Unread(body);
        let fits = output
            .read(FrameDecoder::new(&mut unread))
            .map_err(|error| format!("invalid lz4 frame, so the body is corrupt or not lz4: {error}"))?;
        if fits && !unread.0.is_empty() {
            return Err(format!("the body has {} extra bytes after its lz4 frame", unread.0.len()).into());
        }
        Ok(())
    })
}

/// The rest of a body. Reading past its end fails, because the decoder would accept a frame that ends after any block.
struct Unread<'a>(&'a [u8]);

impl Read for Unread<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.len() > self.0.len() {
            return Err(io::Error::other("the body is truncated"));
        }
        self.0.read(buffer)
    }
}
