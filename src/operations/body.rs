//! The body of a message, as people read it.

use bytes::Bytes;

use crate::message::Message;

/// Returns the body. Decompresses it if that is possible.
pub(super) fn readable(message: &Message) -> Bytes {
    #[cfg(feature = "lz4")]
    {
        use crate::codec::{Codec, Lz4, Raw};
        if let Ok(plain) = Lz4::new(Raw).decode(message) {
            return plain;
        }
    }
    message.body().clone()
}
