//! Turns a body into the text of a form and back, so that an edit changes only what the user has changed. Does no I/O.
//!
//! A browser sends each line break as CRLF, and shows or keeps some characters badly. So those become marks such as
//! `⟨U+202E⟩`, and line breaks get the form that they had.

use std::collections::HashSet;
use std::fmt::Write as _;

use crate::codec::charset::readable_body;
use crate::error::text::deceptive;
use crate::message::Message;

/// The size of the longest text. The server accepts forms of 2 MiB, in which a line break takes six bytes.
const MAX_BYTES: usize = 256 << 10;

const MARK: &str = "⟨U+";

pub(super) struct Draft {
    /// Has LF for each line break.
    pub(super) text: String,
    /// True if all lines of the body end with CRLF. Otherwise, each CR is a mark.
    has_crlf: bool,
}

impl Draft {
    /// Returns the draft, or the reason why a form cannot hold the body.
    pub(super) fn of(message: &Message) -> Result<Self, &'static str> {
        const TOO_LARGE: &str = "The body is too large to edit here.";
        let body = readable_body(message, MAX_BYTES)
            .map_err(|_| "The body is too large to edit here, or cannot be decompressed.")?;
        if body.len() > MAX_BYTES {
            return Err(TOO_LARGE);
        }
        let body = str::from_utf8(&body).map_err(|_| "The body is binary, so it cannot be edited here.")?;
        let has_crlf = body.contains('\n') && body.matches("\r\n").count() == body.matches('\n').count();
        let text = with_marks(&if has_crlf { body.replace("\r\n", "\n") } else { body.to_owned() });
        if text.len() > MAX_BYTES { Err(TOO_LARGE) } else { Ok(Self { text, has_crlf }) }
    }

    /// Returns the body for the text that the form has sent, unless that is unchanged.
    pub(super) fn body_for(&self, sent: &str) -> Option<String> {
        let text = sent.replace("\r\n", "\n");
        (text != self.text)
            .then(|| without_marks(&if self.has_crlf { text.replace('\n', "\r\n") } else { text }))
    }
}

/// Also marks the first character of anything that looks like a mark.
fn with_marks(body: &str) -> String {
    let (hidden, mut text) =
        (HashSet::<_>::from_iter(deceptive(body).map(|(index, _)| index)), String::new());
    for (index, character) in body.char_indices() {
        if character == '\r' || hidden.contains(&index) || body[index..].starts_with(MARK) {
            let _ = write!(text, "{MARK}{:04X}⟩", u32::from(character)); // writing to a string cannot fail
        } else {
            text.push(character);
        }
    }
    text
}

fn without_marks(text: &str) -> String {
    let mut parts = text.split(MARK);
    let mut body = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let decoded = part
            .split_once('⟩')
            .and_then(|(code, rest)| Some((char::from_u32(u32::from_str_radix(code, 16).ok()?)?, rest)));
        match decoded {
            Some((character, rest)) => {
                body.push(character);
                body += rest;
            }
            None => body.extend([MARK, part]),
        }
    }
    body
}
