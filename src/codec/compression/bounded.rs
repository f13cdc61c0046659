//! Gives a decoder a buffer that never exceeds the limit.

use crate::error::BoxError;

/// The factor from one size of the buffer to the next.
const STEP: usize = 16;

/// The size below which a smaller buffer saves nothing.
const MIN_ROOM: usize = 16 * 1024;

/// Calls `decode` with an empty buffer and its size, until `decode` returns true because the whole body has fitted.
///
/// A buffer that grows would need its old and its new memory at once, and zstd would need a window beside it, whose size
/// the producer chooses. So each try starts again in a larger buffer. The sizes are counted down from the limit (16 KiB,
/// 256 KiB, 4 MiB, 64 MiB), so all earlier tries together write a fifteenth of the last one. Unwritten pages cost no memory.
pub(in crate::codec) fn expand(
    compressed_bytes: usize,
    max_bytes: usize,
    mut decode: impl FnMut(&mut Vec<u8>, usize) -> Result<bool, BoxError>,
) -> Result<Vec<u8>, BoxError> {
    let mut too_small = compressed_bytes.saturating_mul(8).max(MIN_ROOM - 1);
    loop {
        let mut room = max_bytes;
        while room / STEP > too_small {
            room /= STEP;
        }
        let mut plain = Vec::new();
        plain.try_reserve_exact(room).map_err(|_| {
            format!("there is no memory for {room} bytes to decompress the body into; lower `max_bytes`")
        })?;
        if decode(&mut plain, room)? {
            return Ok(plain);
        }
        if room == max_bytes {
            return Err(too_large(max_bytes));
        }
        too_small = room;
    }
}

pub(super) fn too_large(max_bytes: usize) -> BoxError {
    format!("the body has more than the {max_bytes} bytes that are allowed (`max_bytes`)").into()
}

/// Reads at most `room` bytes. Returns true if that was all.
#[cfg(any(feature = "gzip", feature = "lz4"))]
pub(in crate::codec) fn read(
    mut decoder: impl std::io::Read,
    plain: &mut Vec<u8>,
    room: usize,
) -> std::io::Result<bool> {
    use std::io::Read;

    decoder.by_ref().take(room as u64).read_to_end(plain)?;
    Ok(plain.len() < room || decoder.read(&mut [0])? == 0)
}
