//! Fuzzes the messages of AMQP 1.0, and the URL. `fe2o3-amqp` reads the frames around them.

use super::decode::{DEATHS, decode};
use super::message::{read, write};
use super::options::Options;
use crate::drivers::rabbitmq::rules::ReadFrom;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::fuzzing::{Parser, join, must};
use crate::error::Result;

pub(crate) const MESSAGE: Parser = Parser { check, samples, extremes };

/// The starts of sections.
const ANNOTATIONS: &[u8] = b"\x00\x53\x72";
const DATA: &[u8] = b"\x00\x53\x75";
const VALUE: &[u8] = b"\x00\x53\x77";

pub(crate) fn options(endpoint: Endpoint) -> Result<()> {
    Options::new(endpoint).map(drop)
}

/// The copy of a readable message is readable, and has its id and its body.
fn check(input: &[u8]) -> Option<()> {
    let from = ReadFrom { queue: "orders.dlq", has_dead_letters: true };
    let (message, _) = read(decode(input).ok()?, from);
    let copy = write(&message, "", "/queues/orders").ok()?;
    let (found, _) = read(must("read the copy", decode(&copy)), from);
    assert_eq!((found.id(), found.body()), (message.id(), message.body()));
    Some(())
}

/// Returns a list, a map or an array without its type code.
fn compound(count: u32, content: &[u8]) -> Vec<u8> {
    join!((content.len() as u32 + 4).to_be_bytes(), count.to_be_bytes(), content)
}

fn list(count: u32, content: &[u8]) -> Vec<u8> {
    join!([0xd0], compound(count, content))
}

fn symbol(text: &str) -> Vec<u8> {
    join!([0xa3, text.len() as u8], text)
}

/// Returns `depth` lists inside each other.
fn nested(depth: u32) -> Vec<u8> {
    let level = |inner: u32| join!([0xd0], (9 * inner + 5).to_be_bytes(), [0, 0, 0, 1]);
    (0..depth).rev().flat_map(level).chain([0x40]).collect()
}

fn samples() -> Vec<Vec<u8>> {
    let header = b"\x00\x53\x70\xc0\x07\x05\x41\x40\x40\x42\x52\x02";
    let properties = b"\x00\x53\x73\xc0\x0e\x07\xa1\x01m\x40\x40\x40\x40\x53\x07\xa3\x02ab";
    let application = b"\x00\x53\x74\xc1\x0c\x04\xa1\x01a\x54\x07\xa1\x01b\xa0\x01\xff";
    let death = compound(4, &join!(symbol("queue"), b"\xa1\x01a", symbol("reason"), symbol("expired")));
    let deaths = join!(symbol(DEATHS), [0xf0], compound(1, &join!([0xd1], death)));
    let annotations = join!([0xd1], compound(4, &join!(deaths, symbol("x-a"), b"\xc0\x03\x02\x41\x43")));
    vec![
        join!(header, properties, application, DATA, b"\xa0\x04lamp"),
        join!(header, ANNOTATIONS, annotations, DATA, b"\xa0\x01a", DATA, b"\xb0\0\0\0\x01b"),
        join!(VALUE, list(3, b"\xe0\x04\x02\x54\x01\x02\xc1\x03\x02\x41\x40\x00\x53\x01\xa1\x01a")),
        join!(b"\x00\x53\x76", list(2, &join!([0x83], [1; 8], [0x98], [1; 16]))),
    ]
}

fn extremes() -> Vec<Vec<u8>> {
    let deep = nested(50_000);
    vec![
        join!(VALUE, nested(61)),
        join!(VALUE, deep),
        join!(VALUE, [0; 100_000]),
        join!(DATA, b"\xb0\xff\xff\xff\xff"),
        join!(VALUE, b"\xd0\xff\xff\xff\xff\xff\xff\xff\xff"),
        // Arrays with a false size, each of 65,536 values without bytes.
        join!(VALUE, list(20, &b"\xf0\x00\x01\x00\x05\x00\x01\x00\x00\x41".repeat(20))),
        // If the type code of the empty array is taken for a number, the bytes after it become lists.
        join!(
            VALUE,
            list(
                3,
                &join!(b"\xe0\x02\x00\x80\xb0", (deep.len() as u32 + 3).to_be_bytes(), [0; 3], deep, [0x40])
            )
        ),
        // Maps with a key and no value. Each would take the next one as its value.
        join!(VALUE, list(50_000, &b"\xc1\x02\x01\x40".repeat(50_000))),
        join!(DATA, b"\xa0\x40", [0; 64]).repeat(200_000),
    ]
}
