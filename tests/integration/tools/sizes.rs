//! Messages above a known limit of their broker, which are refused before they are sent.

use futures::StreamExt;
use windlass::source::{DeadLetter, Nack};
use windlass::{Broker, ErrorKind, Message, Result};

use crate::sites::Site;
use crate::support::rabbit::Node;
use crate::support::{Proxy, Server, receive, redis};

const MIB: usize = 1 << 20;

/// Connects through a proxy, which counts the bytes, and creates the queue `orders`.
async fn through_proxy(url: &str, port: u16) -> (Proxy, Broker) {
    let proxy = Proxy::start(port);
    let url = url.replace(&format!("127.0.0.1:{port}"), &format!("127.0.0.1:{}", proxy.port()));
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    assert!(proxy.counts().accepted > 0, "the client bypasses the proxy");
    (proxy, broker)
}

async fn watch(site: &Site) -> (Proxy, Broker) {
    let port = match &site.server {
        Some(server) => server.port(),
        None => Node::shared().await.amqp_port(),
    };
    through_proxy(&site.url, port).await
}

/// Starts a Redis server whose arguments have at most 1 MiB.
async fn narrow_redis(scheme: &str) -> (Server, Proxy, Broker) {
    let server = redis::start(&["--proto-max-bulk-len", "1mb"]).await;
    let (proxy, broker) =
        through_proxy(&format!("{scheme}://127.0.0.1:{}", server.port()), server.port()).await;
    (server, proxy, broker)
}

/// Checks that an error is a lasting refusal, and names a size of at least `size`, the limit and the fix.
#[track_caller]
fn assert_too_large(broker: &Broker, result: Result<()>, size: usize, limit: usize, fix: &str) {
    let error = result.unwrap_err();
    // SQS itself reports such a message as invalid.
    let kind = if broker.system() == "aws_sqs" { ErrorKind::Invalid } else { ErrorKind::Refused };
    assert_eq!((error.kind(), error.is_transient()), (kind, false), "{error:?}");
    let text = error.to_string();
    let numbers = Vec::from_iter(text.split([' ', ';']).filter_map(|word| word.parse::<usize>().ok()));
    assert!(numbers.len() >= 2 && numbers[0] >= size && numbers[1] == limit && text.contains(fix), "{text}");
}

/// Publishes a body of `size` bytes between two small ones, and checks that only those are stored.
async fn assert_fails_alone(broker: &Broker, queue: &str, size: usize, limit: usize, fix: &str) {
    // Zeros occupy no memory until they are copied.
    let messages = [Message::new("1"), Message::new(vec![0; size]), Message::new("2")];
    let results: Vec<_> = broker.publish_all(queue, messages).collect().await;
    let [before, large, after] = results.try_into().unwrap();
    assert_too_large(broker, large, size, limit, fix);
    before.and(after).unwrap();
    let stored = broker.browse(queue, 9).await.unwrap();
    let mut bodies = Vec::from_iter(stored.iter().map(Message::body));
    bodies.sort();
    assert_eq!(bodies, ["1", "2"]);
}

async fn assert_not_sent(proxy: &Proxy, broker: &Broker, size: usize, limit: usize, fix: &str) {
    assert_fails_alone(broker, "orders", size, limit, fix).await;
    let sent = proxy.counts().to_broker;
    assert!(sent < 200_000, "{sent} bytes were sent");
}

mod a_message_above_a_known_limit_is_not_sent_and_fails_alone {
    use super::{MIB, Site, assert_not_sent, narrow_redis, watch};

