//! Repairs frames that lapin cannot read. Otherwise, lapin closes the connection, and the broker delivers the same
//! message on the next one.
//!
//! lapin refuses headers and routing keys that are not UTF-8, and headers that are nested too deeply. It also refuses
//! errors whose text RabbitMQ has cut in the middle of a character.
//!
//! A frame is a type (1 for a method, 2 for a content header), a channel, a length, the payload and an end byte. A
//! method's payload starts with its class and its id, two bytes each. A repair never changes the length of a frame.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use async_compat::Compat;
use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use futures::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::network::socket::Socket;

/// The smallest size of a read.
const PIECE: usize = 64 * 1_024;

/// The size of a frame header: type, channel and length.
const HEAD: usize = 7;

/// The first bytes that a client sends.
const PROTOCOL_HEADER: &[u8] = b"AMQP\0\0\x09\x01";

/// The nesting limit. Deeper lists and tables become bytes.
const DEEPEST: usize = 60;

/// The properties of a message in their order: [`TABLE`], 0 for a short text, or the size of a number.
///
/// They are content type, content encoding, headers, delivery mode, priority, correlation id, reply-to, expiration,
/// message id, timestamp, type, user id, app id and cluster id. A frame has only those whose flag is set, from the
/// highest bit on.
const PROPERTIES: [usize; 14] = [0, 0, TABLE, 1, 1, 0, 0, 0, 0, 8, 0, 0, 0, 0];
const TABLE: usize = usize::MAX;

/// Repairs one frame in place. Returns `None` for invalid AMQP, which lapin reports.
pub(in crate::drivers::rabbitmq) fn repair(frame: &mut [u8]) -> Option<()> {
    let (kind, len) = (*frame.first()?, frame.len());
    // The texts of `connection.close`, `channel.close` and `basic.return` follow a number.
    if kind == 1 && matches!(frame.get(HEAD..HEAD + 4)?, [0, 10, 0, 50] | [0, 20, 0, 40] | [0, 60, 0, 50]) {
        return text(&mut frame.get_mut(HEAD + 6..len - 1)?);
    }
    // `basic.deliver` and `basic.get-ok` end with the exchange and the routing key.
    if kind == 1
        && let [0, 60, 0, method @ (60 | 71)] = *frame.get(HEAD..HEAD + 4)?
    {
        let mut left = frame.get_mut(HEAD + 4..len - 1)?;
        if method == 60 {
            text(&mut left)?; // the tag of the consumer
        }
        // Skips the delivery tag and the flag `redelivered`.
        take(&mut left, 9)?;
        text(&mut left)?;
        return text(&mut left);
    }
    if kind != 2 || frame.get(HEAD..HEAD + 2)? != [0, 60] {
        return Some(());
    }
    // The header frame of a message. The properties follow the class, the weight and the size of the body.
    let mut left = frame.get_mut(HEAD + 12..len - 1)?;
    let flags = u16::from_be_bytes(*take(&mut left, 2)?.first_chunk()?);
    for (index, kind) in PROPERTIES.into_iter().enumerate() {
        if flags >> (15 - index) & 1 == 0 {
            continue;
        }
        match kind {
            0 => text(&mut left)?,
            TABLE => entries(long(&mut left)?, true, 0)?,
            len => drop(take(&mut left, len)?),
        }
    }
    Some(())
}

fn take<'a>(left: &mut &'a mut [u8], len: usize) -> Option<&'a mut [u8]> {
    let (taken, rest) = std::mem::take(left).split_at_mut_checked(len)?;
    *left = rest;
    Some(taken)
}

fn long<'a>(left: &mut &'a mut [u8]) -> Option<&'a mut [u8]> {
    let len = u32::from_be_bytes(*take(left, 4)?.first_chunk()?);
    take(left, len as usize)
}

/// Replaces bytes that are not UTF-8, and NUL, with question marks. lapin reads NUL, and refuses to send it.
fn text(left: &mut &mut [u8]) -> Option<()> {
    let len = usize::from(*take(left, 1)?.first()?);
    let text = take(left, len)?;
    text.iter_mut().filter(|byte| **byte == 0).for_each(|byte| *byte = b'?');
    while let Err(error) = std::str::from_utf8(text) {
        let bad = error.valid_up_to();
        text[bad..bad + error.error_len().unwrap_or(len - bad)].fill(b'?');
    }
    Some(())
}

/// Repairs the entries of a table or of a list. Only those of a table are `named`.
fn entries(mut left: &mut [u8], named: bool, depth: usize) -> Option<()> {
    while !left.is_empty() {
        if named {
            text(&mut left)?;
        }
        let kind = take(&mut left, 1)?.first_mut()?;
        let len = size(*kind, left)?;
        let value = take(&mut left, len)?;
        if matches!(*kind, b'F' | b'A') {
            if depth < DEEPEST {
                entries(&mut value[4..], *kind == b'F', depth + 1)?;
            } else {
                *kind = b'x';
            }
        }
    }
    Some(())
}

