//! The body of a message, as people read it.

use std::borrow::Cow;

use bytes::Bytes;

use crate::codec::compression::plain_body;
use crate::message::Message;

/// Returns the body. Decompresses it if that is possible.
pub(super) fn readable(message: &Message) -> Bytes {
    match plain_body(message) {
        Ok(Cow::Owned(plain)) => plain.into(),
        _ => message.body().clone(),
    }
}
