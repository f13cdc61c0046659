//! Messages from and to Python's pika.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tokio::sync::watch;
use windlass::dead_letters::DeadLetters;
use windlass::rabbitmq::{Config, Properties, RabbitMq};
use windlass::source::DeadLetter;
use windlass::{Context, HandlerError, Message, QueueConsumer, Router};

use crate::support::rabbit::pika;
use crate::support::until;
use crate::{broker_with, until_ready};

#[tokio::test]
async fn compressed_bodies_and_odd_labels_reach_the_handler() {
    let (node, broker) = broker_with("pika-in").await;
    let code = r#"
        order = json.dumps({"item": "lämp"}).encode()
        for id, body, label in [
            ("gzip", gzip.compress(order), "gzip"),
            ("members", gzip.compress(order[:5]) + gzip.compress(order[5:]), " X-GZIP "),
            ("spring", gzip.compress(order), "gzip:UTF-8"),
            ("zlib", zlib.compress(order), "deflate"),
            ("raw", zlib.compress(order, wbits=-15), "deflate"),
            ("zstd", zstd.compress(order), "zstd"),
            ("media type", order, "application/json"),
            ("charset", order, "ISO-8859-1"),
            ("wrong", order, "gzip"),
            ("unlabelled", gzip.compress(order), None),
            ("bomb", gzip.compress(bytes(65 << 20)), "gzip"),
        ]:
            publish("pika-in", body, message_id=id, content_encoding=label)
        publish("pika-in", gzip.compress(order), message_id="header", headers={"Content-Encoding": "gzip"})
        publish("pika-in", gzip.compress(order), message_id="typed", content_encoding="gzip", type="order.created")
    "#;
    pika(&node.uri(), code).await;

    let handled = watch::Sender::new(BTreeMap::new());
    let seen = handled.clone();
    let handler = move |order: Value, context: Context| {
        let message = context.message();
        let kind = message.metadata::<Properties>().and_then(|properties| properties.kind.clone());
        seen.send_modify(|seen| drop(seen.insert(message.id().to_owned(), (order, kind))));
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let consumer = QueueConsumer::new(broker.source("pika-in").await.unwrap(), handler).start().unwrap();
    until("all are settled", async || consumer.stats().acked + consumer.stats().dead_lettered == 13).await;
    consumer.stop().await;

    let handled = handled.borrow().clone();
    assert_eq!(handled.len(), 10, "{handled:?}");
    for (id, found) in handled {
        assert_eq!(
            found,
            (json!({ "item": "lämp" }), (id == "typed").then(|| "order.created".into())),
            "{id}"
        );
    }
    until_ready(&broker, "pika-in.dlq", 3).await;
    let letters = DeadLetters::new(&broker, "pika-in").list().await.unwrap();
    for (id, reason) in
        [("wrong", "not gzip"), ("unlabelled", "set the content encoding"), ("bomb", "max_bytes")]
    {
        let letter = letters.iter().find(|letter| letter.id() == id).unwrap();
        let cause = DeadLetter::of(letter).unwrap().cause;
        assert!(cause.code() == "validation:input" && cause.detail().unwrap().contains(reason), "{cause}");
        assert_eq!(letter.body().starts_with(b"\x1f\x8b"), id != "wrong", "a dead letter keeps its bytes");
    }
}

#[tokio::test]
async fn python_reads_what_the_setting_has_compressed() {
    let (node, _) = broker_with("pika-out").await;
    let body = "lamp ".repeat(1_000);
    for name in ["gzip", "deflate", "zstd"] {
        let config = Config::from_uri(&format!("{}?payload_compression={name}", node.uri())).unwrap();
        RabbitMq::new(config).connect().await.unwrap().publish("pika-out", body.clone()).await.unwrap();
    }
    let code = r#"
        for module in [gzip, zlib, zstd]:
            _, properties, body = channel.basic_get("pika-out", auto_ack=True)
            print(properties.content_encoding, module.decompress(body).decode())
    "#;
    assert_eq!(pika(&node.uri(), code).await, format!("gzip {body}\ndeflate {body}\nzstd {body}\n"));
}

#[tokio::test]
async fn a_router_takes_the_type_or_else_the_routing_key_and_python_sees_a_kind_as_the_type() {
    let (node, broker) = broker_with("pika-kinds").await;
    broker.bind("pika-kinds", "pika-events", "#").await.unwrap();
    broker.publish("pika-kinds", Message::new("1").with_kind("order.shipped")).await.unwrap();
    let code = r#"
        print(channel.basic_get("pika-kinds", auto_ack=True)[1].type)
        publish("any.key", gzip.compress(b'"lamp"'), "pika-events", type="order.created", content_encoding="gzip")
        publish("order.paid", b"250", "pika-events", content_encoding="ISO-8859-1")
    "#;
    assert_eq!(pika(&node.uri(), code).await, "order.shipped\n");

    let created = async |item: String, _: Context| if item == "lamp" { Ok(()) } else { Err("wrong item") };
    let paid = async |_: u64, context: Context| if context.attempt() > 1 { Ok(()) } else { Err("again") };
    let router = Router::new().route("order.created", created).route("order.paid", paid);
    let consumer = QueueConsumer::new(broker.source("pika-kinds").await.unwrap(), router).start().unwrap();
    until("both are acked", async || consumer.stats().acked == 2).await;
    assert_eq!(consumer.stop().await.stats.retried, 1);
}
