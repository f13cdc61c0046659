//! The meaning of a kind: the program's rule, the published kind, and typed queues.

use std::io;
use std::sync::Arc;

use futures::TryStreamExt;
use serde_json::json;
use windlass::codec::{ContentType, Decompress, Lz4, Optional};
use windlass::handler::WithState;
use windlass::message::{HeaderValue, Route};
use windlass::{BatchConsumer, BatchContext, ErrorKind, Message, Queue, QueueConsumer, Router};

use super::router::{Calls, Shop, any, number, routed};
use crate::support::{Logs, log_to};

const CREATED: Queue<u32> = Queue::new("orders").with_kind("order.created");
const CANCELLED: Queue<u32> = Queue::new("orders").with_kind("order.cancelled");

#[tokio::test]
async fn the_rule_of_the_program_comes_before_the_published_kind() {
    let body = json!({"entity": "any"});
    let message = Message::from(&body)
        .with_id("any")
        .with_header("ce_type", "any")
        .with_route(Route::new("shop", "any"));
    for router in [
        Router::by_field("entity"),
        Router::by_header("ce_type"),
        Router::by_routing_key(),
        Router::by_cloud_events(),
        Router::by(|message| Some(message.id().to_owned())),
    ] {
        let messages = ["order.created", "number"].map(|kind| message.clone().with_kind(kind));
        assert_eq!(routed(router.ignore_unknown(), messages).await, (vec![body.to_string(); 2], vec![]));
    }
    let message = Message::new("7").with_route(Route::new("shop", "any")).with_kind("number");
    assert_eq!(routed(Router::new(), [message]).await.0, ["number 7, attempt 1"]);
}

#[tokio::test]
async fn each_nested_router_follows_its_own_rule() {
    let shop = Shop::new();
    let by_version = Router::by_header("version").route("2", shop.routes(Router::new())).ignore_unknown();
    let _consumer =
        QueueConsumer::new(shop.queue.source(), Router::new().route("any", by_version)).start().unwrap();
    shop.queue.publish(Message::new("7").with_kind("any").with_header("version", 2));
    assert_eq!(shop.after(0).await, ["7"]);
}

