//! Reads lz4: a block after its length, or one frame.

use std::io::{self, Read};

use lz4_flex::block::decompress_into;
use lz4_flex::frame::FrameDecoder;

use super::stream;
use crate::error::BoxError;

/// The number of bytes that one compressed byte can stand for.
const MAX_RATIO: usize = 255;

/// The first bytes of a frame.
const LZ4_MAGIC: &[u8] = b"\x04\x22\x4d\x18";

/// Reads a block or a frame, as `label` says. With the label `lz4`, the first bytes decide.
pub(in crate::codec) fn decompress(label: &str, body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
    let is = |name| label.eq_ignore_ascii_case(name);
    if is("lz4-frame") || is("lz4") && body.starts_with(LZ4_MAGIC) {
        decompress_frame(body, max_bytes)
    } else if is("lz4") || is("lz4-block") {
        decompress_block(body, max_bytes)
    } else {
        Err(format!("the body is compressed as `{label}`, expected `lz4`").into())
    }
}

pub(in crate::codec) fn check_size(bytes: usize, max: usize) -> Result<(), BoxError> {
    if bytes > max {
        return Err(format!(
            "the body has {bytes} bytes, which exceeds the limit of {max}; send smaller messages, or raise \
             the codec's `max_bytes`"
        )
        .into());
    }
    Ok(())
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

/// Stops after `max_bytes`, because a frame need not state its length. The decoder also has about 12 MiB of buffers at most.
fn decompress_frame(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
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