/// Returns the size of a header value in bytes.
///
/// `kind` is AMQP's type code: `V` is void, `t` a boolean, `f` and `d` floats, `D` a decimal, `T` a timestamp, `S` a long
/// text, `x` bytes, `F` a table and `A` a list. The others are integers.
fn size(kind: u8, value: &[u8]) -> Option<usize> {
    Some(match kind {
        b'V' => 0,
        b't' | b'b' | b'B' => 1,
        b's' | b'u' | b'U' => 2,
        b'I' | b'i' | b'f' => 4,
        b'D' => 5,
        b'l' | b'L' | b'd' | b'T' => 8,
        b'S' | b'x' | b'F' | b'A' => 4 + u32::from_be_bytes(*value.first_chunk()?) as usize,
        _ => return None,
    })
}

type Filter = Box<dyn Fn(&mut [u8]) -> bool + Send + Sync>;

/// A stream that repairs frames as they are read. In `read`, `given <= whole <= filled` always holds.
pub(in crate::drivers::rabbitmq) struct RepairingStream<S> {
    stream: S,
    read: Vec<u8>,
    /// The end of the bytes that were read.
    filled: usize,
    /// The end of the frames that are complete and repaired.
    whole: usize,
    /// The end of the bytes that lapin has.
    given: usize,
    /// The bytes of the protocol header that `await_greeting` has sent, and that lapin has yet to write. Those writes
    /// are dropped, or the broker would get the header twice.
    sent_ahead: usize,
    /// The read that waits for `sent_ahead` to reach 0. lapin would refuse a greeting before it has written its header.
    early_read: Option<Waker>,
    /// Sees each repaired method frame, and may change it. Returns false to hide the frame from lapin.
    filter: Option<Filter>,
}

impl<S> RepairingStream<S> {
    pub(in crate::drivers::rabbitmq) fn new(stream: S) -> Self {
        Self {
            stream,
            read: vec![0; 2 * PIECE],
            filled: 0,
            whole: 0,
            given: 0,
            sent_ahead: 0,
            early_read: None,
            filter: None,
        }
    }

    pub(super) fn with_filter(self, filter: impl Fn(&mut [u8]) -> bool + Send + Sync + 'static) -> Self {
        Self { filter: Some(Box::new(filter)), ..self }
    }

