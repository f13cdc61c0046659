//! Fuzzes bodies that are compressed with lz4.
//!
//! `check` asserts a property for any input, `samples` are valid inputs to mutate, and `extremes` test the limits.

use std::io::Write;

use bytes::Bytes;
use lz4_flex::block::compress_prepend_size;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

use crate::codec::{Codec, Lz4, Raw};
use crate::drivers::shared::fuzzing::{Parser, join, must};
use crate::message::Message;

pub(super) const BODY: Parser = Parser { check, samples, extremes };

const MAX_BYTES: usize = 1 << 20;

/// Any bytes are read back after compression. As a block or a frame, they never give more than `max_bytes`.
fn check(input: &[u8]) -> Option<()> {
    let (codec, input) = (Lz4::new(Raw).always(), Bytes::copy_from_slice(input));
    let compressed = must("compress", codec.encode(&input));
    assert_eq!(must("decompress", codec.decode(&compressed)), input);
    let plain = codec.max_bytes(MAX_BYTES).decode(&Message::new(input).with_content_encoding("lz4")).ok()?;
    assert!(plain.len() <= MAX_BYTES);
    Some(())
}

fn frame(format: FrameInfo, plain: &[u8]) -> Vec<u8> {
    let mut encoder = FrameEncoder::with_frame_info(format, Vec::new());
    must("write a frame", encoder.write_all(plain));
    must("end a frame", encoder.finish())
}

fn samples() -> Vec<Vec<u8>> {
    let plain = "a lamp, a desk, ".repeat(40).into_bytes();
    let checked = FrameInfo::new().content_size(Some(640)).block_checksums(true).content_checksum(true);
    let linked = FrameInfo::new().block_mode(BlockMode::Linked);
    vec![compress_prepend_size(&plain), frame(checked, &plain), frame(linked, &plain)]
}

fn extremes() -> Vec<Vec<u8>> {
    let start =
        |size| frame(FrameInfo::new().block_mode(BlockMode::Linked).block_size(size), b"a")[..7].to_vec();
    let block = |block: &[u8]| join!((block.len() as u32).to_le_bytes(), block);
    // One byte, and a match that repeats it for almost 64 KiB.
    let repetition = block(&join!(b"\x1fa\x01\x00", [0xff; 250], b"\x00\x50aaaaa"));
    vec![
        join!([0xff; 4], b"\x10a"),
        join!(start(BlockSize::Max4MB), b"\xff\xff\xff\x7f"),
        join!(start(BlockSize::Max4MB), block(b"\x10a").repeat(50_000), [0; 4]),
        join!(start(BlockSize::Max64KB), repetition.repeat(1_000), [0; 4]),
    ]
}
