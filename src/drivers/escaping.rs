//! Turns the bytes that another program has stored into text, where a message has only text.

/// Returns UTF-8 as it is. In anything else, writes each invalid byte as `\xff`, and doubles each backslash.
///
/// A replacement character would make different ids equal, so that an inbox drops a message. It would also turn invalid
/// properties into valid ones with another value, whereas JSON has no such escape.
pub(crate) fn text(bytes: &[u8]) -> String {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.to_owned();
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text += &chunk.valid().replace('\\', r"\\");
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[test]
fn only_text_with_invalid_bytes_is_escaped() {
    assert_eq!(text(r"ä\".as_bytes()), r"ä\");
    assert_eq!(text(b"\xc3\xa4\\\xff\xc3"), r"ä\\\xff\xc3");
}
