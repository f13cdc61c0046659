//! Records that differ only in their names.

use serde_json::{Value, json};
use windlass::codec::{Codec, ConfluentProtobuf};

use super::{payloads, publisher, read, record_of};
use crate::server::Server;
use crate::{assert_invalid, decode, framed, record, tombstone};

payloads! { struct OrderCreated { id: i64 } }

fn event(name: &str) -> Value {
    record_of(name, &[("id", json!("long"))])
}

#[tokio::test]
async fn a_required_name_refuses_other_records_in_both_directions() {
    let server = Server::start().await;
    let order = OrderCreated { id: 1 };
    for name in ["shop.OrderCancelled", "other.OrderCreated"] {
        let any = publisher(&server, event(name)).await;
        let message = any.encode(&order).unwrap();
        let strict = any.require_name("shop.OrderCreated");
        let text = format!("is a `{name}`, expected a `shop.OrderCreated`");
        assert_invalid(decode::<OrderCreated>(&strict, &message).await, &text);
        assert_invalid(Codec::<OrderCreated>::decode(&strict, &message), &text);
        assert_invalid(strict.encode(&order), &text);
        assert_eq!(decode::<Option<OrderCreated>>(&strict, &tombstone()).await.unwrap(), None);
        assert_eq!(decode::<OrderCreated>(&any.require_name(name), &message).await.unwrap(), order);
    }
}

#[tokio::test]
async fn a_codec_tells_the_name_of_a_record() {
    let server = Server::start().await;
    let single = server.add("single", &event("shop.A"));
    let union = server.add("union", &json!([event("shop.A"), event("shop.B"), "long"]));
    let codec = server.avro();
    for (message, name) in [
        (framed(single, &[2]), Some("shop.A")),
        (framed(union, &[2, 2]), Some("shop.B")),
        (framed(union, &[4, 2]), None),
        (tombstone(), None),
    ] {
        assert_eq!(codec.record_name(&message).await.unwrap().as_deref(), name);
    }
    assert_invalid(codec.record_name(&framed(union, &[6])).await, "no branch");
    let protobuf = ConfluentProtobuf::new(&server.registry(), "Other").unwrap();
    assert_eq!(protobuf.record_name(&record("shop.Order")).await.unwrap().unwrap(), "shop.Order");
}

#[tokio::test]
async fn the_name_of_a_record_chooses_the_variant() {
    payloads! {
        enum Event { OrderCreated(OrderCreated), #[serde(rename = "shop.OrderCancelled")] Cancelled { id: i64 } }
    }
    assert_eq!(read::<Event>(&event("shop.OrderCancelled"), &[2]).await.unwrap(), Event::Cancelled { id: 1 });
    assert_invalid(read::<Event>(&event("other.OrderCancelled"), &[2]).await, "unknown variant");
}
