//! Shows characters that are invisible, or that change the text around them, as marks such as `⟨U+202E⟩`. Does no I/O.

use std::fmt::{self, Write};

use askama::filters::{Escaper, Html};

use crate::error::text::deceptive;

/// The escaper of all templates, as `askama.toml` sets.
#[derive(Clone, Copy)]
pub(super) struct Marking;

impl Escaper for Marking {
    fn write_escaped_str<W: Write>(&self, mut page: W, text: &str) -> fmt::Result {
        let mut start = 0;
        for (index, character) in deceptive(text) {
            Html.write_escaped_str(&mut page, &text[start..index])?;
            write!(page, "⟨U+{:04X}⟩", u32::from(character))?;
            start = index + character.len_utf8();
        }
        Html.write_escaped_str(page, &text[start..])
    }
}

#[test]
fn only_characters_that_deceive_are_marked() {
    let show = |text| askama::filters::escape(text, Marking).map(|text| text.to_string()).unwrap();
    assert_eq!(show("<a\u{202e}b\0\r\u{200b}\r\n"), "&#60;a⟨U+202E⟩b⟨U+0000⟩⟨U+000D⟩⟨U+200B⟩\r\n");
    assert_eq!(show("a\u{2028}\u{3164}\u{e0041}\u{7f}"), "a⟨U+2028⟩⟨U+3164⟩⟨U+E0041⟩⟨U+007F⟩");
    for plain in
        ["größe e\u{301} שלום 注文 हिन्दी", "👩\u{200d}💻 ❤\u{fe0f}", "नमस्ते สวัสดี 12\u{a0}000\u{202f}€"]
    {
        assert_eq!(show(plain), plain);
    }
    assert!(show("e\u{301}\u{301}\u{301}\u{301}\u{301}").ends_with("\u{301}⟨U+0301⟩"));
}
