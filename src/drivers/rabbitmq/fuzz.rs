//! Fuzzes the repair of AMQP frames, the headers of messages, and the URL.

use std::io;

use futures::{AsyncReadExt, FutureExt, TryStreamExt, stream};
use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::protocol::basic::{gen_properties, parse_properties};

use super::connect::config::Config;
use super::connect::frame_repair::{RepairingStream, repair};
use super::message;
use super::rules::{ReadFrom, to_publish};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::fuzzing::{Parser, assert_same, join, must};
use crate::error::Result;
use crate::message::Message;

pub(crate) const FRAMES: Parser =
    Parser { check: check_frames, samples: frame_samples, extremes: frame_extremes };
pub(crate) const HEADERS: Parser =
    Parser { check: check_headers, samples: header_samples, extremes: header_extremes };

/// The position of the properties in a header frame.
const PROPERTIES: usize = 19;

pub(crate) fn options(mut endpoint: Endpoint) -> Result<()> {
    Config::from_endpoint(&mut endpoint)?.check()
}

/// Returns the bytes that lapin gets if the input arrives in pieces.
fn repaired(input: &[u8], piece: usize) -> Vec<u8> {
    let pieces = stream::iter(input.chunks(piece.max(1)).map(io::Result::Ok));
    let mut output = Vec::new();
    let read = RepairingStream::new(pieces.into_async_read()).read_to_end(&mut output).now_or_never();
    assert!(matches!(read, Some(Ok(_))), "{read:?}");
    output
}

/// The repaired frames do not depend on the pieces in which the bytes arrive, and they never grow.
fn check_frames(input: &[u8]) -> Option<()> {
    let output = repaired(input, input.len());
    assert_eq!(repaired(input, input.len() / 64), output);
    assert!(output.len() <= input.len());
    Some(())
}

/// Takes the entries of a table. If they are valid AMQP, lapin reads them after the repair, and a copy is read back.
fn check_headers(input: &[u8]) -> Option<()> {
    let mut frame = header_frame(input);
    repair(&mut frame)?;
    let message = receive(&frame[PROPERTIES..]);
    let properties = message::properties(&message, "").ok()?;
    let written = must("write the properties", gen_properties(&properties)(Vec::new().into())).into_inner().0;
    let published = to_publish(message.headers()).map(|(name, value)| (name, value.clone())).collect();
    let expected = message.with_headers(published);
    // A header with this prefix replaces another one whenever the message is read.
    if !expected.headers().names().any(|name| name.starts_with("x-opt-header-")) {
        assert_same(&receive(&written), &expected);
    }
    Some(())
}

fn receive(properties: &[u8]) -> Message {
    let properties: BasicProperties = must("read the properties", parse_properties(properties)).1;
    let mut delivery = Delivery::mock(1, "".into(), "orders".into(), true, "body".into());
    delivery.properties = properties;
    message::received(delivery, ReadFrom { queue: "orders.dlq", has_dead_letters: true })
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    join!((bytes.len() as u32).to_be_bytes(), bytes)
}

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    join!([kind, 0, 1], sized(payload), [0xce])
}

/// Returns a frame with a content type, these headers and an id.
fn header_frame(entries: &[u8]) -> Vec<u8> {
    frame(2, &join!([0, 60], [0; 10], [0b1010_0000, 0b1000_0000], b"\x01a", sized(entries), b"\x02m\xff"))
}

fn tune(frame_max: u32) -> Vec<u8> {
    frame(1, &join!([0, 10, 0, 30, 7, 255], frame_max.to_be_bytes(), [0, 60]))
}

fn frame_samples() -> Vec<Vec<u8>> {
    let deliver = frame(1, &join!([0, 60, 0, 60], b"\x03tag", [0; 9], b"\x04logs\x03a\xffb"));
    let close = frame(1, &join!([0, 20, 0, 40, 1, 148], b"\x04abc\xc3", [0; 4]));
    let message = |entries: Vec<u8>| join!(tune(100), deliver, header_frame(&entries), frame(3, b"body"));
    let others = [join!(close, frame(8, b"")), join!(b"AMQP\0\0\x09\x01")];
    header_samples().into_iter().map(message).chain(others).collect()
}

fn frame_extremes() -> Vec<Vec<u8>> {
    vec![
        join!(b"\x02\0\x01\xff\xff\xff\xff"),
        join!(tune(1), header_frame(b"\x01aV")),
        join!(tune(4_096), header_frame(&b"\x01aV".repeat(100_000))),
        join!(tune(4_096), header_frame(&nested(b"\x01aF", 50_000))),
        join!(frame(8, b"").repeat(50_000)),
    ]
}

fn header_samples() -> Vec<Vec<u8>> {
    let text = |name: &str, value: &str| join!([name.len() as u8], name, "S", sized(value.as_bytes()));
    let death = join!(text("queue", "orders"), text("reason", "expired"), b"\x04timeT", [1; 8]);
    vec![
        join!(b"\x01aV\x01bt\x01\x01cs\0\x07\x01dD\x02\0\0\0\x07\x01ed", [1; 8], b"\x01ff", [1; 4]),
        join!(b"\x02a\xffS", sized(b"\xff"), b"\x01\0x", sized(b"a"), b"\x01cA", sized(b"Vb\x07")),
        join!(b"\x07x-deathA", sized(&join!("F", sized(&death))), text("windlass-exchange", "events")),
        join!(b"\x10windlass-attemptI\0\0\0\x02\x10x-delivery-countl", [0; 8], text("x-opt-header-a", "b")),
    ]
}

/// Returns `depth` tables or lists inside each other. Each one has `start` before its length.
fn nested(start: &[u8], depth: usize) -> Vec<u8> {
    let level = |inner: usize| join!(start, ((inner * (start.len() + 4)) as u32).to_be_bytes());
    (0..depth).rev().flat_map(level).collect()
}

fn header_extremes() -> Vec<Vec<u8>> {
    vec![
        nested(b"\x01aF", 50_000),
        join!(b"\x01a", nested(b"A", 50_000)),
        join!(b"\x01aS\xff\xff\xff\xff"),
        join!(b"\x01aA", sized(&[b'V'; 50_000])),
        join!([255], [0xff; 255], "V").repeat(500),
    ]
}
