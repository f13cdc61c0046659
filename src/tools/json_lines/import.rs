//! Publishes the lines of an input for `windlass publish`.
//!
//! [`Lines`] reads them in bounded memory, and refuses JSON that does not have one message on each line. [`Import`]
//! publishes them while it reads, and gets the results in order, so that it can name the line at which to resume.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures::channel::mpsc;
use futures::future::{BoxFuture, FutureExt, Shared};
use futures::{SinkExt, Stream, StreamExt};
use serde::de::IgnoredAny;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use super::{dumps, invalid, read};
use crate::broker::{Admission, Broker, Copying};
use crate::error::text::Charset;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message};

/// An import ends after this many bad lines in a row, because the fault is then hardly in single lines.
const MAX_BAD_LINES: u64 = 100;

/// The operation of the errors that concern the whole input.
const OPERATION: &str = "read input";

const SPANS_LINES: &str = "a JSON value spans several lines; put each message on one line with `jq -c .` (for an \
                           array of messages, `jq -c '.[]'`)";

/// Publishes JSON Lines to a queue, in their order.
///
/// Lines can end with CRLF, and start with a byte order mark. Spaces around a line are removed, and empty lines are
/// skipped. A bad line does not hold up the others: it is [reported](Self::on_bad_line) with its number, and left out.
#[derive(Clone)]
#[must_use = "nothing is published until the import runs"]
pub struct Import {
    broker: Broker,
    queue: String,
    headers: Headers,
    key: Option<String>,
    delay: Option<Duration>,
    max_line_bytes: usize,
    start_line: u64,
    stop: Shared<BoxFuture<'static, ()>>,
    on_bad_line: Arc<dyn Fn(&Error) + Send + Sync>,
}

/// The result of an [`Import`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// Lines whose message the broker has confirmed.
    pub published: u64,
    /// Lines that are invalid or too long, or whose message the broker refuses.
    pub bad_lines: u64,
    /// The number of the line at which to [resume](Import::start_line), if the import was [stopped](Import::until).
    pub next_line: Option<u64>,
}

impl Import {
    /// Describes an import into an existing queue.
    pub fn new(broker: &Broker, queue: &str) -> Self {
        Self {
            broker: broker.clone(),
            queue: queue.to_owned(),
            headers: Headers::new(),
            key: None,
            delay: None,
            max_line_bytes: 32 << 20,
            start_line: 1,
            stop: pending().boxed().shared(),
            on_bad_line: Arc::new(|_| {}),
        }
    }

    /// Sets a header on each message.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<HeaderValue>) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// Sets the [key](Message::with_key) of each message.
    pub fn key(self, key: impl ToString) -> Self {
        Self { key: Some(key.to_string()), ..self }
    }

    /// Sets the [priority](Message::with_priority) of each message, also of one that was exported with another.
    pub fn priority(self, priority: u8) -> Self {
        self.header(Message::PRIORITY, i64::from(priority))
    }

