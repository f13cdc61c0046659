//! Reads the lines of an input, and refuses JSON that does not have one message on each.

use std::collections::VecDeque;
use std::io;

use serde::de::IgnoredAny;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use super::dumps;
use crate::error::text::Charset;
use crate::error::{Error, ErrorKind, Result};

/// The operation of the errors that concern the whole input.
const OPERATION: &str = "read input";

const SPANS_LINES: &str = "a JSON value spans several lines; put each message on one line with `jq -c .` (for an \
                           array of messages, `jq -c '.[]'`)";

/// A line that is not empty.
pub(super) struct Line {
    pub(super) number: u64,
    /// The size without the line break. If that exceeds the limit, only a part is kept.
    pub(super) bytes: usize,
    raw: Vec<u8>,
}

impl Line {
    pub(super) fn text(&self) -> &[u8] {
        self.raw.trim_ascii()
    }

    fn is_indented(&self) -> bool {
        self.raw.first().is_some_and(u8::is_ascii_whitespace)
    }
}

pub(super) struct Lines<R> {
    input: R,
    max_bytes: usize,
    number: u64,
    /// The number of lines so far that are not empty.
    count: u64,
    /// The lines that a check has looked at.
    ahead: VecDeque<Line>,
}

impl<R: AsyncBufRead + Unpin> Lines<R> {
    pub(super) fn new(input: R, max_bytes: usize) -> Self {
        Self { input, max_bytes, number: 0, count: 0, ahead: VecDeque::new() }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Line>> {
        match self.ahead.pop_front() {
            Some(line) => Ok(Some(line)),
            None => self.read().await,
        }
    }

    /// Returns an error if this valid body is a dump of messages, or if it is an array and all of the input.
    pub(super) async fn refuse_list(&mut self, line: &Line) -> Result<()> {
        if let Some(text) = dumps::explain(line.text()) {
            return Err(refusal(text, line.number));
        }
        if self.count > 1 || !line.text().starts_with(b"[") {
            return Ok(());
        }
        let next = self.read().await?.ok_or_else(|| refusal(dumps::explain_array(), line.number))?;
        self.ahead.push_back(next);
        Ok(())
    }

    /// Returns an error if the next lines continue this invalid one. Some of them would pass for messages, such as `"rush"`.
    ///
    /// Two further lines decide that. If `first` was only cut off, they are two whole values, which no JSON has without a comma.
    pub(super) async fn refuse_continued(&mut self, first: &Line) -> Result<()> {
        let mut text = first.text().to_vec();
        let only_opens = text.iter().all(|byte| b"[{ ".contains(byte));
        if first.bytes > self.max_bytes || !parse(&text).is_err_and(|error| error.is_eof()) {
            return Ok(());
        }
        for index in 0..2 {
            if self.ahead.len() == index {
                let next = self.read().await?;
                self.ahead.extend(next);
            }
            let Some(next) = self.ahead.get(index).filter(|next| next.bytes <= self.max_bytes) else { break };
            text.push(b'\n');
            text.extend_from_slice(next.text());
            match parse(&text) {
                _ if only_opens && next.is_indented() => {}
                Err(error) if !error.is_eof() => break,
                Err(_) if index == 0 => continue,
                _ => {}
            }
            let text = dumps::explain(&self.whole_value(first).await?).unwrap_or_else(|| SPANS_LINES.into());
            return Err(refusal(text, first.number));
        }
        Ok(())
    }

    /// Joins the lines of an indented value, as far as one line may be long.
    async fn whole_value(&mut self, first: &Line) -> Result<Vec<u8>> {
        let mut text = first.text().to_vec();
        while text.len() <= self.max_bytes
            && let Some(line) = self.next().await?
        {
            text.extend_from_slice(line.text());
            if !line.is_indented() {
                break;
            }
        }
        Ok(text)
    }

    async fn read(&mut self) -> Result<Option<Line>> {
        loop {
            self.number += 1;
            let (number, mut raw) = (self.number, Vec::new());
            let failed = |error| {
                Error::new(ErrorKind::Other, OPERATION)
                    .with_context("line", number.to_string())
                    .with_source(error)
            };
            let Some(bytes) = read_line(&mut self.input, &mut raw, self.max_bytes).await.map_err(failed)?
            else {
                return Ok(None);
            };
            // Files that were joined have a mark in a later line, too.
            if let Some((charset, rest)) = Charset::marked(&raw) {
                // The lines of UTF-16 do not end at a byte.
                if charset != Charset::UTF_8 {
                    return Err(refusal(
                        format!("the input is {}; save it as UTF-8", charset.name()),
                        number,
                    ));
                }
                raw = rest.to_vec();
            }
            let line = Line { number, bytes, raw };
            if bytes > self.max_bytes || !line.text().is_empty() {
                self.count += 1;
                return Ok(Some(line));
            }
        }
    }
}

fn refusal(text: impl Into<String>, line: u64) -> Error {
    Error::new(ErrorKind::Invalid, OPERATION).with_message(text).with_context("line", line.to_string())
}

fn parse(text: &[u8]) -> serde_json::Result<IgnoredAny> {
    serde_json::from_slice(text)
}

/// Reads a line, and returns its size without the line break. Keeps at most `max` bytes. Returns `None` at the end.
async fn read_line(
    input: &mut (impl AsyncBufRead + Unpin),
    line: &mut Vec<u8>,
    max: usize,
) -> io::Result<Option<usize>> {
    let mut dropped = 0;
    loop {
        line.clear();
        // There is room for CRLF.
        let room = (max as u64).saturating_add(2);
        let count = (&mut *input).take(room).read_until(b'\n', line).await?;
        if line.ends_with(b"\n") || (count as u64) < room {
            let text = line.strip_suffix(b"\n").unwrap_or(line);
            return Ok(
                (dropped + count > 0).then(|| dropped + text.strip_suffix(b"\r").unwrap_or(text).len())
            );
        }
        dropped += count;
    }
}
