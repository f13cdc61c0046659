//! Reads zstd.

use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;
use zstd::zstd_safe::{self, DCtx};

use super::bounded;
use crate::error::BoxError;

/// The factor from one size of the buffer to the next. The sizes are counted down from the limit (16 KiB, 1 MiB, 64 MiB),
/// so the earlier tries add little work.
const STEP: usize = 64;

/// Reads all frames in one call. The output then serves as the window, so a large window needs no memory.
pub(super) fn decompress(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
    if matches!(zstd_safe::get_frame_content_size(body), Ok(Some(stated)) if stated > max_bytes as u64) {
        return Err(bounded::too_large(max_bytes));
    }
    let mut context = DCtx::try_create().ok_or("failed to allocate memory to decompress zstd")?;
    // Each try uses the smallest of those sizes above `too_small`, which starts as a guess from the compressed size.
    let mut too_small = body.len().saturating_mul(8).max(bounded::MIN_CAPACITY - 1);
    loop {
        let mut capacity = max_bytes;
        while capacity / STEP > too_small {
            capacity /= STEP;
        }
        let mut plain = bounded::buffer(capacity)?;
        match context.decompress(&mut plain, body) {
            Ok(_) => return Ok(plain),
            Err(code) if !zstd_safe::is_error_kind(code, ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall) => {
                let error = zstd_safe::get_error_name(code);
                return Err(format!("invalid zstd: {error}; check the content encoding").into());
            }
            Err(_) if capacity == max_bytes => return Err(bounded::too_large(max_bytes)),
            Err(_) => too_small = capacity,
        }
    }
}
