//! Makes texts from bytes and from durations, and keeps them short. Public only for the CLI.

mod charset;
#[cfg(feature = "dashboard")]
pub(crate) mod deceptive;

use std::time::Duration;

pub use charset::{Charset, NotText};
#[cfg(feature = "dashboard")]
pub use deceptive::deceptive;

/// Returns at most `max_bytes` of a text, cut between two characters. For a text that is stored or compared.
pub(crate) fn cut(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// Returns the first characters of a text, with an ellipsis if that is not all. For a text that people read.
pub fn shorten(text: &str, characters: usize) -> String {
    if text.len() <= characters {
        return text.to_owned();
    }
    match text.char_indices().nth(characters) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns a name to search for as it was entered, and without the spaces that copying often adds around it.
pub fn spellings(name: &str) -> Vec<String> {
    let mut spellings = vec![name.to_owned()];
    spellings.extend(Some(name.trim()).filter(|bare| !bare.is_empty() && *bare != name).map(Into::into));
    spellings
}

/// Returns a duration in its two largest units, such as `3m 20s`. The CLI accepts this form.
pub(crate) fn duration(duration: Duration) -> String {
    let exact = humantime::format_duration(duration).to_string();
    Vec::from_iter(exact.split(' ').take(2)).join(" ")
}

/// Returns a measured duration in its two largest units, without fractions of a second.
pub fn age(age: Duration) -> String {
    duration(Duration::from_secs(age.as_secs()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{age, cut, duration, shorten};

    #[test]
    fn a_text_is_cut_between_characters() {
        assert_eq!([0, 1, 2, 3, 9].map(|bytes| cut("aéb", bytes)), ["", "a", "a", "aé", "aéb"]);
        assert_eq!([0, 2, 3].map(|characters| shorten("aéb", characters)), ["…", "aé…", "aéb"]);
    }

    #[test]
    fn a_duration_has_its_two_largest_units() {
        let times = [500, 85_500, 90_061_000].map(Duration::from_millis);
        assert_eq!(times.map(duration), ["500ms", "1m 25s", "1day 1h"]);
        assert_eq!(times.map(age), ["0s", "1m 25s", "1day 1h"]);
    }
}
