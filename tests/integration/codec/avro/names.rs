//! Records that differ only in their names.

use std::sync::mpsc;

use serde_json::{Value, json};
use windlass::codec::{Codec, ConfluentProtobuf};
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, Message, QueueConsumer, Router};

use super::{payloads, publisher, read, record_of};
use crate::server::{Server, failure};
use crate::support::until;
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
    assert_invalid(codec.record_name(&framed(union, &[6])).await, "invalid union index");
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

#[tokio::test]
async fn a_router_waits_for_the_registry_and_chooses_by_the_name_of_the_record() {
    async fn created(
        calls: mpsc::Sender<(i64, u32)>,
        order: OrderCreated,
        context: Context,
    ) -> Result<(), HandlerError> {
        calls.send((order.id, context.attempt())).map_err(HandlerError::terminal)
    }
    let server = Server::start().await;
    let queue = MemoryBroker::new().queue("orders");
    let created_id = server.add("created", &event("shop.OrderCreated"));
    let cancelled_id = server.add("cancelled", &event("shop.OrderCancelled"));
    queue.publish(framed(created_id, &[2]).with_kind("noise"));
    queue.publish(framed(cancelled_id, &[4]).with_kind("shop.OrderCreated"));
    queue.publish(tombstone());
    queue.publish(Message::new(r#"{"id": 3}"#).with_kind("as JSON"));

    server.state().reply = Some(failure(50001, "down"));
    let avro = server.avro();
    let (sender, calls) = mpsc::channel();
    let router = Router::by_record_name(&avro)
        .with_state(sender)
        .route_with_codec("shop.OrderCreated", avro, created)
        .route("as JSON", created)
        .ignore_unknown();
    let consumer = QueueConsumer::new(queue.source(), router).start().unwrap();
    until("the records wait", async || consumer.stats().requeued >= 2 && queue.acked() == 1).await;

    server.state().reply = None;
    until("the records are done", async || queue.acked() == 3).await;
    assert_eq!(Vec::from_iter(calls.try_iter()), [(3, 1), (1, 1)]);
    assert_eq!(queue.dead_letters().len(), 1);
}
