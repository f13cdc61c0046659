//! Repairs the JSON of JavaScript, whose text can end inside an emoji.
//!
//! `JSON.stringify` writes the remaining half of the surrogate pair as an escape, such as `\ud83d`. BullMQ's scripts
//! store it as invalid UTF-8. No Rust string can hold either, so both become U+FFFD.

use bytes::Bytes;
use serde::de::DeserializeOwned;

const REPLACEMENT: &[u8] = br"\ufffd";

/// Replaces the escape of each lone surrogate. Copies the text only if it has one.
pub(super) fn replace_lone_surrogates(json: Bytes) -> Bytes {
    if !json.contains(&b'\\') {
        return json;
    }
    let (mut repaired, mut at) = (None, 0);
    while let Some(distance) = json.get(at..).and_then(|rest| rest.iter().position(|byte| *byte == b'\\')) {
        at += distance;
        at += match code_unit(&json, at) {
            Some(0xd800..0xdc00) if matches!(code_unit(&json, at + 6), Some(0xdc00..0xe000)) => 12,
            Some(0xd800..0xe000) => {
                repaired.get_or_insert_with(|| json.to_vec())[at..at + 6].copy_from_slice(REPLACEMENT);
                6
            }
            // The escaped character can be another backslash.
            _ => 2,
        };
    }
    repaired.map_or(json, Bytes::from)
}

/// Parses a field that a Node.js program has written.
pub(super) fn parse<T: DeserializeOwned>(json: &Bytes) -> serde_json::Result<T> {
    serde_json::from_str(&String::from_utf8_lossy(&replace_lone_surrogates(json.clone())))
}

/// Returns the value of the escape `\uXXXX` that starts at this position.
fn code_unit(json: &[u8], at: usize) -> Option<u16> {
    let digits = json.get(at..at + 6)?.strip_prefix(br"\u")?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

#[test]
fn only_lone_surrogates_change() {
    for (json, expected) in [
        (r"\ud83d", r"\ufffd"),
        (r"\ude00\ud83d\u0041", r"\ufffd\ufffd\u0041"),
        (r"\\\ud83d\ud83d\ude00", r"\\\ufffd\ud83d\ude00"),
        (r"\\ud83d \ud7ff\ue000 \ud83", r"\\ud83d \ud7ff\ue000 \ud83"),
        (r"\", r"\"),
    ] {
        assert_eq!(replace_lone_surrogates(json.into()), expected);
    }
}
