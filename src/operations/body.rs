//! Searches the body of a message, as people read it.

use std::borrow::Cow;

use crate::codec::compression::plain_body;
use crate::message::Message;

/// Returns true if the body contains one of these texts. A body that cannot be decompressed is searched as it was sent.
///
/// Holds one decompressed body, and no copy of it as text, which could be three times as large.
pub(super) fn contains_any(message: &Message, texts: &[String]) -> bool {
    let body = plain_body(message).unwrap_or(Cow::Borrowed(message.body()));
    let is_in = |part: &str| texts.iter().any(|text| part.contains(text));
    is_in("") || body.utf8_chunks().any(|chunk| !chunk.valid().is_empty() && is_in(chunk.valid()))
}
