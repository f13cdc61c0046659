//! Parses and writes the NATS client protocol. [`read`] takes operations from the input, and [`Output`] buffers the output.
//!
//! Headers and subjects stay bytes, so no message can end the connection. `docs/reference/design.md` says why this is not
//! async-nats.

use std::io::{self, IoSlice};
use std::str::FromStr;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::error::{Error, ErrorKind, Result};

pub(super) const PING: &[u8] = b"PING\r\n";
pub(super) const PONG: &[u8] = b"PONG\r\n";

/// The first line of a header block. An empty line ends the block.
pub(super) const VERSION: &[u8] = b"NATS/1.0\r\n";

/// Limits that no server exceeds. They bound the memory if the peer is something else.
const LONGEST_LINE: usize = 1 << 20;
const LARGEST_MESSAGE: usize = 1 << 31;

/// The size from which a body is written from its own memory. A copy of a smaller one costs less.
const LARGE_BODY: usize = 4 * 1024;

/// The memory that is kept between bursts, and the size of a write below which a burst counts as over.
const KEPT_CAPACITY: usize = 1 << 20;
const SMALL_WRITE: usize = 4 * 1024;

/// An operation that the server sends.
#[derive(Debug, PartialEq)]
pub(super) enum Operation {
    Message { subscription: u64, frame: Frame },
    Info(Bytes),
    Error(String),
    Ping,
    Pong,
    Ok,
}

/// A message, a reply or a status.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Frame {
    pub(super) subject: Bytes,
    /// The ack subject. Empty unless a consumer has delivered the message.
    pub(super) reply: Bytes,
    /// The whole block, from its first line on. Empty if there is none.
    pub(super) headers: Bytes,
    pub(super) body: Bytes,
}

impl Frame {
    /// Returns the size that counts toward the limit of a pull request.
    pub(super) fn size(&self) -> usize {
        self.subject.len() + self.reply.len() + self.headers.len() + self.body.len()
    }

    /// Returns the code and the text of a status, such as 503.
    pub(super) fn status(&self) -> Option<(u16, &str)> {
        let line = self.headers.split(|byte| *byte == b'\r').next().filter(|_| self.reply.is_empty())?;
        let status = str::from_utf8(line).ok()?.strip_prefix("NATS/1.0 ")?;
        let (code, text) = status.split_once(' ').unwrap_or((status, ""));
        Some((code.parse().ok()?, text))
    }

    /// Returns the value of the first header with this name.
    pub(super) fn header(&self, name: &str) -> Option<&[u8]> {
        lines(&self.headers)
            .filter_map(field)
            .find_map(|(found, value)| (found == name.as_bytes()).then_some(value))
    }
}

/// Returns the lines of a header block, without the first one.
pub(super) fn lines(headers: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lines = headers.split(|byte| *byte == b'\n').skip(1);
    lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line)).filter(|line| !line.is_empty())
}

/// Returns the name and the value of a header, or `None` if the line has no colon.
pub(super) fn field(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    Some((&line[..colon], line[colon + 1..].trim_ascii()))
}

pub(super) fn number<T: FromStr>(digits: &[u8]) -> Option<T> {
    str::from_utf8(digits).ok()?.parse().ok()
}

/// Takes the next operation from `input`. Returns `None` if it has not arrived completely.
pub(super) fn read(input: &mut BytesMut) -> Result<Option<Operation>> {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
        return if input.len() < LONGEST_LINE { Ok(None) } else { Err(not_nats()) };
    };
    let line = input[..end].trim_ascii_end();
    let (name, rest) = line.split_at(line.iter().position(|byte| *byte == b' ').unwrap_or(line.len()));
    let operation = match name {
        b"MSG" => return read_message(input, end + 1, false),
        b"HMSG" => return read_message(input, end + 1, true),
        b"INFO" => Operation::Info(Bytes::copy_from_slice(rest)),
        b"-ERR" => Operation::Error(String::from_utf8_lossy(rest).trim().trim_matches('\'').to_owned()),
        b"PING" => Operation::Ping,
        b"PONG" => Operation::Pong,
        b"+OK" => Operation::Ok,
        _ => return Err(not_nats()),
    };
    input.advance(end + 1);
    Ok(Some(operation))
}

/// Reads `MSG subject subscription [reply] size`, and the content from `start` on. `HMSG` has the size of the headers
/// before the total size.
fn read_message(input: &mut BytesMut, start: usize, has_headers: bool) -> Result<Option<Operation>> {
    let size = input[..start].trim_ascii_end().rsplit(|byte| *byte == b' ').next().and_then(number::<usize>);
    let end = start + size.filter(|size| *size < LARGEST_MESSAGE).ok_or_else(not_nats)?;
    if input.len() < end + 2 {
        return Ok(None);
    }
    // Without a copy, each message that waits would keep the whole buffer alive.
    let all = Bytes::copy_from_slice(&input[..end]);
    input.advance(end + 2);
    let parse = || {
        let mut words =
            all[..start].trim_ascii_end().split(|byte| *byte == b' ').filter(|word| !word.is_empty());
        let (subject, subscription) = (all.slice_ref(words.nth(1)?), number(words.next()?)?);
        words.next_back()?;
        let headers = if has_headers { number(words.next_back()?)? } else { 0 };
        let middle = start.checked_add(headers).filter(|middle| *middle <= end)?;
        let reply = all.slice_ref(words.next().unwrap_or_default());
        let frame = Frame { subject, reply, headers: all.slice(start..middle), body: all.slice(middle..) };
        Some(Operation::Message { subscription, frame })
    };
    parse().map(Some).ok_or_else(not_nats)
}

pub(super) fn not_nats() -> Error {
    Error::new(ErrorKind::Disconnected, "read")
        .with_message("the response is not from a NATS server; check the port")
}