    /// Repairs and filters each frame that has become complete, and moves `whole` past it.
    fn frames(&mut self) {
        while let Some(head) = self.read.get(self.whole..self.filled).and_then(<[u8]>::first_chunk::<HEAD>) {
            let [_, _, _, length @ ..] = *head;
            // Frame types end at 8. A broker with another protocol version answers with `AMQP…` instead, which has no
            // length, and must reach lapin for its error. The 1 is the end byte.
            let len = if head[0] > 8 { HEAD } else { u32::from_be_bytes(length) as usize + HEAD + 1 };
            if self.whole + len > self.filled {
                return;
            }
            let frame = &mut self.read[self.whole..self.whole + len];
            let _ = repair(frame);
            if frame[0] == 1 && self.filter.as_ref().is_some_and(|filter| !filter(frame)) {
                self.read.copy_within(self.whole + len..self.filled, self.whole);
                self.filled -= len;
            } else {
                self.whole += len;
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> RepairingStream<S> {
    /// Sends the protocol header in the place of lapin, and waits until the broker begins to answer.
    ///
    /// While the broker is down, a load balancer or a container's port accepts each connection, and closes it. lapin would
    /// log four errors for each.
    pub(super) async fn await_greeting(&mut self) -> io::Result<()> {
        self.stream.write_all(PROTOCOL_HEADER).await?;
        self.stream.flush().await?;
        self.sent_ahead = PROTOCOL_HEADER.len();
        self.filled = self.stream.read(&mut self.read).await?;
        if self.filled == 0 {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        self.frames();
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RepairingStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.sent_ahead > 0 {
            this.early_read = Some(cx.waker().clone());
            return Poll::Pending;
        }
        while this.given == this.whole {
            this.read.copy_within(this.given..this.filled, 0);
            this.filled -= this.given;
            (this.given, this.whole) = (0, 0);
            if this.read.len() < this.filled + PIECE {
                this.read.resize(this.filled + 2 * PIECE, 0);
            }
            let read = ready!(Pin::new(&mut this.stream).poll_read(cx, &mut this.read[this.filled..]))?;
            this.filled += read;
            if read == 0 {
                this.whole = this.filled;
                break;
            }
            this.frames();
        }
        let len = buffer.len().min(this.whole - this.given);
        buffer[..len].copy_from_slice(&this.read[this.given..this.given + len]);
        this.given += len;
        Poll::Ready(Ok(len))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RepairingStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.sent_ahead > 0 {
            let skipped = bytes.len().min(self.sent_ahead);
            self.sent_ahead -= skipped;
            self.early_read.take().into_iter().for_each(Waker::wake);
            return Poll::Ready(Ok(skipped));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.sent_ahead > 0
            && let Some(first) = bytes.iter().find(|slice| !slice.is_empty())
        {
            return self.poll_write(cx, first);
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// TCP or TLS, with repaired frames.
type Stream = RepairingStream<Compat<Socket>>;

/// Tokio with repairing streams. lapin accepts only streams of the type that its runtime declares.
///
/// [`Connection`](super::connection::Connection) opens streams, so lapin never calls `register` and `tcp_connect_addr`.
#[derive(Clone, Debug)]
pub(super) struct RepairingReactor(Tokio);

pub(super) fn runtime() -> Runtime<RuntimeParts<Tokio, RepairingReactor>> {
    let tokio = Tokio::current();
    Runtime::new(RuntimeParts::new(tokio.clone(), RepairingReactor(tokio)))
}

impl Reactor for RepairingReactor {
    type TcpStream = Stream;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn register<S: Read + Write + Send + 'static>(
        &self,
        _: S,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<Stream, _>(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        Reactor::sleep(&self.0, duration)
    }

    fn interval(&self, duration: Duration) -> impl futures::Stream<Item = Instant> + Send + 'static {
        self.0.interval(duration)
    }

    fn tcp_connect_addr(
        &self,
        _: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a header frame whose only property is a table with these entries.
    fn frame(entries: &[u8]) -> Vec<u8> {
        let mut payload = [&[0, 60][..], &[0; 10], &[0b0010_0000, 0]].concat();
        payload.extend((entries.len() as u32).to_be_bytes());
        payload.extend(entries);
        [&[2, 0, 1][..], &(payload.len() as u32).to_be_bytes(), &payload, &[0xCE]].concat()
    }

    fn repaired(entries: &[u8]) -> Vec<u8> {
        let mut frame = frame(entries);
        repair(&mut frame).expect("valid AMQP");
        frame
    }

    #[test]
    fn lapin_gets_the_greeting_only_after_its_protocol_header_which_is_sent_once() {
        use futures::FutureExt;
        use futures::io::Cursor;

        // The protocol header overwrites the zeros, and the greeting follows it.
        let greeting = frame(b"");
        let mut stream = RepairingStream::new(Cursor::new([&[0; 8][..], &greeting].concat()));
        stream.await_greeting().now_or_never().unwrap().unwrap();
        let mut read = vec![0; greeting.len()];
        assert!(stream.read(&mut read).now_or_never().is_none());
        stream.write_all(PROTOCOL_HEADER).now_or_never().unwrap().unwrap();
        stream.read_exact(&mut read).now_or_never().unwrap().unwrap();
        assert_eq!((&read, stream.stream.into_inner()), (&greeting, [PROTOCOL_HEADER, &greeting].concat()));
    }

    #[test]
    fn names_become_utf_8() {
        assert_eq!(repaired(b"\x03a\xffbV"), frame(b"\x03a?bV"));
    }

    #[test]
    fn deep_tables_become_bytes() {
        let nested = (0..100).fold(Vec::new(), |inner: Vec<u8>, _| {
            [&b"\x01tF"[..], &(inner.len() as u32).to_be_bytes(), &inner].concat()
        });
        let tables = |frame: &[u8]| frame.windows(3).filter(|entry| entry == b"\x01tF").count();
        let repaired = repaired(&nested);
        assert_eq!((tables(&frame(&nested)), tables(&repaired)), (100, 99));
        assert_eq!(repaired.windows(3).position(|entry| entry == b"\x01tx"), Some(25 + DEEPEST * 7));
    }

    #[test]
    fn a_text_that_was_cut_becomes_utf_8() {
        let mut frame = [&[1, 0, 1, 0, 0, 0, 11, 0, 20, 0, 40, 1, 148, 4][..], b"abc\xc3", &[0xCE]].concat();
        repair(&mut frame).expect("valid AMQP");
        assert_eq!(&frame[14..18], b"abc?");
    }

    #[test]
    fn a_routing_key_becomes_utf_8() {
        let payload = [&[0, 60, 0, 60, 3][..], b"tag", &[0; 9], b"\x04logs\x03a\xffb"].concat();
        let mut frame = [&[1, 0, 1, 0, 0, 0, payload.len() as u8][..], &payload, &[0xCE]].concat();
        repair(&mut frame).expect("valid AMQP");
        assert!(frame.ends_with(b"\x04logs\x03a?b\xCE"));
    }
}