    async fn check(site: Site, limit: usize, fix: &str) {
        let (proxy, broker) = watch(&site).await;
        assert_not_sent(&proxy, &broker, limit + 1, limit, fix).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn rabbitmq() {
        check(Site::rabbitmq().await, 512 * MIB, "send a smaller message").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn amqp10() {
        check(Site::amqp10().await, 2_000_000, "raise the broker's `max_message_size`").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn postgres() {
        check(Site::postgres().await, 1_024 * MIB, "send a smaller message").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nats() {
        check(Site::nats().await, MIB, "raise the server's `max_payload`").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sqs() {
        check(Site::sqs().await, MIB, "send a smaller message").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn redis() {
        let (_server, proxy, broker) = narrow_redis("redis").await;
        assert_not_sent(&proxy, &broker, MIB + 1, MIB, "raise the server's `proto-max-bulk-len`").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn redis_with_a_higher_setting_than_a_stream_allows() {
        let site = Site::redis().await;
        let plain = super::redis::plain(site.server.as_ref().unwrap()).await;
        super::redis::run::<()>(&plain, "CONFIG SET proto-max-bulk-len 2gb").await;
        check(site, 1_024 * MIB, "send a smaller message").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn bullmq() {
        let (_server, proxy, broker) = narrow_redis("bullmq").await;
        assert_not_sent(&proxy, &broker, MIB + 1, MIB, "raise the server's `proto-max-bulk-len`").await;
    }

    /// Clients of Kafka bypass a proxy. But the broker would accept this record, so only the client can refuse it.
    #[tokio::test(flavor = "multi_thread")]
    async fn kafka() {
        let broker = windlass::open(&(Site::kafka().await.url + "&message.max.bytes=2000")).await.unwrap();
        broker.create_queue("sizes").await.unwrap();
        super::assert_fails_alone(&broker, "sizes", 2_001, 2_000, "`message.max.bytes`").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_accepts_a_message_at_its_limit_and_above_it_once_the_limit_is_raised() {
    let (server, _proxy, broker) = narrow_redis("redis").await;
    broker.publish("orders", vec![0; MIB]).await.unwrap();
    redis::run::<()>(&redis::plain(&server).await, "CONFIG SET proto-max-bulk-len 2mb").await;
    broker.publish("orders", vec![0; 2 * MIB]).await.unwrap();
    assert_too_large(&broker, broker.publish("orders", vec![0; 3 * MIB]).await, 3 * MIB, 2 * MIB, "raise");
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_decides_itself_if_the_user_may_not_read_its_limit() {
    let (server, _proxy, earlier) = narrow_redis("redis").await;
    let plain = redis::plain(&server).await;
    for command in ["CONFIG SET proto-max-bulk-len 2mb", "ACL SETUSER default -config"] {
        redis::run::<()>(&plain, command).await;
    }
    for broker in [earlier, windlass::open(&redis::url(&server)).await.unwrap()] {
        broker.publish("orders", vec![0; 2 * MIB]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_dead_letters_a_message_at_its_limit_without_sending_its_body() {
    let (_server, proxy, broker) = narrow_redis("redis").await;
    broker.publish("orders", vec![7; MIB]).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let (delivery, before) = (receive(&source).await, proxy.counts().to_broker);
    source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
    assert!(proxy.counts().to_broker - before < 200_000);
    let letter = broker.browse("orders.dlq", 1).await.unwrap().remove(0);
    assert!(**letter.body() == vec![7; MIB], "the dead letter has another body");
    assert_eq!(DeadLetter::of(&letter).unwrap().cause.code(), "test");
}

/// A keyed queue sends the body with the copy.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_above_the_limit_of_redis_is_not_sent_and_fails_alone() {
    let (_server, proxy, broker) = narrow_redis("redis").await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    for (key, size) in [("large", MIB), ("small", 1)] {
        broker.publish("keyed", Message::new(vec![0; size]).with_key(key)).await.unwrap();
    }
    let source = broker.source("keyed").await.unwrap();
    let deliveries = [receive(&source).await, receive(&source).await];
    let before = proxy.counts().to_broker;
    let [large, small] = deliveries.map(|delivery| source.nack(delivery.receipt, Nack::dead_letter("test")));
    small.await.unwrap();
    assert_too_large(&broker, large.await, MIB, MIB, "raise the server's `proto-max-bulk-len`");
    assert!(proxy.counts().to_broker - before < 200_000);
    for queue in ["keyed", "keyed.dlq"] {
        let stats = broker.stats(queue).await.unwrap();
        assert_eq!(stats.ready + stats.in_flight.unwrap_or(0), 1, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sqs_gets_a_message_of_the_largest_size_and_only_the_dead_letter_that_fits() {
    let site = Site::sqs().await;
    let (proxy, broker) = watch(&site).await;
    let size = MIB - "windlass-id".len() - "String".len() - "m".len();
    let message = |size| Message::new("a".repeat(size)).with_id("m");
    assert_too_large(
        &broker,
        broker.publish("orders", message(size + 1)).await,
        MIB + 1,
        MIB,
        "send a smaller message",
    );
    broker.publish("orders", message(size)).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert!(proxy.counts().to_broker < 2 * MIB as u64 + 200_000);
    let letter = broker.browse("orders.dlq", 1).await.unwrap().remove(0);
    assert_eq!((letter.id(), letter.body().len()), ("m", size));
    assert!(DeadLetter::of(&letter).is_none_or(|record| record.cause.code() != "test"));
}
