//! Checks that no log or span can print a control character from another program.

use std::fs;
use std::path::Path;

use crate::layers::files;

/// Returns the arguments of each macro of `tracing` that displays values.
fn calls(source: &str) -> impl Iterator<Item = &str> {
    let names = ["error!(", "warn!(", "info!(", "debug!(", "trace!(", "_span!("];
    names.into_iter().flat_map(move |name| source.split(name).skip(1)).map(|rest| {
        let mut depth = 1;
        let is_end = |character| {
            depth += i32::from(character == '(') - i32::from(character == ')');
            depth == 0
        };
        rest.split(is_end).next().unwrap()
    })
}

/// Returns true if a call has a `%` or a named placeholder without `Escaped`. Constants and `{:?}` are safe.
fn displays_raw_text(call: &str) -> bool {
    let has_raw_field = call.split('%').skip(1).any(|value| !value.starts_with("Escaped("));
    let mut names = call.split('{').skip(1).filter_map(|rest| rest.split_once('}')).map(|(name, _)| name);
    let is_variable =
        |name: &str| !name.is_empty() && name.chars().all(|letter| letter == '_' || letter.is_lowercase());
    let is_escaped = |name: &str| call.replace('&', "").contains(&format!("Escaped({name})"));
    has_raw_field || names.any(|name| is_variable(name) && !is_escaped(name))
}

#[test]
fn each_displayed_value_of_a_log_is_escaped() {
    assert!(["%error", "a = %Chain(&error)", r#""{text}""#].into_iter().all(displays_raw_text));
    let files = files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    for file in files.into_iter().filter(|file| file.extension().is_some_and(|end| end == "rs")) {
        let source = fs::read_to_string(&file).unwrap();
        assert_eq!(calls(&source).find(|call| displays_raw_text(call)), None, "{}", file.display());
    }
}
