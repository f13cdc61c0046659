use bytes::Bytes;
use windlass::codec::{Codec, ContentType, Raw};
use windlass::error::ErrorKind;
use windlass::memory::MemoryBroker;
use windlass::{Message, Queue};

mod json {
    use serde::{Deserialize, Serialize};
    use windlass::source::DeadLetter;
    use windlass::{Context, HandlerError, Message, Queue, QueueConsumer};

    use super::{Codec, MemoryBroker};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        item: String,
        lines: Vec<Line>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Line {
        count: u32,
    }

    const ORDERS: Queue<Order> = Queue::new("orders");

    #[test]
    fn a_json_error_names_the_field() {
        for (body, field) in [
            (r#"{"item": "lamp", "lines": [{"count": 1}, {"count": -2}]}"#, "`lines[1].count`"),
            (r#"{"item": "lamp", "lines": [{}]}"#, "`lines[0]`"),
        ] {
            let error = ORDERS.decode(&body.into()).unwrap_err().to_string();
            assert!(error.contains(field), "{body}: {error}");
        }
    }

    #[test]
    fn json_refuses_a_plain_body_only_if_its_label_names_a_compression() {
        let order = Order { item: "lamp".into(), lines: vec![Line { count: 1 }] };
        let message = ORDERS.encode(&order).unwrap();
        assert_eq!(message.content_type(), Some("application/json"));
        for label in ["", "identity", "UTF-8", " utf8 "] {
            assert_eq!(ORDERS.decode(&message.clone().with_content_encoding(label)).unwrap(), order);
        }
        let error = ORDERS.decode(&message.with_content_encoding("gzip")).unwrap_err();
        assert!(error.to_string().contains("gzip"), "{error}");
    }

    #[tokio::test]
    async fn a_consumer_dead_letters_an_invalid_payload_with_the_reason() {
        async fn ship(order: Order, _: Context) -> Result<(), HandlerError> {
            assert_eq!(order.item, "lamp", "called with an invalid payload");
            Ok(())
        }
        let orders = MemoryBroker::new().queue("orders");
        orders.publish(Message::new(r#"{"item": 7}"#).with_id("order-7"));
        orders.publish(r#"{"item": "lamp", "lines": []}"#);
        let consumer = QueueConsumer::with_codec(orders.source(), ORDERS, ship).start().unwrap();
        orders.until(|orders| orders.acked() == 1).await.unwrap();
        consumer.stop().await;

        let letters = orders.dead_letters();
        let letter = DeadLetter::of(&letters[0]).unwrap();
        assert_eq!(
            (letters.len(), letters[0].id(), letters[0].body()),
            (1, "order-7", &r#"{"item": 7}"#.into())
        );
        assert_eq!((letter.cause.code(), letter.attempts, &*letter.queue), ("validation:input", 1, "orders"));
        let detail = letter.cause.detail().unwrap();
        assert!(
            detail.starts_with("invalid JSON at `item`: invalid type: integer, expected a string"),
            "{detail}"
        );
    }
}

mod lz4 {
    use proptest::prelude::*;
    use windlass::codec::Lz4;

    use super::{Bytes, Codec, ContentType, Message, Raw};

    fn refusal(codec: &impl Codec<Bytes>, body: impl Into<Message>) -> String {
        codec.decode(&body.into().with_content_encoding("lz4")).unwrap_err().to_string()
    }

    #[test]
    fn every_body_survives_a_round_trip() {
        let mut state = 1_u64;
        let random = (0..10_000).map(|_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        });
        let bodies = [Vec::new(), random.collect(), vec![7; 4 << 20], b"lamp ".repeat(1_000)];
        let (lazy, eager) = (Lz4::new(Raw), Lz4::new(Raw).compress_above(0));
        for (codec, compressed) in [
            (lazy, [false, false, true, true]),
            (eager, [false, false, true, true]),
            (lazy.always(), [true; 4]),
        ] {
            for (body, compressed) in bodies.iter().zip(compressed) {
                let body = Bytes::from(body.clone());
                let message = codec.encode(&body).unwrap();
                assert_eq!(message.content_encoding(), compressed.then_some("lz4"), "{} bytes", body.len());
                assert!(codec.decode(&message).unwrap() == body, "{} bytes", body.len());
            }
        }
    }

    /// 65,538 bytes that `compress` of the npm package `lz4-napi` has compressed.
    #[test]
    fn a_body_that_node_js_has_compressed_is_read() {
        let body = [b"\x02\x00\x01\x00\x9fwindlass \x09\x00", &[0xff; 256][..], b"\xe0`dlass "].concat();
        let message = Message::new(body).with_content_encoding("lz4");
        assert_eq!(Lz4::new(Raw).decode(&message).unwrap(), &b"windlass ".repeat(7_282)[..]);
    }

    #[test]
    fn the_content_encoding_is_read_in_any_case() {
        let codec = Lz4::new(Raw);
        let message = codec.encode(&Bytes::from(vec![7; 2_000])).unwrap();
        for label in ["LZ4", " Lz4 "] {
            assert_eq!(codec.decode(&message.clone().with_content_encoding(label)).unwrap().len(), 2_000);
        }
        let error = codec.decode(&message.clone().with_content_encoding("gzip")).unwrap_err();
        assert!(error.to_string().contains("gzip"), "{error}");
        let unlabelled = Message::new(message.body().clone());
        assert_eq!(codec.always().decode(&unlabelled).unwrap().len(), 2_000);
        assert_eq!(codec.decode(&unlabelled).unwrap(), message.body(), "passed on as it is");
        let twice = Lz4::new(codec).compress_above(0).encode(&Bytes::from(vec![7; 2_000]));
        assert!(twice.is_err(), "compressed twice");
    }

    #[test]
    fn a_cut_off_body_or_a_wrong_length_is_refused() {
        let codec = Lz4::new(Raw);
        let body = codec.always().encode(&b"lamp ".repeat(20).into()).unwrap().body().clone();
        for end in 0..body.len() {
            refusal(&codec, body.slice(..end));
        }
        for length in [0_u32, 1, 99, 101, 1_000] {
            refusal(&codec, [&length.to_le_bytes(), &body[4..]].concat());
        }
        refusal(&codec, "");
        refusal(&codec, "a plain text");
    }

    #[test]
    fn a_length_that_the_body_cannot_have_is_refused_before_it_is_allocated() {
        let error = refusal(&Lz4::new(Raw).max_bytes(usize::MAX), vec![0xff; 12]);
        assert!(error.contains("4294967295"), "{error}");
    }

    #[test]
    fn the_size_is_limited_on_both_sides() {
        let body = Bytes::from(vec![7; 2_000]);
        let message = Lz4::new(Raw).encode(&body).unwrap();
        let strict = Lz4::new(Raw).max_bytes(1_999);
        for error in [
            strict.encode(&body).unwrap_err(),
            strict.decode(&message).unwrap_err(),
            strict.decode(&body.into()).unwrap_err(),
        ] {
            assert!(error.to_string().contains("1999"), "{error}");
        }
    }

    #[test]
    fn the_inner_codec_sees_its_own_message() {
        let codec = Lz4::new(ContentType::new("image/png", Raw)).compress_above(0);
        let message = codec.encode(&Bytes::from(vec![7; 100])).unwrap();
        assert_eq!(message.content_type(), Some("image/png"));
        codec.decode(&message).unwrap();
        codec.decode(&message.with_content_type("image/gif")).unwrap_err();
    }

    proptest! {
        #![proptest_config(crate::support::seeded())]

        #[test]
        fn random_bytes_never_make_lz4_panic(body in prop::collection::vec(any::<u8>(), 0..200), length in 0..2_000_u32) {
            let body = [&length.to_le_bytes()[..], &body].concat();
            let _ = Lz4::new(Raw).always().decode(&body.into());
        }
    }
}

#[test]
fn a_content_type_is_set_and_checked_without_its_parameters() {
    let codec = ContentType::new("text/plain; charset=utf-8", Raw);
    let message = codec.encode(&Bytes::from("lamp")).unwrap();
    assert_eq!(message.content_type(), Some("text/plain; charset=utf-8"));
    for same in ["text/plain", "Text/Plain ; charset=ascii"] {
        assert_eq!(codec.decode(&message.clone().with_content_type(same)).unwrap(), "lamp");
    }
    let error = codec.decode(&message.with_content_type("text/html")).unwrap_err();
    assert!(error.to_string().contains("text/html"), "{error}");
    assert!(codec.decode(&"lamp".into()).is_err(), "without a content type");
}

#[test]
fn the_raw_codec_copies_nothing() {
    let body = Bytes::from(vec![7; 100]);
    let message = Raw.encode(&body).unwrap();
    assert_eq!(message.body().as_ptr(), body.as_ptr());
    assert_eq!(Raw.decode(&message).unwrap().as_ptr(), body.as_ptr());
}

const SHARDS: Queue<Bytes, Raw> = Queue::with_codec("shards", Raw).max_body_bytes(4);

#[tokio::test]
async fn a_numbered_queue_keeps_the_size_limit_in_both_directions() {
    let memory = MemoryBroker::new();
    let (queue, shard) = (memory.queue("shards_3"), SHARDS.numbered(3));
    assert_eq!(shard.name(), "shards_3");
    memory.broker().send(&shard, &"lamp".into()).await.unwrap();
    assert_eq!(shard.decode(&queue.messages()[0]).unwrap(), "lamp");

    let error = memory.broker().send(&shard, &"lamps".into()).await.unwrap_err();
    assert_eq!((error.kind(), queue.messages().len()), (ErrorKind::Invalid, 1));
    let error = shard.decode(&"lamps".into()).unwrap_err();
    assert!(error.to_string().contains("max_body_bytes"), "{error}");
}

#[test]
fn json_with_a_byte_order_mark_is_decoded() {
    assert_eq!(Queue::<Vec<u32>>::new("work").decode(&Message::new("\u{feff}[7]")).unwrap(), [7]);
}
