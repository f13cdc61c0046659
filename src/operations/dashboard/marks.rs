//! Shows characters that are invisible, or that change the text around them, as marks such as `⟨U+202E⟩`. Does no I/O.

use std::fmt::{self, Write};

use askama::filters::{Escaper, Html};

/// The number of accents that one letter may have. Thousands would cover the page, and slow down its layout.
const MAX_ACCENTS: usize = 4;

/// The escaper of all templates, as `askama.toml` sets.
#[derive(Clone, Copy)]
pub(super) struct Marking;

impl Escaper for Marking {
    fn write_escaped_str<W: Write>(&self, mut page: W, text: &str) -> fmt::Result {
        let mut start = 0;
        for (index, character) in marked(text) {
            Html.write_escaped_str(&mut page, &text[start..index])?;
            write!(page, "⟨U+{:04X}⟩", u32::from(character))?;
            start = index + character.len_utf8();
        }
        Html.write_escaped_str(page, &text[start..])
    }
}

/// Returns the characters that get a mark, with their places.
pub(super) fn marked(text: &str) -> impl Iterator<Item = (usize, char)> {
    let mut accents = 0;
    text.char_indices().filter(move |&(index, character)| {
        let is_plain = matches!(character, '\n' | '\t') || text[index..].starts_with("\r\n");
        if is_plain || character.is_ascii_graphic() || character.escape_debug().len() == 1 {
            accents = 0;
            return false;
        }
        // After a letter, only a character that cannot be printed is escaped. Emoji and some scripts need the joiners.
        let is_accent = matches!(character, '\u{200c}' | '\u{200d}')
            || format!("a{character}").escape_debug().count() == 2;
        accents += 1;
        !is_accent || accents > MAX_ACCENTS
    })
}

#[test]
fn only_characters_that_deceive_are_marked() {
    let show = |text| askama::filters::escape(text, Marking).map(|text| text.to_string()).unwrap();
    assert_eq!(show("<a\u{202e}b\0\r\u{200b}\r\n"), "&#60;a⟨U+202E⟩b⟨U+0000⟩⟨U+000D⟩⟨U+200B⟩\r\n");
    for plain in ["größe e\u{301} שלום 注文 हिन्दी", "👩\u{200d}💻 ❤\u{fe0f}"] {
        assert_eq!(show(plain), plain);
    }
    assert!(show("e\u{301}\u{301}\u{301}\u{301}\u{301}").ends_with("\u{301}⟨U+0301⟩"));
}