#[tokio::test]
async fn a_reply_that_has_inherited_the_kind_of_its_cause_does_not_reach_the_handler_of_that_kind() {
    let shop = Shop::new();
    let router = Router::by_header("__TypeId__").with_state(Arc::clone(&shop.calls)).route("ChargeCard", any);
    let _consumer = QueueConsumer::new(shop.queue.source(), router).start().unwrap();
    shop.queue.publish(Message::new("1").with_kind("ChargeCard"));
    shop.queue.publish(Message::new("2").with_kind("ChargeCard").with_header("__TypeId__", "CardCharged"));
    assert_eq!(shop.after(660).await, ["1"]);
    assert_eq!(shop.dead(), [r#"CardCharged: unknown_kind: no route for the kind "CardCharged""#]);
}

#[tokio::test]
async fn the_published_kind_does_not_replace_one_that_cannot_be_read() {
    let corrupt = Message::new(&b"\x1f\x8b"[..]).with_content_encoding("gzip").with_kind("bytes");
    let (calls, dead) = routed(Router::by_field("type"), [corrupt]).await;
    assert_eq!((calls.len(), dead.len()), (0, 1));
}

#[tokio::test]
async fn only_a_kind_that_a_producer_has_set_is_ignored() {
    let on_nats = Message::new("7").with_route(Route::new("orders", "windlass.orders"));
    let on_bullmq = Message::new("7").with_header("windlass-job-name", "default");
    let cases = [
        (Router::new(), on_nats.clone()),
        (Router::by_routing_key(), on_nats.clone()),
        (Router::by(|message| Some(message.route()?.key.rsplit_once('.')?.0.to_owned())), on_nats),
        (Router::new(), on_bullmq.clone()),
        (Router::by_header("windlass-job-name"), on_bullmq),
        (Router::new(), Message::new("7").with_kind("")),
        (Router::by_field("type"), json!({"type": ""}).into()),
        (Router::by_field("type"), json!({"type": []}).into()),
        (Router::by_field("type"), json!({"type": [{"name": "any"}]}).into()),
        (Router::by_field("type"), json!({"type": {"name": "any"}}).into()),
        (
            Router::by_field("type"),
            Message::new(&b"\x1f\x8b"[..]).with_content_encoding("gzip").with_kind("order.created"),
        ),
    ];
    for (place, (router, message)) in cases.into_iter().enumerate() {
        let (calls, dead) = routed(router.ignore_unknown(), [message]).await;
        assert_eq!((calls.len(), dead.len()), (0, 1), "case {place}");
    }
}

#[tokio::test]
async fn a_route_can_still_name_a_text_that_is_no_kind() {
    for (router, kind, message) in [
        (Router::new(), "default", Message::new("7").with_header("windlass-job-name", "default")),
        (
            Router::new(),
            "windlass.orders",
            Message::new("7").with_route(Route::new("orders", "windlass.orders")),
        ),
        (Router::by_field("type"), r#"{"a":1}"#, json!({"type": {"a": 1}}).into()),
        (Router::by_field("type"), r#"["a"]"#, json!({"type": ["a"]}).into()),
    ] {
        let calls = Calls::default();
        routed(router.with_state(Arc::clone(&calls)).route(kind, any).with_state(()), [message]).await;
        assert_eq!(calls.lock().unwrap().len(), 1, "{kind}");
    }
}

#[tokio::test]
async fn the_first_element_of_a_list_that_has_a_route_is_the_kind() {
    let kinds = ["refund", "any", "number"];
    let body = json!({"type": kinds});
    let message = Message::from(&body).with_header("type", Vec::from(kinds.map(HeaderValue::from)));
    let message = message.with_header("from_sns", body["type"].to_string());
    for router in [
        Router::by_field("type"),
        Router::by_field("type.1"),
        Router::by_header("from_sns"),
        Router::by_header("type"),
    ] {
        assert_eq!(routed(router.ignore_unknown(), [message.clone()]).await.0, [body.to_string()]);
    }
}

#[tokio::test]
async fn a_typed_queue_names_a_route_if_it_has_a_kind() {
    let shop = Shop::new();
    let router = shop.routes(Router::new()).route_for(&CREATED, number);
    let _consumer = QueueConsumer::new(shop.queue.source(), router).start().unwrap();
    shop.memory.broker().send(&CREATED, &7).await.unwrap();
    assert_eq!(shop.after(0).await, ["number 7, attempt 1"]);

    let without_kind = || shop.routes(Router::new()).route_for(&Queue::new("orders"), number);
    for router in [without_kind(), shop.routes(Router::new()).route("nested", without_kind())] {
        let error = QueueConsumer::new(shop.queue.source(), router).start().unwrap_err();
        assert!(
            error.kind() == ErrorKind::Invalid && error.to_string().contains("add `with_kind`"),
            "{error}"
        );
    }
}

/// Returns a shop with the created order 1, the cancelled order 2, and the order 3 without a kind.
async fn mixed_kinds() -> Shop {
    let shop = Shop::new();
    shop.memory.broker().send(&CREATED, &1).await.unwrap();
    shop.memory.broker().send(&CANCELLED, &2).await.unwrap();
    shop.queue.publish("3");
    shop
}

#[tokio::test]
async fn a_consumer_of_a_typed_queue_treats_another_kind_as_unknown() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let shop = mixed_kinds().await;
    let cancel = WithState::new(Arc::clone(&shop.calls), number);
    let _consumer =
        QueueConsumer::open(&shop.memory.broker(), &CANCELLED, cancel).await.unwrap().start().unwrap();
    assert_eq!(shop.after(599).await, ["number 2, attempt 1", "number 3, attempt 1"]);
    assert_eq!((shop.dead().len(), logs.count("use a `Router`")), (0, 1));
    shop.after(61).await;
    assert_eq!(shop.dead(), [r#"-: unknown_kind: no route for the kind "order.created""#]);
}

#[tokio::test]
async fn a_batch_of_a_typed_queue_has_no_other_kind() {
    async fn cancel(calls: Calls, orders: Vec<u32>, _: BatchContext) -> io::Result<()> {
        calls.lock().unwrap().push(format!("{orders:?}"));
        Ok(())
    }
    let shop = mixed_kinds().await;
    let cancel = WithState::new(Arc::clone(&shop.calls), cancel);
    let _consumer = BatchConsumer::with_codec(shop.queue.source(), CANCELLED, cancel).start().unwrap();
    assert_eq!(shop.after(1).await, ["[2, 3]"]);
    assert_eq!(shop.queue.stats().delayed, Some(1));
}

#[tokio::test]
async fn a_stream_of_a_typed_queue_has_no_other_kind_also_behind_other_codecs() {
    let shop = mixed_kinds().await;
    let codec = Optional::new(Decompress::new(Lz4::new(CANCELLED)));
    let mut orders = shop.queue.source().payloads_with_codec(codec);
    for expected in [2, 3] {
        let (order, delivery) = orders.try_next().await.unwrap().unwrap();
        assert_eq!(order, Some(expected));
        delivery.ack().await.unwrap();
    }
    shop.after(1).await;
    assert_eq!(shop.queue.stats().delayed, Some(1));
}

#[tokio::test]
async fn a_required_content_type_does_not_hide_the_kind_of_a_typed_queue() {
    let shop = mixed_kinds().await;
    let mut orders = shop.queue.source().payloads_with_codec(ContentType::new("application/json", CANCELLED));
    assert_eq!(orders.try_next().await.unwrap().unwrap().0, 2);
}
