//! Turns the bytes that another program has stored into text, where a message has only text.

use std::borrow::Cow;

/// Returns UTF-8 as it is. In anything else, writes each invalid byte as `\xff`, and doubles each backslash.
///
/// A replacement character would make different ids equal, so that an inbox drops a message. It would also turn invalid
/// properties into valid ones with another value, whereas JSON has no such escape.
pub(crate) fn escape(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text += &chunk.valid().replace('\\', r"\\");
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text.into()
}

/// Like [`escape`], for a text that is kept.
#[cfg(any(feature = "bullmq", feature = "nats", feature = "redis", feature = "sqlite"))]
pub(crate) fn text(bytes: &[u8]) -> String {
    escape(bytes).into_owned()
}

#[test]
fn only_text_with_invalid_bytes_is_escaped() {
    assert_eq!(escape(r"ä\".as_bytes()), r"ä\");
    assert_eq!(escape(b"\xc3\xa4\\\xff\xc3"), r"ä\\\xff\xc3");
}
