//! The compressed bodies of [both formats](crate::support::stored).

use bytes::Bytes;
use proptest::prelude::*;
use windlass::Message;
use windlass::codec::{Codec, Lz4, Raw};

/// [`plain`] as a block of both formats.
const BLOCK: &[u8] = b"d\0\0\0_lamp \x05\0F` lamp ";

/// [`plain`] as a frame of format 1.
const FRAME: &[u8] = b"\x04\"M\x18h@d\0\0\0\0\0\0\0#\x10\0\0\0_lamp \x05\0F` lamp \0\0\0\0";

/// An empty body as a frame of format 1.
const EMPTY_FRAME: &[u8] = b"\x04\"M\x18h@\0\0\0\0\0\0\0\0\x05\0\0\0\0";

const LZ4: Lz4<Raw> = Lz4::new(Raw);

fn plain() -> Bytes {
    b"lamp ".repeat(20).into()
}

/// Returns 65,538 bytes as a frame of the npm package `lz4-napi`. It has no length and no checksums of the content.
fn node_frame() -> Vec<u8> {
    [b"\x04\"M\x18`P\xfb\x14\x01\0\0\x9fwindlass \t\0", &[0xff; 256][..], b"\xe0`dlass \0\0\0\0"].concat()
}

/// Returns the same bytes as a frame of the Python package `lz4`. It has two linked blocks, and checksums.
fn python_frame() -> Vec<u8> {
    let end = b"\xdfPndlas\x0f\x85\xa1\xac\x02\0\0\x80s \\L\x87\x83\0\0\0\0\x19qT\xab";
    [b"\x04\"M\x18T@\xae\x13\x01\0\0\x9fwindlass \t\0", &[0xff; 256][..], end].concat()
}

fn decode(codec: Lz4<Raw>, label: &'static str, body: &[u8]) -> Result<Bytes, String> {
    codec.decode(&Message::new(body.to_vec()).with_content_encoding(label)).map_err(|error| error.to_string())
}

#[test]
fn bodies_are_written_as_blocks_that_both_formats_read() {
    let message = LZ4.always().encode(&plain()).unwrap();
    assert_eq!((&message.body()[..], message.content_encoding()), (BLOCK, Some("lz4")));
}

#[test]
fn blocks_are_read_up_to_the_size_limit() {
    for label in ["lz4", "lz4-block", " LZ4-Block "] {
        assert_eq!(decode(LZ4.max_bytes(100), label, BLOCK), Ok(plain()));
        assert!(decode(LZ4.max_bytes(99), label, BLOCK).unwrap_err().contains("max_bytes"));
    }
}

#[test]
fn frames_are_read_up_to_the_size_limit() {
    let long = Bytes::from(b"windlass ".repeat(7_282));
    for (codec, label) in [(LZ4, "lz4-frame"), (LZ4, " LZ4-Frame "), (LZ4, "lz4"), (LZ4.always(), "")] {
        assert_eq!(decode(codec, label, EMPTY_FRAME), Ok(Bytes::new()));
        for (frame, body) in [(FRAME.to_vec(), &plain()), (node_frame(), &long), (python_frame(), &long)] {
            for max in [body.len(), usize::MAX] {
                assert!(decode(codec.max_bytes(max), label, &frame).unwrap() == body);
            }
            let error = decode(codec.max_bytes(body.len() - 1), label, &frame).unwrap_err();
            assert!(error.contains("max_bytes"), "{error}");
        }
    }
}

/// The frame is cut off, so reading all of it would give another error.
#[test]
fn reading_stops_at_the_size_limit() {
    let frame = node_frame();
    let (header, block) = frame[..frame.len() - 4].split_at(7);
    let error = decode(LZ4.max_bytes(100_000), "lz4", &[header, &block.repeat(1_000)].concat()).unwrap_err();
    assert!(error.contains("max_bytes"), "{error}");
}

#[test]
fn a_damaged_frame_or_a_wrong_label_is_refused() {
    for frame in [FRAME.to_vec(), node_frame(), python_frame()] {
        for end in 0..frame.len() {
            assert!(decode(LZ4, "lz4-frame", &frame[..end]).is_err(), "cut after {end} bytes");
        }
        assert!(decode(LZ4, "lz4-frame", &frame.repeat(2)).is_err());
    }
    let mut changed = python_frame();
    changed[12] = b'W';
    assert!(decode(LZ4, "lz4-frame", &changed).is_err());
    assert!(decode(LZ4, "lz4-frame", BLOCK).is_err());
    assert!(decode(LZ4, "lz4-block", FRAME).is_err());
}

proptest! {
    #![proptest_config(crate::support::seeded())]

    #[test]
    fn a_changed_frame_never_panics_or_exceeds_the_limit(at in 0..node_frame().len(), byte: u8) {
        let mut frame = node_frame();
        frame[at] = byte;
        prop_assert!(decode(LZ4.max_bytes(65_538), "lz4", &frame).unwrap_or_default().len() <= 65_538);
    }
}

#[test]
fn a_tombstone_is_never_compressed() {
    let codec = Lz4::new(windlass::codec::Optional::new(windlass::codec::Text)).always();
    let tombstone = codec.encode(&None::<String>).unwrap();
    assert_eq!((tombstone.body().len(), tombstone.content_encoding()), (0, None));
    assert_eq!(codec.decode(&tombstone).unwrap(), None::<String>);
}
