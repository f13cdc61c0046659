//! Gives decoders buffers that never exceed the limit.
//!
//! A buffer that grows would need its old and its new memory at once. So if one is too small, the decoder starts again.

use crate::error::BoxError;

/// The size below which a smaller buffer saves nothing.
pub(super) const MIN_CAPACITY: usize = 16 * 1024;

/// Returns an empty buffer. Pages that are never written cost no memory.
pub(super) fn buffer(capacity: usize) -> Result<Vec<u8>, BoxError> {
    let mut buffer = Vec::new();
    buffer.try_reserve_exact(capacity).map_err(|_| {
        format!(
            "failed to allocate {capacity} bytes to decompress the body; give the process more memory, or lower \
             `max_bytes`"
        )
    })?;
    Ok(buffer)
}

pub(super) fn too_large(max_bytes: usize) -> BoxError {
    format!(
        "the decompressed body exceeds the limit of {max_bytes} bytes; send smaller messages, or use the \
         `Decompress` or `Lz4` codec with a higher `max_bytes`"
    )
    .into()
}
