//! Protobuf, with and without a registry.

use windlass::codec::{Codec, ConfluentProtobuf, Optional, Protobuf};
use windlass::{Message, Queue};

use crate::server::Server;
use crate::{Item, assert_invalid, assert_tombstone, decode, framed, gzipped, lamp, record, tombstone};

fn codec(server: &Server, name: &str) -> ConfluentProtobuf {
    ConfluentProtobuf::new(&server.registry(), name).unwrap()
}

#[tokio::test]
async fn plain_protobuf_is_read_and_written_as_python_does() {
    const ITEMS: Queue<Item, Protobuf> = Queue::with_codec("items", Protobuf);
    let message = ITEMS.message(&lamp()).unwrap();
    assert_eq!(message.body(), record("plain protobuf").body());
    assert_eq!(message.content_type(), Some("application/x-protobuf"));
    assert_eq!(ITEMS.decode(&gzipped(message)).unwrap(), lamp());
    assert_eq!(ITEMS.decode(&Message::new("")).unwrap(), Item::default());
    assert_invalid(ITEMS.decode(&Message::new(&b"\x0a\xff\xff\xff\xff\x07"[..])), "invalid Protobuf");
    assert_invalid(ITEMS.decode(&record("shop.Order")), "use the codec `ConfluentProtobuf`");
}

#[tokio::test]
async fn each_message_of_a_schema_is_read_only_as_itself() {
    let server = Server::start().await;
    let names = ["shop.Order", "shop.Refund", "shop.Refund.Line", "shop.Invoice.Line"];
    for expected in names {
        let codec = codec(&server, expected);
        for name in names {
            for message in [record(name), gzipped(record(name)), record(&format!("{name} with header"))] {
                let result = decode::<Item>(&codec, &message).await;
                if name == expected {
                    assert_eq!(result.unwrap(), lamp());
                } else {
                    assert_invalid(result, &format!("expected `{expected}`"));
                }
            }
        }
    }
    let result = decode::<Item>(&codec(&server, "shop.Order"), &record("shop.Refund")).await;
    assert_invalid(result, "the record contains `shop.Refund` from schema 10, expected `shop.Order`");
}

#[tokio::test]
async fn message_indexes_are_written_as_python_does() {
    let server = Server::start().await;
    for name in ["shop.Order", "shop.Refund", "shop.Refund.Line"] {
        let codec = codec(&server, name).with_latest_schema("proto-value").await.unwrap();
        assert_eq!(codec.encode(&lamp()).unwrap().body(), record(name).body());
    }
}

#[tokio::test]
async fn a_map_does_not_count_as_a_nested_message_when_publishing() {
    let server = Server::start().await;
    let codec = codec(&server, "shop.Invoice.Line");
    let codec = codec.with_schema("own", include_str!("fixtures/shop.proto")).await.unwrap();
    let message = codec.encode(&lamp()).unwrap();
    assert_eq!(message.body()[5..8], [4, 2, 0]);
    assert_eq!(decode::<Item>(&codec, &message).await.unwrap(), lamp());
}

#[tokio::test]
async fn a_wrong_name_is_refused_with_those_of_the_schema() {
    let codec = codec(&Server::start().await, "Order");
    let names = "`shop.Order`, `shop.Invoice`, `shop.Invoice.Line`, `shop.Refund`, `shop.Refund.Reason`, `shop.Refund.Line`";
    assert_invalid(
        codec.with_latest_schema("proto-value").await,
        &format!("no message `Order`; use one of {names} ("),
    );
    assert_invalid(codec.encode(&lamp()), "call `with_schema`");
}

#[tokio::test]
async fn bad_indexes_and_other_formats_are_invalid() {
    let server = Server::start().await;
    let codec = codec(&server, "shop.Order");
    for indexes in [&b""[..], b"\xfe\xff\xff\xff\x0f", b"\x01", b"\x02\x01", b"\x04\x00"] {
        assert_invalid(decode::<Item>(&codec, &framed(10, indexes)).await, "message indexes");
    }
    assert_invalid(
        decode::<Item>(&codec, &framed(10, b"\x02\x7e")).await,
        "unknown message type (indexes [63])",
    );
    assert_invalid(decode::<Item>(&codec, &framed(1, b"\x00")).await, "type AVRO, expected PROTOBUF");
    assert_invalid(
        decode::<Item>(&server.avro(), &record("shop.Order")).await,
        "type PROTOBUF, expected AVRO",
    );
}

#[tokio::test]
async fn a_tombstone_needs_the_wrapper() {
    let codec = codec(&Server::start().await, "shop.Order");
    assert_invalid(decode::<Item>(&Protobuf, &tombstone()).await, "wrap the codec in `Optional`");
    assert_invalid(decode::<Item>(&codec, &tombstone()).await, "wrap the codec in `Optional`");

    let codec = Optional::new(codec);
    assert_eq!(decode::<Option<Item>>(&codec, &tombstone()).await.unwrap(), None);
    assert_eq!(decode::<Option<Item>>(&codec, &record("shop.Order")).await.unwrap(), Some(lamp()));
    assert_tombstone(&codec.encode(&None::<Item>).unwrap());

    let codec = Optional::new(Protobuf);
    for payload in [None, Some(Item::default())] {
        assert_eq!(Codec::<Option<Item>>::decode(&codec, &codec.encode(&payload).unwrap()).unwrap(), payload);
    }
}

#[tokio::test]
async fn indexes_that_clients_use_for_different_messages_are_refused() {
    let schema = "message Outer { map<string, int32> m = 1; message I1 {} message I2 {} }";
    let server = Server::start().await;
    let id = server.state().add("own", serde_json::json!({ "schemaType": "PROTOBUF", "schema": schema }));
    let (first, second) = (codec(&server, "Outer.I1"), codec(&server, "Outer.I2"));
    // Java writes 0 and 1 for the two messages, and Python writes 1 and 2.
    let [zero, one, two] = [0, 2, 4].map(|index| framed(id, &[4, 0, index]));
    decode::<Item>(&first, &zero).await.unwrap();
    decode::<Item>(&second, &two).await.unwrap();
    assert_invalid(decode::<Item>(&second, &zero).await, "contains `Outer.I1`");
    assert_invalid(decode::<Item>(&first, &two).await, "contains `Outer.I2`");
    for codec in [&first, &second] {
        assert_invalid(decode::<Item>(codec, &one).await, "is a `Outer.I1` or a `Outer.I2`");
    }
    first.with_latest_schema("own").await.unwrap();
    assert_invalid(second.with_latest_schema("own").await, "at the top level");
}

#[tokio::test]
async fn a_schema_in_base64_is_named_as_such() {
    let server = Server::start().await;
    let schema = serde_json::json!({ "schemaType": "PROTOBUF", "schema": "CgdhLnByb3RvIgMKAUE=" });
    let message = framed(server.state().add("own", schema), b"\0");
    assert_invalid(decode::<Item>(&codec(&server, "A"), &message).await, "a Base64 descriptor");
}
