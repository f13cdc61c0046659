//! Compares errors that differ only in their ids, times and positions. Does no I/O.
//!
//! A variable part is a word with a digit. In a template, `#` stands for one.

/// Words with digits that name a type or a standard. Errors that differ in one have different causes.
const NAMES: &str = "u8 u16 u32 u64 u128 i8 i16 i32 i64 i128 f32 f64 int32 int64 uint32 uint64 int2 int4 int8 float4 float8 \
    utf8 utf-8 utf-16 base64 md5 sha1 sha256 ipv4 ipv6 s3 ec2 h2 http2 oauth2 x509";

/// The words after which a parser names a position.
const POSITIONS: [&str; 4] = ["line", "column", "position", "offset"];

fn is_in_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '-'
}

fn has_digit(word: &str) -> bool {
    word.contains(|character: char| character.is_ascii_digit())
}

/// Splits off the word at the start, which can be empty.
fn split_word(text: &str) -> (&str, &str) {
    text.split_at(text.find(|character| !is_in_word(character)).unwrap_or(text.len()))
}

/// Returns each word with the gap behind it. A `#` counts as a word.
fn words(mut text: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::from_fn(move || {
        let (word, rest) = if text.starts_with('#') { text.split_at(1) } else { split_word(text) };
        let gap;
        (gap, text) = rest
            .split_at(rest.find(|character| is_in_word(character) || character == '#').unwrap_or(rest.len()));
        (!word.is_empty() || !gap.is_empty()).then_some((word, gap))
    })
}

/// Replaces the words with digits that `hides` chooses. `hides` gets the previous word, and then the word itself.
fn mask(error: &str, hides: impl Fn(&str, &str) -> bool) -> String {
    let (mut masked, mut last) = (String::with_capacity(error.len()), "");
    for (word, gap) in words(error) {
        masked.extend([if has_digit(word) && hides(last, word) { "#" } else { word }, gap]);
        last = word;
    }
    masked
}

/// Replaces each word that may be an id, a time, an address or a position.
pub(super) fn pattern(error: &str) -> String {
    mask(error, |_, word| !NAMES.split_ascii_whitespace().any(|name| name.eq_ignore_ascii_case(word)))
}

/// Replaces only the positions in a body, which say nothing about the cause.
pub(super) fn without_positions(error: &str) -> String {
    mask(error, |last, _| POSITIONS.contains(&last))
}

/// Returns a template for both texts, which have the same [`pattern`]. It keeps the words on which they agree.
pub(super) fn merge(template: &str, error: &str) -> String {
    let pairs = words(template).zip(words(error));
    pairs.flat_map(|((word, gap), (other, _))| [if word == other { word } else { "#" }, gap]).collect()
}

/// Returns true if the error contains the text, in which `#` can stand for a word with a digit.
pub(super) fn contains(error: &str, text: &str) -> bool {
    let matches_at = |start: usize| {
        text.chars().try_fold(&error[start..], |rest, wanted| match split_word(rest) {
            (word, rest) if wanted == '#' && has_digit(word) => Some(rest),
            _ => rest.strip_prefix(wanted),
        })
    };
    error.contains(text)
        || text.contains('#') && error.char_indices().any(|(start, _)| matches_at(start).is_some())
}

#[cfg(test)]
mod tests {
    use super::{contains, merge, pattern, without_positions};

    #[test]
    fn a_pattern_keeps_only_the_digits_of_names() {
        for (error, expected) in [
            ("", ""),
            ("order 7 not found", "order # not found"),
            ("user 3f2a9c1e-beef-4000-8000-aaaaaaaaaaaa: größe", "user #: größe"),
            ("10.0.0.1:5432 is read-only", "#.#.#.#:# is read-only"),
            ("\"7\" is no u64, nor UTF-8; see #12 ##", "\"#\" is no u64, nor UTF-8; see ## ##"),
        ] {
            assert_eq!(pattern(error), expected);
            assert!(contains(error, expected), "{error}");
        }
        assert_eq!(without_positions("no 7 at line 1 column 10"), "no 7 at line # column #");
    }

    #[test]
    fn a_template_hides_only_the_words_that_differ() {
        let errors = ["503 for #1 after 2 s", "503 for #2 after 2 s", "503 for #1 after 3 s"];
        let template = errors.iter().fold(errors[0].to_owned(), |template, error| merge(&template, error));
        assert_eq!(template, "503 for ## after # s");
        assert!(errors.iter().all(|error| contains(error, &template)));
        assert!(!contains("504 for #1 after 2 s", &template) && !contains("no item x", "item #"));
    }
}
