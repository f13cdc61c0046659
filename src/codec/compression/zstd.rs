//! Reads zstd.

use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;
use zstd::zstd_safe::{self, DCtx};

use super::bounded;
use crate::error::BoxError;

/// Reads all frames in one call. The output then serves as the window, so a large window needs no memory.
pub(super) fn decompress(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, BoxError> {
    if matches!(zstd_safe::get_frame_content_size(body), Ok(Some(stated)) if stated > max_bytes as u64) {
        return Err(bounded::too_large(max_bytes));
    }
    let mut context = DCtx::try_create().ok_or("there is no memory to decompress zstd")?;
    bounded::expand(body.len(), max_bytes, |plain, _| match context.decompress(plain, body) {
        Ok(_) => Ok(true),
        Err(code) if zstd_safe::is_error_kind(code, ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall) => Ok(false),
        Err(code) => {
            Err(format!("invalid zstd: {}; is the content encoding right?", zstd_safe::get_error_name(code))
                .into())
        }
    })
}
