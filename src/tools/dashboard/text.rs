//! Formats numbers, times, headers and bodies for people. Does no I/O.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use serde::de::IgnoredAny;

use crate::error::text::{age, cut, deceptive};
use crate::message::{HeaderValue, Message};
use crate::tools::json_lines::write_value;
use crate::tools::overview::{Count, Trend};

/// The limits for the shown part of a text, and of other bytes.
const MAX_TEXT: usize = 32 << 10;
const MAX_BINARY: usize = 4 << 10;

/// The factor by which these limits grow if the user asks for the whole body.
const WHOLE: usize = 64;

/// The size of the longest character in bytes.
const MAX_CHARACTER: usize = 4;

/// The deepest indentation of JSON. It limits the growth of a text.
const MAX_DEPTH: usize = 16;

/// Returns a number with commas between its thousands.
pub(super) fn number(number: u64) -> String {
    match (number / 1_000, number % 1_000) {
        (0, rest) => rest.to_string(),
        (thousands, rest) => format!("{},{rest:03}", self::number(thousands)),
    }
}

pub(super) fn letters(count: u64) -> String {
    several(count, "dead letter")
}

pub(super) fn several(count: u64, thing: &str) -> String {
    format!("{} {thing}{}", number(count), if count == 1 { "" } else { "s" })
}

/// Like [`several`], with the accuracy in words.
pub(super) fn counted(count: Count, thing: &str) -> String {
    match count {
        Count::Exact(count) => several(count, thing),
        Count::Approximate(count) => format!("about {}", several(count, thing)),
        Count::Unknown => format!("an unknown number of {thing}s"),
    }
}

/// Returns a count for a table.
pub(super) fn cell(count: Count) -> String {
    match count {
        Count::Exact(count) => number(count),
        Count::Approximate(count) => format!("~{}", number(count)),
        Count::Unknown => count.to_string(),
    }
}

pub(super) fn rate(per_second: f64) -> String {
    match per_second {
        0.0 | 9.95.. => format!("~{}", number(per_second.round() as u64)),
        0.995.. => format!("~{per_second:.1}"),
        _ => format!("~{per_second:.2}"),
    }
}

/// Returns `None` for a backlog that neither grows nor shrinks.
pub(super) fn trend(Trend { per_second, gone_in }: Trend) -> Option<String> {
    let rate = match per_second.abs() {
        0.0 => return None,
        rate @ ..2.0 => format!("{}/min", (rate * 60.0).round().max(1.0)),
        rate => format!("{}/s", number(rate.round() as u64)),
    };
    Some(
        gone_in
            .map_or(format!("grows by {rate}"), |time| format!("shrinks by {rate}, gone in {}", age(time))),
    )
}

pub(super) fn ago(time: Option<SystemTime>, now: SystemTime) -> String {
    let time = time.filter(|time| *time > SystemTime::UNIX_EPOCH);
    time.map_or("–".into(), |time| format!("{} ago", age(now.duration_since(time).unwrap_or_default())))
}

/// Returns the start of a text, with an ellipsis if that is not all.
pub(super) fn start(text: &str, room: usize) -> String {
    Some(fitting(text, room))
        .filter(|start| start.len() < text.len())
        .map_or_else(|| text.into(), |start| format!("{start}…"))
}

/// Returns the start of a text that is at most `room` characters wide. A deceptive character counts as 8, the width of
/// its mark `⟨U+202E⟩`.
fn fitting(text: &str, room: usize) -> &str {
    let (mut marks, mut used) = (deceptive(cut(text, room * MAX_CHARACTER)).peekable(), 0);
    let end = text.char_indices().find(|&(index, _)| {
        used += if marks.next_if(|(place, _)| *place == index).is_some() { 8 } else { 1 };
        used > room
    });
    end.map_or(text, |(end, _)| &text[..end])
}

pub(super) fn id(message: &Message, room: usize) -> String {
    if message.id().is_empty() { "(no id)".into() } else { start(message.id(), room) }
}

