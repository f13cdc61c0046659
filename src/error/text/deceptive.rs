//! Finds the characters that the CLI and the dashboard do not show as they are.

use icu_properties::props::{
    BinaryProperty, DefaultIgnorableCodePoint, EnumeratedProperty, GeneralCategory, GeneralCategoryGroup,
    GraphemeExtend, JoinControl,
};

/// The number of accents that one letter may have. Thousands would cover a page, and slow down its layout.
const MAX_ACCENTS: usize = 4;

/// Returns the characters that are invisible, or that change the text around them, with their places.
///
/// The letters and accents of all scripts, emoji, spaces, tabs and line breaks are not among them.
pub fn deceptive(text: &str) -> impl Iterator<Item = (usize, char)> {
    let mut accents = 0;
    text.char_indices().filter(move |&(index, character)| {
        let is_plain = matches!(character, ' '..='~' | '\n' | '\t') || text[index..].starts_with("\r\n");
        if !is_plain && is_accent(character) {
            accents += 1;
            return accents > MAX_ACCENTS;
        }
        let is_deceptive = !is_plain && is_invisible(character);
        if !is_deceptive {
            accents = 0;
        }
        is_deceptive
    })
}

/// Returns true for a character that joins the letter before it. Emoji and some scripts need the joiners.
fn is_accent(character: char) -> bool {
    let is_mark = GeneralCategoryGroup::Mark.contains(GeneralCategory::for_char(character));
    is_mark && GraphemeExtend::for_char(character) || JoinControl::for_char(character)
}

fn is_invisible(character: char) -> bool {
    let without_a_shape = GeneralCategoryGroup::Other
        .union(GeneralCategoryGroup::LineSeparator)
        .union(GeneralCategoryGroup::ParagraphSeparator);
    without_a_shape.contains(GeneralCategory::for_char(character))
        || DefaultIgnorableCodePoint::for_char(character)
}
