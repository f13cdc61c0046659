//! Turns bytes into text. Bodies, password files and the CLI's files all pass through [`Charset::decode`].
//!
//! A charset is only ever declared: by a byte order mark, or by a label. Nothing is inferred from the other bytes.

use std::borrow::Cow;

use encoding_rs::Encoding;

/// A character encoding of the [Encoding Standard](https://encoding.spec.whatwg.org/#names-and-labels).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Charset(&'static Encoding);

/// The error for bytes that are no text in their charset.
#[derive(Debug, thiserror::Error)]
#[error("not valid {}", .0.name())]
pub struct NotText(Charset);

impl Charset {
    /// The charset of everything that declares none.
    pub const UTF_8: Self = Self(&encoding_rs::UTF_8_INIT);

    /// A charset in which each byte is valid.
    #[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
    pub(crate) const LATIN_1: Self = Self(&encoding_rs::WINDOWS_1252_INIT);

    /// Returns the charset that a label such as `ISO-8859-1` names.
    pub(crate) fn named(label: &str) -> Option<Self> {
        // The standard reads ASCII as Windows-1252, which would garble UTF-8 that has this label.
        if ["utf-8", "us-ascii", "ascii"].iter().any(|name| label.trim().eq_ignore_ascii_case(name)) {
            return Some(Self::UTF_8);
        }
        Encoding::for_label_no_replacement(label.as_bytes()).map(Self)
    }

    /// Returns the charset that a byte order mark declares, and the bytes after that mark.
    pub fn marked(bytes: &[u8]) -> Option<(Self, &[u8])> {
        Encoding::for_bom(bytes).map(|(encoding, length)| (Self(encoding), &bytes[length..]))
    }

    pub(crate) fn name(self) -> &'static str {
        self.0.name()
    }

    /// Returns the text without its byte order mark, which overrides this charset. Does not copy UTF-8.
    ///
    /// # Errors
    ///
    /// If the bytes are not valid in the charset. No character is replaced.
    pub fn decode(self, bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
        let (charset, bytes) = Self::marked(bytes).unwrap_or((self, bytes));
        let text = if charset == Self::UTF_8 {
            std::str::from_utf8(bytes).ok().map(Cow::Borrowed) // also fast in a debug build
        } else {
            charset.0.decode_without_bom_handling_and_without_replacement(bytes)
        };
        text.ok_or(NotText(charset))
    }
}
