//! Codecs and filters that meet compressed bodies.

use bytes::Bytes;
use proptest::prelude::*;
use windlass::Message;
use windlass::codec::{Codec, Decompress, Json, Lz4, Raw};
use windlass::dead_letters::DeadLetters;
use windlass::error::BoxError;
use windlass::memory::MemoryBroker;

use crate::compressed::{all_forms, gzip, lz4_block, lz4_frame, zlib, zstd, zstd_stream};

const LAMP: &[u8] = br#""lamp""#;

fn labelled(label: &str, body: impl Into<Bytes>) -> Message {
    Message::new(body).with_content_encoding(label)
}

fn with_header(name: &str, label: &str, body: impl Into<Bytes>) -> Message {
    Message::new(body).with_header(name, label)
}

fn decode(message: &Message) -> Result<String, String> {
    Json.decode(message).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_refused(message: &Message, reason: &str) {
    let error = decode(message).unwrap_err();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn json_reads_each_form_at_any_size_and_raw_keeps_the_bytes() {
    for times in [1, 3_300, 60_000] {
        let text = "lamp ".repeat(times);
        for (name, label, body) in all_forms(format!("\u{feff}{text:?}").as_bytes()) {
            let message = labelled(label, body.clone());
            assert!(decode(&message).unwrap() == text, "{name}");
            assert_eq!(Raw.decode(&message).unwrap(), body, "{name}");
        }
    }
}

#[test]
fn labels_are_read_as_producers_write_them() {
    for label in [
        "x-gzip",
        "GZIP",
        " gzip\t",
        "gzip, identity",
        "identity,gzip",
        "gzip:UTF-8",
        "gzip, UTF-8",
        "deflate",
    ] {
        assert_eq!(decode(&labelled(label, gzip(LAMP))).unwrap(), "lamp", "{label}");
    }
    for (label, body) in [
        ("gzip", zlib(LAMP)),
        ("zlib", zlib(LAMP)),
        ("Zstandard", zstd(LAMP)),
        ("zstd", [b"\x50\x2a\x4d\x18\x01\0\0\0a".to_vec(), zstd(LAMP)].concat()), // after a skippable frame
        ("lz4-block", lz4_block(LAMP)),
        ("LZ4-Frame", lz4_frame(LAMP)),
    ] {
        assert_eq!(decode(&labelled(label, body)).unwrap(), "lamp", "{label}");
    }
    for label in ["", "identity", "application/json", "ISO-8859-1", "binary", "br", "not-gzip"] {
        assert_eq!(decode(&labelled(label, LAMP)).unwrap(), "lamp", "{label}");
    }
}

#[test]
fn a_header_names_the_compression_unless_the_body_is_plain() {
    for (name, label, body) in all_forms(LAMP) {
        for header in ["Content-Encoding", "content-encoding", "content_encoding", "ContentEncoding"] {
            assert_eq!(decode(&with_header(header, label, body.clone())).unwrap(), "lamp", "{name}");
        }
    }
    for label in ["gzip", "zstd"] {
        assert_eq!(decode(&with_header("Content-Encoding", label, LAMP)).unwrap(), "lamp", "{label}");
    }
    // No signature shows that these bodies are plain.
    for label in ["deflate", "lz4"] {
        assert_refused(&with_header("Content-Encoding", label, LAMP), label);
    }
    let message = with_header("Content-Encoding", "gzip", gzip(LAMP));
    assert_eq!(decode(&message.clone().with_content_encoding("utf-8")).unwrap(), "lamp");
    assert_refused(&message.clone().with_body(message.body().slice(..12)), "invalid gzip");
}

#[test]
fn the_labels_of_kombu_and_with_a_prefix_are_read() {
    for (label, body) in [("application/x-gzip", zlib(LAMP)), ("application/zstd", zstd(LAMP))] {
        assert_eq!(
            decode(&with_header("compression", label, body).with_content_encoding("utf-8")).unwrap(),
            "lamp"
        );
    }
    assert_eq!(decode(&labelled("x-lz4", lz4_frame(LAMP))).unwrap(), "lamp");
}

#[test]
fn a_body_that_does_not_match_its_label_is_refused() {
    for label in ["gzip", "deflate", "zstd", "lz4"] {
        assert_refused(&labelled(label, LAMP), label);
    }
    assert_refused(&labelled("gzip, zstd", zstd(&gzip(LAMP))), "only once");
    assert_refused(&labelled("zstd", zstd(&gzip(LAMP))), "not valid UTF-8");
}

#[test]
fn a_body_that_is_cut_off_or_has_more_bytes_is_refused() {
    let plain = b"lamp ".repeat(20);
    for (name, label, body) in all_forms(&plain).into_iter().filter(|(name, ..)| !name.starts_with("two")) {
        let changed = (1..body.len()).map(|end| body[..end].to_vec()).chain([[&body[..], b"more"].concat()]);
        for changed in changed {
            let bytes = changed.len();
            assert!(Decompress::new(Raw).decode(&labelled(label, changed)).is_err(), "{name}, {bytes} bytes");
        }
    }
}

#[test]
fn a_body_without_a_usable_label_gets_a_hint() {
    for body in [gzip(LAMP), zlib(LAMP), zstd(LAMP), lz4_frame(LAMP)] {
        assert_refused(&Message::new(body.clone()), "set the content encoding");
        assert_refused(&labelled("utf-8", body), "set the content encoding");
    }
    assert_refused(&labelled("br", &b"\x8b\x02\x80\"lamp\"\x03"[..]), "its content encoding is `br`");
    assert_refused(&labelled("gzip", gzip(b"7")), "invalid type: integer, expected");
    assert_refused(&Message::new(&b"\0\0\0\0\x07\"lamp\""[..]), "if the producer uses a Schema Registry");
}

#[test]
fn a_label_does_not_change_a_tombstone_or_an_empty_body() {
    for label in ["gzip", "deflate", "zstd", "lz4"] {
        let tombstone = labelled(label, "").with_header("windlass-tombstone", true);
        assert_eq!(Codec::<Option<u32>>::decode(&Json, &tombstone).unwrap(), None);
        assert_refused(&labelled(label, ""), "the body is empty");
        assert_eq!(Decompress::new(Raw).decode(&labelled(label, "")).unwrap(), "");
    }
    assert_refused(&labelled("gzip", gzip(b"")), "the body is empty");
}

#[test]
fn the_limit_is_exact_for_a_label_and_for_a_header() {
    let json = format!("{:?}", "lamp ".repeat(60_000));
    for (name, label, body) in all_forms(json.as_bytes()) {
        for message in [labelled(label, body.clone()), with_header("Content-Encoding", label, body)] {
            let decode = |max| Codec::<String>::decode(&Decompress::new(Json).max_bytes(max), &message);
            for max in [json.len(), usize::MAX] {
                assert_eq!(decode(max).unwrap().len(), json.len() - 2, "{name}");
            }
            for max in [0, json.len() - 1] {
                let error = decode(max).unwrap_err().to_string();
                assert!(error.contains("max_bytes"), "{name}: {error}");
            }
        }
    }
}

/// The decoders have tables, and that of lz4 also has buffers for its blocks.
const DECODER: u64 = 256 << 10;

#[test]
fn a_bomb_is_refused_within_the_memory_of_the_limit() {
    const LIMIT: usize = 1 << 20;
    for (name, label, body) in all_forms(&vec![0; 3 * LIMIT]) {
        let (codec, message) = (Decompress::new(Raw).max_bytes(LIMIT), labelled(label, body));
        let memory = allocation_counter::measure(|| {
            let error = codec.decode(&message).unwrap_err().to_string();
            assert!(error.contains("max_bytes"), "{name}: {error}");
        });
        let blocks = if name == "lz4 frame" { 8 << 20 } else { 0 };
        assert!(memory.bytes_max <= LIMIT as u64 + DECODER + blocks, "{name}: {memory:?}");
    }
}

fn bomb() -> Message {
    labelled("zstd", zstd_stream(&vec![0xff; 1 << 20]).repeat(1_000))
}

#[test]
fn json_stops_at_64_mib_and_decompress_raises_that() {
    let message = bomb();
    let memory = allocation_counter::measure(|| assert_refused(&message, "67108864 bytes"));
    assert!(memory.bytes_max <= (64 << 20) + DECODER, "{memory:?}");

    let large = labelled("zstd", [zstd(&vec![b' '; 1 << 20]).repeat(65), zstd(b"7")].concat());
    assert_eq!(Codec::<u32>::decode(&Decompress::new(Json).max_bytes(66 << 20), &large).unwrap(), 7);
}

#[test]
fn a_search_holds_one_decompressed_body_at_a_time() {
    let memory = MemoryBroker::new();
    let (_orders, queue) = (memory.queue("orders"), memory.queue("orders.dlq"));
    (0..10).for_each(|_| queue.publish(bomb()));
    all_forms(b"\xff a lamp").into_iter().for_each(|(_, label, body)| queue.publish(labelled(label, body)));
    queue.publish(labelled("gzip", "a lamp that is not gzip"));
    queue.publish(labelled("gzip", gzip(b"a desk")));

    let letters = DeadLetters::new(&memory.broker(), "orders").body_contains("lamp");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let used =
        allocation_counter::measure(|| assert_eq!(runtime.block_on(letters.list()).unwrap().len(), 10));
    assert!(used.bytes_max <= 65 << 20, "{used:?}");
}

/// Decodes only if it may wait.
struct Waiting;

impl Codec<Bytes> for Waiting {
    fn encode(&self, payload: &Bytes) -> Result<Message, BoxError> {
        Raw.encode(payload)
    }

    fn decode(&self, _: &Message) -> Result<Bytes, BoxError> {
        Err("cannot wait".into())
    }

    async fn decode_async(&self, message: &Message) -> Result<Bytes, BoxError> {
        tokio::task::yield_now().await;
        Raw.decode(message)
    }
}

#[tokio::test]
async fn the_inner_codec_may_wait() {
    for message in [labelled("lz4", lz4_block(LAMP)), Message::new(LAMP)] {
        assert_eq!(Lz4::new(Waiting).decode_async(&message).await.unwrap(), LAMP);
        assert_eq!(Decompress::new(Waiting).decode_async(&message).await.unwrap(), LAMP);
    }
}

proptest! {
    #![proptest_config(crate::support::seeded())]

    #[test]
    fn a_damaged_body_never_panics_or_exceeds_the_limit(form in 0..9_usize, at: prop::sample::Index, byte: u8) {
        let (_, label, mut body) = all_forms(&b"a lamp, a desk, ".repeat(40)).swap_remove(form);
        let at = at.index(body.len());
        body[at] = byte;
        let plain = Decompress::new(Raw).max_bytes(640).decode(&labelled(label, body));
        prop_assert!(plain.unwrap_or_default().len() <= 640);
    }
}
