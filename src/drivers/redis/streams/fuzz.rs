//! Fuzzes the entries of streams, and the URL.

use super::URL_HINTS;
use super::message::{copy, read, unpack};
use crate::drivers::redis::client::options::Options;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::fuzzing::{PROPERTIES, Parser, assert_same, join, must};
use crate::error::Result;
use crate::network::tls::Trust;
use crate::source::Body;

pub(crate) const ENTRIES: Parser = Parser { check, samples, extremes };

pub(crate) fn options(endpoint: Endpoint) -> Result<()> {
    Options::new(endpoint, Trust::FileAndSystem, URL_HINTS).map(drop)
}

/// Takes a fetch as MessagePack. Wherever the body of an entry is, its copy is read back.
fn check(input: &[u8]) -> Option<()> {
    for (id, fields) in unpack(input)? {
        for place in [Body::Standard, Body::Field("data".into()), Body::AllFields] {
            let receive = |id, fields| read(id, fields, &place, "orders").without_origin_header();
            let message = receive(&id, fields.clone());
            let copy = must("write a copy", copy(&message, 2, 0));
            assert_same(&receive("9-9", copy), &message);
        }
    }
    Some(())
}

/// Returns a fetch with one entry.
fn fetch<T: AsRef<[u8]>>(fields: &[T]) -> Vec<u8> {
    let text = |text: &T| join!([0xda], (text.as_ref().len() as u16).to_be_bytes(), text);
    let texts: Vec<_> = fields.iter().flat_map(text).collect();
    join!(b"\x91\x92\xa31-0\xdc", (fields.len() as u16).to_be_bytes(), texts)
}

fn samples() -> Vec<Vec<u8>> {
    vec![
        fetch(&["id", "m", "body", "lamp", "properties", PROPERTIES, "attempt", "2", "unsettled", "1"]),
        fetch(&["data", "lamp", "id", "7", "windlass-id", "1-1", "windlass-unsettled", "4294967295"]),
        fetch(&[b"a\xff", b"b\xff", b"cd", b"ef", b"cd", b"gh"]),
    ]
}

fn extremes() -> Vec<Vec<u8>> {
    vec![
        join!(b"\xdd\xff\xff\xff\xff\x92\xa0\x90"),
        join!(b"\x91\x92\xa0\xdd\xff\xff\xff\xff\xa0\xa0"),
        join!(b"\x91\x92\xdb\xff\xff\xff\xff"),
        fetch(&Vec::from_iter((0..10_000).map(|name| name.to_string()))),
    ]
}
