//! Reads gzip, and deflate with or without the header of zlib.

use std::io::Read;

use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};

use super::{GZIP_MAGIC, bounded, has_zlib_header, stream};
use crate::error::BoxError;

/// The number of bytes that one compressed byte can stand for.
const MAX_RATIO: usize = 1_032;

/// Also reads zlib, which producers often label as gzip. Both have a checksum, so neither is mistaken for the other.
pub(super) fn decompress_gzip(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
    if !body.starts_with(GZIP_MAGIC) && !has_zlib_header(body) {
        return Err(
            "the content encoding is `gzip`, but the body is not gzip; correct the content encoding in the \
             producer"
                .into(),
        );
    }
    decompress_deflate(body, max_bytes)
}

/// Chooses the format by the first bytes. No encoder starts raw deflate like gzip or zlib.
pub(super) fn decompress_deflate(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
    let is_gzip = body.starts_with(GZIP_MAGIC);
    if is_gzip {
        check_stated_size(body, max_bytes)?;
    }
    let name = if is_gzip { "gzip" } else { "deflate" };
    stream::decompress(body.len(), max_bytes, |output| {
        let mut unread = body;
        let decoder: Box<dyn Read> = if is_gzip {
            Box::new(MultiGzDecoder::new(&mut unread))
        } else if has_zlib_header(body) {
            Box::new(ZlibDecoder::new(&mut unread))
        } else {
            Box::new(DeflateDecoder::new(&mut unread))
        };
        let fits = output
            .read(decoder)
            .map_err(|error| format!("invalid {name}: {error}; check the content encoding"))?;
        if fits && !unread.is_empty() {
            let bytes = unread.len();
            return Err(format!(
                "the body has {bytes} extra bytes after its {name} data; check the content encoding"
            )
            .into());
        }
        Ok(())
    })
}

/// Refuses a large body without the work of decompressing it. gzip ends with the size of its last member.
fn check_stated_size(body: &[u8], max_bytes: usize) -> Result<(), BoxError> {
    let stated = body.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize);
    // A body that is cut off ends with any number. The decoder reports that, unless the number could be true.
    if stated > max_bytes && stated <= body.len().saturating_mul(MAX_RATIO) {
        return Err(format!("the gzip body is truncated, or {}", bounded::too_large(max_bytes)).into());
    }
    Ok(())
}
