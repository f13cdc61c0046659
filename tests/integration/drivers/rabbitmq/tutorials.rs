//! The situations of RabbitMQ's tutorials, with pika on the other side.
//!
//! Each runs with either side declaring first, and again after a lost connection.

use std::sync::Arc;

use windlass::rabbitmq::Properties;
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::{Message, MessageSource};

use crate::recovery::Site;
use crate::support::rabbit::pika;
use crate::support::{receive, until};

/// The names of the objects say who declares first.
const NAMES: [&str; 2] = ["pika-first", "windlass-first"];

/// Declares on both sides, and opens a source. pika declares again each time that it runs.
async fn start(site: &Site, name: &str, theirs: &str, ours: &Topology) -> Arc<dyn MessageSource> {
    if name == NAMES[0] {
        pika(&site.node.uri(), theirs).await;
    }
    site.service.declare(ours).await.unwrap();
    site.service.source(ours.queues()[0].name()).await.unwrap()
}

async fn take(source: &Arc<dyn MessageSource>) -> Message {
    let delivery = receive(source).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message
}

/// Cuts the connections once the acks have arrived, and waits until the service can publish again.
async fn interrupt(site: &Site, source: &Arc<dyn MessageSource>, is_exclusive: bool) {
    source.release().await.unwrap();
    site.disconnect().await;
    if is_exclusive {
        site.until_gone(source.queue_name()).await;
    }
    site.reconnect().await;
    until("the service publishes", async || site.service.broadcast("amq.fanout", "").await.is_ok()).await;
}

/// Tutorials 1, 2 and 7.
#[tokio::test]
async fn a_work_queue_carries_confirmed_messages_in_both_directions() {
    let site = Site::new().await;
    for name in NAMES {
        let theirs = format!("channel.queue_declare({name:?}, durable=True)");
        let source = start(&site, name, &theirs, &Topology::new().queue(QueueSpec::new(name))).await;
        for _ in 0..2 {
            site.service.publish(name, "hello").await.unwrap();
            let code = format!("{theirs}; publish({name:?}, channel.basic_get({name:?}, True)[2].upper())");
            pika(&site.node.uri(), &code).await;
            assert_eq!(take(&source).await.body(), "HELLO");
            interrupt(&site, &source, false).await;
        }
    }
}

/// pika publishes each key as a message, and a temporary queue must get the last one first.
async fn assert_routes(kind: &str, pattern: &str, keys: &[&str]) {
    let site = Site::new().await;
    for name in NAMES {
        let queue = QueueSpec::temporary("listener");
        let ours = Topology::new()
            .exchange(ExchangeSpec::new(name, kind).durable(false))
            .binding(BindingSpec::queue(queue.name(), name, pattern))
            .queue(queue);
        let theirs = format!("channel.exchange_declare({name:?}, {kind:?})");
        let source = start(&site, name, &theirs, &ours).await;
        for _ in 0..2 {
            site.until_bound(name, 1).await;
            let code = format!("{theirs}\nfor key in {keys:?}: channel.basic_publish({name:?}, key, key)");
            pika(&site.node.uri(), &code).await;
            assert_eq!(take(&source).await.body(), keys[keys.len() - 1]);
            interrupt(&site, &source, true).await;
        }
    }
}

#[tokio::test]
async fn a_fanout_exchange_reaches_a_temporary_queue() {
    assert_routes("fanout", "", &["any"]).await;
}

#[tokio::test]
async fn a_direct_exchange_selects_by_key() {
    assert_routes("direct", "urgent", &["routine", "urgent"]).await;
}

#[tokio::test]
async fn a_topic_exchange_selects_by_pattern() {
    assert_routes("topic", "*.urgent", &["disk.routine", "disk.urgent"]).await;
}

/// Tutorial 6, as the client.
#[tokio::test]
async fn a_caller_gets_its_reply_in_a_temporary_queue() {
    let site = Site::new().await;
    for name in NAMES {
        let ours = Topology::new().queue(QueueSpec::temporary("replies")).queue(QueueSpec::new(name));
        let theirs = format!("channel.queue_declare({name:?}, durable=True)");
        let replies = start(&site, name, &theirs, &ours).await;
        for id in ["1", "2"] {
            let properties = Properties::default().with_reply_to(replies.queue_name());
            let request = Message::new("ping").with_correlation_id(id).with_metadata(properties);
            site.service.publish(name, request).await.unwrap();
            let reply = "publish(request.reply_to, 'pong', correlation_id=request.correlation_id)";
            pika(
                &site.node.uri(),
                &format!("{theirs}; request = channel.basic_get({name:?}, True)[1]; {reply}"),
            )
            .await;
            assert_eq!(take(&replies).await.correlation_id(), Some(id));
            interrupt(&site, &replies, true).await;
        }
    }
}

/// Tutorial 6, as the server.
#[tokio::test]
async fn a_worker_replies_to_a_server_named_queue() {
    const CALL: &str = "
replies = channel.queue_declare('', exclusive=True).method.queue
publish(requests, 'ping', reply_to=replies, correlation_id='7')
_, reply, body = next(channel.consume(replies, auto_ack=True))
assert (reply.correlation_id, body) == ('7', b'pong')";

    let site = Site::new().await;
    let uri = site.node.uri();
    for name in NAMES {
        let theirs = format!("requests = channel.queue_declare({name:?}, durable=True).method.queue");
        let requests = start(&site, name, &theirs, &Topology::new().queue(QueueSpec::new(name))).await;
        let call = format!("{theirs}{CALL}");
        for _ in 0..2 {
            let serve = async {
                site.service.reply(&take(&requests).await, "pong").await.unwrap();
            };
            tokio::join!(pika(&uri, &call), serve);
            interrupt(&site, &requests, false).await;
        }
    }
}
