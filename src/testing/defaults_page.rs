//! Compares the tables of `docs/defaults.md` with the code. Each module checks the rows for its own settings.

use std::time::Duration;

const PAGE: &str = include_str!("../../docs/defaults.md");

/// Checks that a table has a row with just these cells.
#[track_caller]
pub(crate) fn assert_row(cells: &[&str]) {
    let row = format!("| {} |", cells.join(" | "));
    assert!(PAGE.lines().any(|line| line == row), "the page of defaults lacks the row {row}");
}

/// Returns a duration as the page writes it.
pub(crate) fn time(duration: Duration) -> String {
    match duration.as_millis() {
        60_000 => "1 minute".into(),
        millis if millis % 60_000 == 0 => format!("{} minutes", millis / 60_000),
        millis if millis % 1_000 == 0 => format!("{} s", millis / 1_000),
        millis => format!("{millis} ms"),
    }
}
