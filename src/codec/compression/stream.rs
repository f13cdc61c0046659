//! Reads a decoder that does not know the size of its output, within a limit.

use std::io::{self, Read};

use super::bounded::{MIN_CAPACITY, buffer, too_large};
use crate::error::BoxError;

/// The size of the largest body that is decompressed before its size is known.
const MAX_GUESS: usize = 4 << 20;

/// Keeps the first `capacity` bytes of a body, and counts the others.
pub(super) struct Output {
    plain: Vec<u8>,
    capacity: usize,
    max_bytes: usize,
    bytes: usize,
}

impl Output {
    /// Reads the whole decoder. Returns false if it has stopped at the limit.
    pub(super) fn read(&mut self, mut decoder: impl Read) -> io::Result<bool> {
        self.bytes = decoder.by_ref().take(self.capacity as u64).read_to_end(&mut self.plain)?;
        if self.bytes == self.capacity {
            let allowed = (self.max_bytes - self.capacity) as u64;
            let rest = io::copy(&mut decoder.take(allowed.saturating_add(1)), &mut io::sink())?;
            self.bytes = self.bytes.saturating_add(usize::try_from(rest).unwrap_or(usize::MAX));
        }
        Ok(self.bytes <= self.max_bytes)
    }
}

/// Calls `decode` with a buffer of a guessed size. If that was too small, calls it again with the right size.
///
/// A body beyond the limit is therefore only counted. Writing it to new pages would take more than twice as long.
pub(super) fn decompress(
    compressed_bytes: usize,
    max_bytes: usize,
    mut decode: impl FnMut(&mut Output) -> Result<(), BoxError>,
) -> Result<Vec<u8>, BoxError> {
    let mut capacity = compressed_bytes.saturating_mul(32).clamp(MIN_CAPACITY, MAX_GUESS).min(max_bytes);
    loop {
        let mut output = Output { plain: buffer(capacity)?, capacity, max_bytes, bytes: 0 };
        decode(&mut output)?;
        if output.bytes <= capacity {
            return Ok(output.plain);
        }
        if output.bytes > max_bytes {
            return Err(too_large(max_bytes));
        }
        capacity = output.bytes;
    }
}