pub(super) fn header(value: &HeaderValue) -> String {
    match (value, value.as_i64()) {
        (HeaderValue::Text(text), _) => text.clone(),
        (HeaderValue::F64(number), _) => number.to_string(),
        // The format ends with the year 9999.
        (HeaderValue::Timestamp(seconds @ ..253_402_300_800), _) => {
            humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds))
                .to_string()
        }
        (_, Some(number)) => number.to_string(),
        _ => write_value(value).to_string(),
    }
}

/// A formatted body.
pub(super) struct Body {
    pub(super) kind: &'static str,
    pub(super) text: String,
    pub(super) is_cut: bool,
}

impl Body {
    pub(super) fn new(bytes: &[u8]) -> Self {
        Self::within(bytes, MAX_TEXT, MAX_BINARY)
    }

    /// Like [`new`](Self::new), with as much as a browser can still lay out.
    pub(super) fn whole(bytes: &[u8]) -> Self {
        Self::within(bytes, MAX_TEXT * WHOLE, MAX_BINARY * WHOLE)
    }

    fn within(bytes: &[u8], max_text: usize, max_binary: usize) -> Self {
        let Ok(text) = str::from_utf8(bytes) else {
            let shown = &bytes[..bytes.len().min(max_binary)];
            return Self { kind: "binary", text: hex_dump(shown), is_cut: shown.len() < bytes.len() };
        };
        let start = cut(text, max_text * MAX_CHARACTER);
        // JSON that was cut ends too early, so it counts if it is valid up to the cut.
        let is_json = match serde_json::from_str::<IgnoredAny>(start) {
            Ok(_) => true,
            Err(error) => {
                error.is_eof() && start.len() < text.len() && start.trim_start().starts_with(['{', '[', '"'])
            }
        };
        let (kind, formatted) = if is_json { ("JSON", indent(start)) } else { ("text", start.to_owned()) };
        // A body that fits must not be cut because of its indentation.
        let indentation = if text.len() <= max_text { formatted.len().saturating_sub(text.len()) } else { 0 };
        let shown = fitting(&formatted, max_text + indentation.min(3 * max_text));
        Self {
            kind,
            is_cut: start.len() < text.len() || shown.len() < formatted.len(),
            text: shown.to_owned(),
        }
    }
}

/// Changes only the white space of JSON. Parsing it would sort its fields, and round its numbers.
fn indent(json: &str) -> String {
    let (mut text, mut depth, mut is_in_string, mut is_escaped) = (String::new(), 0_usize, false, false);
    let mut last = ' ';
    for character in json.chars() {
        if is_in_string {
            is_in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
        } else if character.is_ascii_whitespace() {
            continue;
        } else {
            let (follows_opening, closes) = (matches!(last, '{' | '['), matches!(character, '}' | ']'));
            depth = (depth + usize::from(follows_opening)).saturating_sub(usize::from(closes));
            // A line ends after a comma, after an opening bracket and before a closing one, except in `{}` and `[]`.
            if last == ',' || follows_opening != closes {
                text.push('\n');
                text.extend(std::iter::repeat_n("  ", depth.min(MAX_DEPTH)));
            } else if last == ':' {
                text.push(' ');
            }
            (last, is_in_string) = (character, character == '"');
        }
        text.push(character);
    }
    text
}

fn hex_dump(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (row, bytes) in bytes.chunks(16).enumerate() {
        let hex = Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).join(" ");
        let plain: String =
            bytes.iter().map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' }).collect();
        let _ = writeln!(text, "{:04x}  {hex:<47}  {plain}", row * 16); // writing to a string cannot fail
    }
    text
}

#[test]
fn json_keeps_its_order_its_numbers_and_its_strings() {
    let json = r#" {"z": [1e400, 12345678901234567890123, {}], "a\"{,": "\\", "b":[ ]}"#;
    let expected = "{\n  \"z\": [\n    1e400,\n    12345678901234567890123,\n    {}\n  ],\n  \"a\\\"{,\": \"\\\\\",\n  \"b\": []\n}";
    assert_eq!(Body::new(json.as_bytes()).text, expected);
}
