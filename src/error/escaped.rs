//! Keeps text from other programs on one line.

use std::fmt::{self, Display, Write};

/// Prints a value with its control characters escaped.
///
/// Errors quote payloads, so a raw newline could forge a line of the log, and an escape code could control a terminal.
/// `tests/repository/logs.rs` checks that each displayed value of a log has this wrapper.
pub(crate) struct Escaped<T>(pub(crate) T);

impl<T: Display> Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(OneLine(f), "{}", self.0)
    }
}

/// A writer that escapes control characters.
pub(crate) struct OneLine<W>(pub(crate) W);

impl<W: Write> Write for OneLine<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.chars().try_for_each(|character| {
            // The first range has the separators of lines. Both have marks that reverse the direction of text.
            if character.is_control()
                || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
            {
                write!(self.0, "{}", character.escape_default())
            } else {
                self.0.write_char(character)
            }
        })
    }
}

#[test]
fn only_characters_that_control_the_output_are_escaped() {
    let text = Escaped("é \"a\"\r\n\u{1b}[2J\u{9b}\u{2028}\u{202e}").to_string();
    assert_eq!(text, r#"é "a"\r\n\u{1b}[2J\u{9b}\u{2028}\u{202e}"#);
}
