//! Reads a decoder that does not know the size of its output, within a limit.

use std::io::{self, Read};

use super::bounded::{MIN_ROOM, buffer, too_large};
use crate::error::BoxError;

/// The size of the largest body that is decompressed before its size is known.
const MAX_GUESS: usize = 4 << 20;

/// Keeps the first `room` bytes of a body, and counts the others.
pub(in crate::codec) struct Output {
    plain: Vec<u8>,
    room: usize,
    max_bytes: usize,
    bytes: usize,
}

impl Output {
    /// Reads the whole decoder. Returns false if it has stopped at the limit.
    pub(in crate::codec) fn read(&mut self, mut decoder: impl Read) -> io::Result<bool> {
        self.bytes = decoder.by_ref().take(self.room as u64).read_to_end(&mut self.plain)?;
        if self.bytes == self.room {
            let allowed = (self.max_bytes - self.room) as u64;
            let rest = io::copy(&mut decoder.take(allowed.saturating_add(1)), &mut io::sink())?;
            self.bytes = self.bytes.saturating_add(usize::try_from(rest).unwrap_or(usize::MAX));
        }
        Ok(self.bytes <= self.max_bytes)
    }
}

/// Calls `decode` with a buffer of a guessed size. If that was too small, calls it again with the right size.
///
/// A body beyond the limit is therefore only counted. Writing it to new pages would take more than twice as long.
pub(in crate::codec) fn decompress(
    compressed_bytes: usize,
    max_bytes: usize,
    mut decode: impl FnMut(&mut Output) -> Result<(), BoxError>,
) -> Result<Vec<u8>, BoxError> {
    let mut room = compressed_bytes.saturating_mul(32).clamp(MIN_ROOM, MAX_GUESS).min(max_bytes);
    loop {
        let mut output = Output { plain: buffer(room)?, room, max_bytes, bytes: 0 };
        decode(&mut output)?;
        if output.bytes <= room {
            return Ok(output.plain);
        }
        if output.bytes > max_bytes {
            return Err(too_large(max_bytes));
        }
        room = output.bytes;
    }
}
