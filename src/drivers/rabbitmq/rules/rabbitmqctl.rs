//! Keeps names text in the commands that errors and warnings suggest.

/// Returns a part of a regular expression that matches only `text`.
pub(in crate::drivers::rabbitmq) fn escape(text: &str) -> String {
    let escape = |letter| r"\^$.|?*+()[]{}".contains(letter).then_some('\\').into_iter().chain([letter]);
    text.chars().flat_map(escape).collect()
}

/// Returns `text` as one word for a shell.
pub(in crate::drivers::rabbitmq) fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