/// Appends a message. The subjects must have no whitespace.
pub(super) fn publish(output: &mut Output, subject: &[u8], reply: &[u8], headers: &[u8], body: Bytes) {
    let name = if headers.is_empty() { "PUB " } else { "HPUB " };
    for part in [name.as_bytes(), subject, b" ", reply, b" "] {
        output.put(part);
    }
    if !headers.is_empty() {
        put_number(output, headers.len());
        output.put(b" ");
    }
    put_number(output, headers.len() + body.len());
    for part in [b"\r\n", headers] {
        output.put(part);
    }
    output.put_body(body);
    output.put(b"\r\n");
}

/// Appends decimal digits, without the allocation of `format!`.
fn put_number(output: &mut Output, number: usize) {
    if number >= 10 {
        put_number(output, number / 10);
    }
    output.put(&[b'0' + (number % 10) as u8]);
}

pub(super) fn subscribe(output: &mut Output, subject: &str, subscription: u64) {
    output.put(format!("SUB {subject} {subscription}\r\n").as_bytes());
}

pub(super) fn unsubscribe(output: &mut Output, subscription: u64) {
    output.put(format!("UNSUB {subscription}\r\n").as_bytes());
}

/// The operations that wait for the socket, in their order. Large bodies are not copied.
#[derive(Default)]
pub(super) struct Output {
    /// Everything except large bodies.
    text: BytesMut,
    /// Each large body, and the length of the text that precedes it.
    bodies: Vec<(usize, Bytes)>,
}

impl Output {
    pub(super) fn put(&mut self, bytes: &[u8]) {
        self.text.extend_from_slice(bytes);
    }

    fn put_body(&mut self, body: Bytes) {
        if body.len() < LARGE_BODY {
            self.put(&body);
        } else {
            self.bodies.push((self.text.len(), body));
        }
    }

    /// Writes all bytes, and becomes empty.
    pub(super) async fn write_to(&mut self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut slices = self.slices();
        let mut rest = &mut slices[..];
        // Skips empty slices, whose write would look like a closed socket.
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            match socket.write_vectored(rest).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut rest, written),
            }
        }
        self.clear();
        socket.flush().await
    }

    fn slices(&self) -> Vec<IoSlice<'_>> {
        let (mut slices, mut start) = (Vec::with_capacity(self.bodies.len() * 2 + 1), 0);
        for (end, body) in &self.bodies {
            slices.extend([IoSlice::new(&self.text[start..*end]), IoSlice::new(body)]);
            start = *end;
        }
        slices.push(IoSlice::new(&self.text[start..]));
        slices
    }

    fn clear(&mut self) {
        // A burst must not keep its memory. On a quiet connection, the next pings free it.
        if self.text.capacity() > KEPT_CAPACITY && self.text.len() < SMALL_WRITE {
            self.text = BytesMut::new();
        }
        self.text.clear();
        self.bodies.clear();
    }
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut, BytesMut};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::{Frame, LARGE_BODY, Operation, Output, read};

    fn frame(
        subject: &'static [u8],
        reply: &'static str,
        headers: &'static [u8],
        body: &'static str,
    ) -> Frame {
        Frame { subject: subject.into(), reply: reply.into(), headers: headers.into(), body: body.into() }
    }

    #[test]
    fn operations_are_read_from_single_bytes() {
        let bytes = b"PING\r\nMSG a 1 2\r\n\r\n\r\nHMSG \xff 7 ack 20 21\r\nNATS/1.0\r\na b: \xff\r\n\r\n!\r\n-ERR 'No'\r\n";
        let (mut input, mut found) = (BytesMut::new(), Vec::new());
        for byte in bytes.iter().copied() {
            input.put_u8(byte);
            found.extend(read(&mut input).unwrap());
        }
        let odd = frame(b"\xff", "ack", b"NATS/1.0\r\na b: \xff\r\n\r\n", "!");
        assert_eq!(odd.header("a b"), Some(&b"\xff"[..]));
        let expected = [
            Operation::Ping,
            Operation::Message { subscription: 1, frame: frame(b"a", "", b"", "\r\n") },
            Operation::Message { subscription: 7, frame: odd },
            Operation::Error("No".into()),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_delivered_message_is_never_a_status() {
        let headers = b"NATS/1.0 404 No Messages\r\n\r\n";
        assert_eq!(frame(b"a", "", headers, "").status(), Some((404, "No Messages")));
        assert_eq!(frame(b"a", "ack", headers, "").status(), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(0), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_message_is_never_larger_than_its_input(text in "H?MSG( +(a|0|3|9|18446744073709551615)){0,6}\r?\n.{0,12}") {
            if let Ok(Some(Operation::Message { frame, .. })) = read(&mut text.as_str().into()) {
                prop_assert!(frame.headers.len() + frame.body.len() < text.len());
            }
        }
    }

    #[tokio::test]
    async fn text_and_bodies_keep_their_order_through_short_writes() {
        use tokio::io::AsyncReadExt;

        let (mut output, mut expected) = (Output::default(), Vec::new());
        for (number, size) in (0_u8..).zip([LARGE_BODY, 0, 7, LARGE_BODY * 3, LARGE_BODY]) {
            output.put_body(vec![number; size].into());
            output.put(b"\r\n");
            expected.extend([&vec![number; size][..], b"\r\n"].concat());
        }
        let ((mut writer, mut reader), mut found) = (tokio::io::duplex(1_000), Vec::new());
        let write = async move {
            output.write_to(&mut writer).await?;
            // Nothing is left for a second write.
            output.write_to(&mut writer).await
        };
        tokio::try_join!(write, reader.read_to_end(&mut found)).unwrap();
        assert_eq!(found, expected);
    }
}
