//! Fuzzes the NATS protocol, its headers and its URL.

use bytes::{Bytes, BytesMut};

use super::durable::AckMetadata;
use super::message::{self, HeaderBlock, Location};
use super::names;
use super::options::Options;
use super::wire::{self, Frame, Operation};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::fuzzing::{PROPERTIES, Parser, assert_same, join, must, numbered};
use crate::error::Result;
use crate::message::{Headers, Message};

pub(crate) const WIRE: Parser = Parser { check: check_wire, samples: wire_samples, extremes: wire_extremes };
pub(crate) const HEADERS: Parser =
    Parser { check: check_headers, samples: header_samples, extremes: header_extremes };

pub(crate) fn options(endpoint: Endpoint) -> Result<()> {
    Options::new(endpoint).map(drop)
}

/// Returns the operations in an input that arrives in pieces, and true if they end without an error.
fn operations(input: &[u8], piece: usize) -> (Vec<Operation>, bool) {
    let (mut buffer, mut found) = (BytesMut::new(), Vec::new());
    for piece in input.chunks(piece.max(1)) {
        buffer.extend_from_slice(piece);
        loop {
            match wire::read(&mut buffer) {
                Ok(Some(operation)) => found.push(operation),
                Ok(None) => break,
                Err(_) => return (found, false),
            }
        }
    }
    (found, true)
}

/// The operations do not depend on the pieces in which the bytes arrive.
fn check_wire(input: &[u8]) -> Option<()> {
    let whole = operations(input, input.len());
    assert_eq!(operations(input, input.len() / 64), whole);
    for operation in &whole.0 {
        if let Operation::Message { frame, .. } = operation {
            frame.status();
            AckMetadata::of(frame);
            read(frame.subject.clone(), frame.headers.clone());
        }
    }
    whole.1.then_some(())
}

fn read(subject: Bytes, headers: Bytes) -> Message {
    let frame = Frame { subject, headers, body: "body".into(), ..Frame::default() };
    message::read(frame, &Location { queue: "orders", stream: "orders", sequence: 7 }, 1)
}

/// A copy of a message with any header lines is read back, and its block has one end.
fn check_headers(input: &[u8]) -> Option<()> {
    let subject = Bytes::from(names::subject("orders"));
    let message = read(subject.clone(), join!(wire::VERSION, input, "\r\n").into());
    let block = must("write a copy", HeaderBlock::for_stream("orders").end_copy(&message, Some("billing")));
    assert_eq!(block.windows(4).position(|bytes| bytes == b"\r\n\r\n"), Some(block.len() - 4));
    let found = read(subject, block.into());
    assert_eq!((found.route(), message::group(&found)), (message.route(), Some("billing")));
    assert_same(&without_commands(found), &without_commands(message));
    Some(())
}

/// Removes the headers that the server interprets.
fn without_commands(message: Message) -> Message {
    let headers = message.headers().iter().filter(|(name, _)| !name.starts_with("Nats-"));
    let headers: Headers = headers.map(|(name, value)| (name, value.clone())).collect();
    message.with_headers(headers)
}

fn wire_samples() -> Vec<Vec<u8>> {
    vec![
        join!("INFO {\"max_payload\":1048576}\r\nPING\r\nPONG\r\n+OK\r\n-ERR 'Stale Connection'\r\n"),
        join!("MSG orders 1 $JS.ACK.orders.windlass.2.17.9.1700000000000000000.0 4\r\nlamp\r\n"),
        join!(
            "HMSG a 2 $JS.ACK.hub.account.orders.windlass.1.5.5.17.0.x 18 19\r\nNATS/1.0\r\na: b\r\n\r\n!\r\n"
        ),
        join!("HMSG _INBOX.a 3 28 28\r\nNATS/1.0 404 No Messages\r\n\r\n\r\nMSG a 1 0\r\n\r\n"),
    ]
}

fn wire_extremes() -> Vec<Vec<u8>> {
    vec![
        join!("MSG a 1 2147483647\r\n"),
        join!("MSG a 1 18446744073709551615\r\n"),
        join!("HMSG a 1 18446744073709551615 0\r\n\r\n"),
        join!("MSG a 1 ", ".".repeat(100_000), " 0\r\n\r\n"),
        join!("PING\r\n".repeat(50_000)),
        join!("a".repeat(1 << 20)),
    ]
}

fn header_samples() -> Vec<Vec<u8>> {
    vec![
        join!(b"a: 1\r\nb c:\xff\r\na: 2\r\nno colon\r\nNats-Msg-Id: m\r\nNats-Rollup: all\r\n"),
        join!("windlass-id: m%201\r\nwindlass-stream: a\r\nwindlass-subject: a.b\r\nwindlass-group: g\r\n"),
        join!("a: 1\r\nwindlass-properties: ", PROPERTIES, "\r\n"),
    ]
}

fn header_extremes() -> Vec<Vec<u8>> {
    vec![join!("a:\r\n".repeat(20_000)), join!(numbered(10_000, |name| format!("{name}:\r\n")))]
}
