//! The limit for the size of a payload.

use crate::message::Message;

/// The default limit for a body, both as it arrives and after it is decompressed.
pub(crate) const MAX_BYTES: usize = 64 * 1024 * 1024;

/// The error for a body that exceeds its limit.
#[derive(Debug, thiserror::Error)]
#[error(
    "the body has {bytes} bytes, which exceeds the limit of {max} bytes; send a smaller body, or use a typed `Queue` \
     with a higher `max_body_bytes`"
)]
pub(crate) struct TooLarge {
    bytes: usize,
    max: usize,
}

pub(crate) fn check_size(message: &Message, max: usize) -> Result<(), TooLarge> {
    let bytes = message.body().len();
    if bytes > max { Err(TooLarge { bytes, max }) } else { Ok(()) }
}

#[test]
fn the_manual_has_the_default() {
    crate::testing::defaults_page::assert_row(&[
        "the size of a body, also after decompression",
        &format!("{} MiB", MAX_BYTES >> 20),
    ]);
}