    /// Publishes each message [with a delay](Broker::publish_after).
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay: Some(delay), ..self }
    }

    /// Sets the size of the longest line. Default: 32 MiB, which has room for a body of 16 MiB in Base64.
    pub fn max_line_bytes(mut self, bytes: usize) -> Self {
        self.max_line_bytes = bytes;
        self
    }

    /// Skips the lines before this one, to resume an import. The first line is 1, and empty lines count.
    pub fn start_line(self, number: u64) -> Self {
        Self { start_line: number, ..self }
    }

    /// Stops reading when `stop` completes, and waits for the results of the lines that were already read.
    ///
    /// An import that [starts](Self::start_line) at [`Imported::next_line`] then publishes the rest, without a gap or a
    /// duplicate.
    pub fn until(self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop: stop.boxed().shared(), ..self }
    }

    /// Sets a function that receives the error of each bad line. The error names the number of the line.
    pub fn on_bad_line(mut self, observe: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        self.on_bad_line = Arc::new(observe);
        self
    }

    /// Publishes the lines while it reads them.
    ///
    /// # Errors
    ///
    /// An error of the input, or one of the broker that is not about a single message. `Invalid` after 100 bad lines in
    /// a row. The error names its line. All good lines before it are published, and some later ones may be.
    ///
    /// `Invalid` with the operation `read input` for UTF-16, JSON that spans several lines, a single array, and the dump of
    /// another command. No part of such JSON is published. To publish none of the lines before it either, [`check`](Self::check) the input first.
    pub async fn run(&self, input: impl AsyncBufRead + Unpin) -> Result<Imported> {
        self.pass_through(input, |messages| {
            self.broker.publish_stream(
                Admission::new(&self.broker, &self.queue, usize::MAX),
                messages,
                self.delay,
            )
        })
        .await
    }

    /// Reads the lines like [`run`](Self::run), and publishes nothing. The broker may still refuse some of them.
    ///
    /// # Errors
    ///
    /// An error of the input, and `Invalid` as for [`run`](Self::run).
    pub async fn check(&self, input: impl AsyncBufRead + Unpin) -> Result<Imported> {
        self.pass_through(input, |messages| messages.map(|(_, number)| (number, Ok(())))).await
    }

    /// Reads the input, and passes each message with its line number to `publish`, which must return the results in
    /// order.
    async fn pass_through<S: Stream<Item = (u64, Result<()>)> + Unpin>(
        &self,
        input: impl AsyncBufRead + Unpin,
        publish: impl FnOnce(mpsc::Receiver<(Message, u64)>) -> S,
    ) -> Result<Imported> {
        let (sender, messages) = mpsc::channel(8);
        let mut results = publish(messages);
        let publishing = async {
            let (mut imported, mut in_a_row) = (Imported::default(), 0);
            while let Some((number, result)) = results.next().await {
                match result {
                    Ok(()) => (imported.published, in_a_row) = (imported.published + 1, 0),
                    Err(error) if error.is_about_message() => {
                        imported.bad_lines += 1;
                        self.report(error, number, &mut in_a_row)?;
                    }
                    Err(error) => {
                        let error =
                            if imported.published > 0 { advise_resuming(error, number) } else { error };
                        return Err(error.with_context("line", number.to_string()));
                    }
                }
            }
            Ok(imported)
        };
        // After an error of the input, the earlier lines are still published.
        let reading = async {
            let mut read = Imported { next_line: Some(self.start_line), ..Imported::default() };
            Ok(tokio::select! {
                biased;
                () = self.stop.clone() => Ok(read),
                ended = self.read_all(input, sender, &mut read) => ended.map(|()| Imported { next_line: None, ..read }),
            })
        };
        let (read, imported) = tokio::try_join!(reading, publishing)?;
        read.map(|read| Imported {
            published: imported.published,
            bad_lines: imported.bad_lines + read.bad_lines,
            next_line: read.next_line,
        })
    }

    /// Records the unreadable lines and the next line in `read`. Cancel safe: each line before that one has been passed on
    /// or reported, and no later one has.
    async fn read_all(
        &self,
        input: impl AsyncBufRead + Unpin,
        mut sender: mpsc::Sender<(Message, u64)>,
        read: &mut Imported,
    ) -> Result<()> {
        let mut lines = Lines::new(input, self.max_line_bytes);
        let mut in_a_row = 0;
        let mut has_copies = false;
        while let Some(line @ Line { number, .. }) = lines.next().await? {
            if number < self.start_line {
                continue;
            }
            match self.message(&line) {
                Ok(mut message) => {
                    in_a_row = 0;
                    if message.is_copy() {
                        if !std::mem::replace(&mut has_copies, true) {
                            self.broker
                                .warn_of(self.broker.caveats(Copying::Import, &self.queue), &self.queue);
                        }
                        message = self.broker.carry_priority(message, &self.queue);
                    } else {
                        lines.refuse_list(&line).await?;
                    }
                    sender
                        .feed((message, number))
                        .await
                        .map_err(|_| Error::new(ErrorKind::Closed, "publish"))?;
                }
                Err(error) => {
                    lines.refuse_continued(&line).await?;
                    read.bad_lines += 1;
                    self.report(error, number, &mut in_a_row)?;
                }
            }
            read.next_line = Some(number + 1);
        }
        Ok(())
    }

    fn message(&self, line: &Line) -> Result<Message> {
        let (bytes, max) = (line.bytes, self.max_line_bytes);
        if bytes > max {
            return Err(invalid(format!(
                "the line has {bytes} bytes, which exceeds the limit of {max}; shorten it, or raise `--max-line-bytes`"
            )));
        }
        let add =
            |message: Message, (name, value): (&str, &HeaderValue)| message.with_header(name, value.clone());
        let message = self.headers.iter().fold(read(line.text())?, add);
        Ok(self.key.iter().fold(message, Message::with_key))
    }

    /// Reports a bad line. Returns an error once there are too many in a row.
    fn report(&self, error: Error, number: u64, in_a_row: &mut u64) -> Result<()> {
        (self.on_bad_line)(&error.with_context("line", number.to_string()));
        *in_a_row += 1;
        if *in_a_row < MAX_BAD_LINES {
            return Ok(());
        }
        let text = format!(
            "stopped after {MAX_BAD_LINES} bad lines in a row; check the input format and the limits of the queue"
        );
        Err(invalid(text).with_context("line", number.to_string()))
    }
}

impl fmt::Debug for Import {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Import").field("queue", &self.queue).finish_non_exhaustive()
    }
}

/// Adds how to resume at the line that has failed. Results arrive in order, so each earlier line has its result.
fn advise_resuming(error: Error, number: u64) -> Error {
    let cause = error.message().map(|message| format!("{message}; ")).unwrap_or_default();
    error.with_message(format!(
        "{cause}all earlier lines were published or skipped; to resume, pass `--start-line {number}` \
         (this may duplicate a few messages)"
    ))
}

/// A line that is not empty.
struct Line {
    number: u64,
    /// The size without the line break. If that exceeds the limit, only a part is kept.
    bytes: usize,
    raw: Vec<u8>,
}

impl Line {
    fn text(&self) -> &[u8] {
        self.raw.trim_ascii()
    }

    fn is_indented(&self) -> bool {
        self.raw.first().is_some_and(u8::is_ascii_whitespace)
    }
}

/// Reads the lines that are not empty, with a look-ahead for the checks of the whole input.
struct Lines<R> {
    input: R,
    max_bytes: usize,
    /// The number of the last line that was read, from 1.
    number: u64,
    /// The number of lines so far that are not empty.
    count: u64,
    /// The lines that a check has read ahead, which `next` returns first.
    ahead: VecDeque<Line>,
}

impl<R: AsyncBufRead + Unpin> Lines<R> {
    fn new(input: R, max_bytes: usize) -> Self {
        Self { input, max_bytes, number: 0, count: 0, ahead: VecDeque::new() }
    }

    async fn next(&mut self) -> Result<Option<Line>> {
        match self.ahead.pop_front() {
            Some(line) => Ok(Some(line)),
            None => self.read().await,
        }
    }

    /// Returns an error if this valid body is a dump of messages, or if it is an array and all of the input.
    async fn refuse_list(&mut self, line: &Line) -> Result<()> {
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
    async fn refuse_continued(&mut self, first: &Line) -> Result<()> {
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
            // A syntax error shows that `first` is only a bad line, and an incomplete value needs the second line to decide.
            // In all other cases, and for an indented line after bare brackets, the value spans lines.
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
