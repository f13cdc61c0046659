//! Topics and claims, and what they leave on the server.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind, MessageSource, Result};

use crate::steps::{ack_next, ack_when_ready, assert_error, assert_works, dead_letter_next, nack_next};
use crate::support::nats::{Cluster, Nats, Plain};
use crate::support::topic_cases::{claim_while_publishing, topic_tests};
use crate::support::{Direction, Logs, Proxy, log_to, until, until_some};

async fn shared() -> &'static Nats {
    static SHARED: OnceCell<Nats> = OnceCell::const_new();
    SHARED.get_or_init(Nats::start).await
}

topic_tests! {
    async { shared().await.url() };
    skip a_claimed_queue_receives_delayed_messages_of_other_connections: "needs NATS 2.12; a test below has it";
}

/// Starts a server, and connects with a short lease through a proxy.
async fn with_proxy() -> (Nats, Proxy, Broker) {
    let nats = Nats::start().await;
    let proxy = Proxy::start(nats.server.port());
    let broker = windlass::open(&format!("nats://127.0.0.1:{}?lease_ms=2000", proxy.port())).await.unwrap();
    (nats, proxy, broker)
}

async fn disconnect(proxy: &Proxy) {
    proxy.refuse(true).await;
    proxy.cut().await;
}

async fn streams(plain: &Plain) -> Value {
    plain.call("STREAM.NAMES", Value::Null).await["streams"].take()
}

async fn consumers(plain: &Plain, stream: &str) -> u64 {
    let info = plain.call(&format!("STREAM.INFO.{stream}"), Value::Null).await;
    info["state"]["consumer_count"].as_u64().unwrap()
}

/// Subscribes to `news`, and claims `mine`. Each source has a retry that is due in an hour, and an unread message.
async fn own_with_backlog(broker: &Broker) -> [Arc<dyn MessageSource>; 2] {
    let sources = [broker.subscribe("news").await.unwrap(), broker.claim("mine").await.unwrap()];
    for body in ["retried", "unread"] {
        broker.broadcast("news", body).await.unwrap();
        broker.publish("mine", body).await.unwrap();
    }
    for source in &sources {
        nack_next(source, Nack::retry_after(Duration::from_secs(3_600), "test")).await;
        source.release().await.unwrap();
    }
    sources
}

#[tokio::test]
async fn closed_sources_leave_only_the_empty_stream_of_their_topic() {
    let (nats, logs) = (Nats::start().await, Logs::default());
    let (broker, plain, _logging) = (nats.broker().await, nats.plain().await, log_to(logs.clone()));
    let sources = own_with_backlog(&broker).await;
    let listed = broker.list_queues().await.unwrap();
    assert!(listed.len() == 2 && listed[0].name == "mine" && listed[0].group.is_none(), "{listed:?}");
    assert_error(broker.source(&listed[1].name).await, ErrorKind::AlreadyClaimed, "news.");
    for (source, queue) in sources.iter().rev().zip(listed) {
        let stats = broker.stats(&queue.name).await.unwrap();
        assert_eq!(stats.ready + stats.in_flight.unwrap(), 2);
        source.close().await.unwrap();
    }
    broker.broadcast("news", "unheard").await.unwrap();
    assert_eq!(streams(&plain).await, json!(["news=topic"]));
    until("the stream is empty", async || plain.count("news=topic").await == 0).await;
    assert_eq!((consumers(&plain, "news=topic").await, logs.count("WARN")), (0, 0), "{}", logs.text());
}

#[tokio::test]
async fn a_waiting_retry_does_not_keep_the_queues_of_a_lost_process() {
    let (nats, proxy, broker) = with_proxy().await;
    let (_sources, plain) = (own_with_backlog(&broker).await, nats.plain().await);
    disconnect(&proxy).await;
    let other = windlass::open(&format!("{}?lease_ms=1000", nats.url())).await.unwrap();
    until("only the empty topic is left", async || {
        other.broadcast("news", "unheard").await.unwrap();
        streams(&plain).await == json!(["news=topic"]) && plain.count("news=topic").await == 0
    })
    .await;
}

#[tokio::test]
async fn the_name_of_a_lost_claim_is_free_without_its_messages() {
    let (nats, proxy, broker) = with_proxy().await;
    let (_sources, other) = (own_with_backlog(&broker).await, nats.broker().await);
    let _second = broker.claim("created").await.unwrap();
    disconnect(&proxy).await;
    until("the queue can be created", async || other.create_queue("created").await.is_ok()).await;
    assert_works(&other, "created").await;
    let heir = until_some("the name is free", async || other.claim("mine").await.ok()).await;
    other.publish("mine", "new").await.unwrap();
    assert_eq!(ack_next(&heir).await.body(), "new");
    let plain = nats.plain().await;
    until("the stream is empty", async || plain.count("mine").await == 0).await;
}

/// Leaves the stream of the claim `mine` as a crash does.
async fn crash_owner(nats: &Nats) {
    let proxy = Proxy::start(nats.server.port());
    let broker = windlass::open(&format!("nats://127.0.0.1:{}?lease_ms=1000", proxy.port())).await.unwrap();
    let (_owner, plain) = (broker.claim("mine").await.unwrap(), nats.plain().await);
    disconnect(&proxy).await;
    until("the lease is over", async || consumers(&plain, "mine").await == 0).await;
}

/// Publishes to `mine`, and holds the confirmation back while `meanwhile` runs.
async fn publish_around<T>(
    (nats, proxy, publisher): &(Nats, Proxy, Broker),
    meanwhile: impl Future<Output = T>,
) -> (Result<()>, T) {
    let plain = nats.plain().await;
    let last = async || plain.call("STREAM.INFO.mine", Value::Null).await["state"]["last_seq"].take();
    let before = last().await;
    proxy.stall(Direction::ToClient, true);
    tokio::join!(publisher.publish("mine", "held"), async {
        until("the server has confirmed the message", async || last().await != before).await;
        let result = meanwhile.await;
        proxy.stall(Direction::ToClient, false);
        result
    })
}

#[tokio::test]
async fn a_claim_confirms_no_message_of_another_client_before_it_can_keep_it() {
    let (nats, proxy, broker) = with_proxy().await;
    let plain = nats.plain().await;
    proxy.delay(Direction::ToBroker, Duration::from_millis(50));
    let publish = until("a message is confirmed", async || {
        plain.client.request("windlass.mine", "first".into()).await.is_ok()
    });
    let owner = tokio::join!(broker.claim("mine"), publish).0.unwrap();
    plain.publish("windlass.mine", "second").await;
    assert_eq!(ack_next(&owner).await.body(), "first");
}

#[tokio::test]
async fn a_message_that_is_confirmed_while_a_crashed_claim_is_replaced_arrives() {
    let (nats, proxy, publisher) = with_proxy().await;
    proxy.delay(Direction::ToClient, Duration::from_millis(20));
    crash_owner(&nats).await;
    claim_while_publishing(&nats.broker().await, &publisher, "mine").await;
}

#[tokio::test]
async fn a_new_owner_does_not_hide_that_a_crashed_claim_has_dropped_a_message() {
    let site @ (nats, _, publisher) = &with_proxy().await;
    crash_owner(nats).await;
    let broker = nats.broker().await;
    let (published, heir) = publish_around(site, broker.claim("mine")).await;
    assert_error(published, ErrorKind::Unroutable, "mine");
    publisher.publish("mine", "again").await.unwrap();
    assert_eq!(ack_next(&heir.unwrap()).await.body(), "again");
}

#[tokio::test]
async fn a_sweep_does_not_hide_that_a_crashed_claim_has_dropped_a_message() {
    let site @ (nats, ..) = &with_proxy().await;
    crash_owner(nats).await;
    let (sweeper, plain) = (nats.broker().await, nats.plain().await);
    let sweep = async {
        assert_error(sweeper.publish("mine", "lost").await, ErrorKind::Unroutable, "mine");
        until("the stream takes no message", async || {
            plain.client.request("windlass.mine", "lost".into()).await.is_err()
        })
        .await;
    };
    assert_error(Box::pin(publish_around(site, sweep)).await.0, ErrorKind::Unroutable, "mine");
    until("the stream is gone", async || streams(&plain).await.is_null()).await;
}

#[tokio::test]
async fn an_owner_restores_the_subjects_that_a_late_sweep_has_taken() {
    let (nats, _proxy, broker) = with_proxy().await;
    let owner = broker.claim("mine").await.unwrap();
    broker.publish("mine", "before").await.unwrap();
    nats.plain().await.edit_stream("mine", json!({ "subjects": ["windlass-claim.mine"] })).await;
    until("the claim takes messages", async || broker.publish("mine", "after").await.is_ok()).await;
    for body in ["before", "after"] {
        assert_eq!(ack_next(&owner).await.body(), body);
    }
}

#[tokio::test]
async fn the_first_message_of_a_claim_survives_a_restart_of_the_server() {
    let nats = Nats::start().await;
    let broker = nats.broker().await;
    let owner = broker.claim("mine").await.unwrap();
    broker.publish("mine", "before").await.unwrap();
    nats.server.kill();
    nats.server.restart().await;
    until("the claim takes messages", async || broker.publish("mine", "after").await.is_ok()).await;
    assert_eq!(ack_when_ready(&owner).await.body(), "before");
}

#[tokio::test]
async fn a_reply_is_confirmed_if_its_receiver_closes_at_once_also_after_a_crash() {
    let site @ (nats, _, publisher) = &with_proxy().await;
    crash_owner(nats).await;
    assert_error(publisher.publish("mine", "lost").await, ErrorKind::Unroutable, "mine");
    let broker = nats.broker().await;
    let owner = broker.claim("mine").await.unwrap();
    let receive = async {
        assert_eq!(ack_next(&owner).await.body(), "held");
        owner.close().await.unwrap();
    };
    publish_around(site, receive).await.0.unwrap();
}

#[tokio::test]
async fn a_reply_is_confirmed_if_its_receiver_closes_and_claims_the_name_again() {
    let site @ (nats, ..) = &with_proxy().await;
    let broker = nats.broker().await;
    let owner = broker.claim("mine").await.unwrap();
    let receive = async {
        assert_eq!(ack_next(&owner).await.body(), "held");
        owner.close().await.unwrap();
        broker.claim("mine").await.unwrap()
    };
    publish_around(site, receive).await.0.unwrap();
}

#[tokio::test]
async fn sources_return_after_an_outage_that_has_outlasted_their_lease() {
    let (nats, proxy, broker) = with_proxy().await;
    let ([subscriber, owner], other) = (own_with_backlog(&broker).await, nats.broker().await);
    disconnect(&proxy).await;
    until("both are gone", async || other.list_queues().await.unwrap().is_empty()).await;
    proxy.refuse(false).await;
    until("both are back", async || other.list_queues().await.unwrap().len() == 2).await;
    other.broadcast("news", "new").await.unwrap();
    until("the claim takes messages", async || other.publish("mine", "new").await.is_ok()).await;
    for source in [subscriber, owner] {
        assert_eq!(ack_when_ready(&source).await.body(), "new");
    }
}

#[tokio::test]
async fn paused_sources_keep_their_messages_beyond_the_lease_and_through_a_reconnect() {
    let nats = Nats::start().await;
    let (proxy, plain) = (Proxy::start(nats.server.port()), nats.plain().await);
    let broker = windlass::open(&format!("nats://127.0.0.1:{}?lease_ms=3000", proxy.port())).await.unwrap();
    let sources = own_with_backlog(&broker).await;
    proxy.cut().await;
    // The server deletes this consumer after more than a lease.
    plain.add_stream("TIMER", json!({})).await;
    plain.add_consumer("TIMER", "timer", json!({ "inactive_threshold": 4_500_000_000_u64 })).await;
    until("a lease is over", async || consumers(&plain, "TIMER").await == 0).await;
    for source in sources {
        assert_eq!(ack_when_ready(&source).await.body(), "unread");
    }
}

#[tokio::test]
async fn a_claimed_queue_receives_delayed_messages_and_large_redriven_ones() {
    let nats = shared().await;
    let (broker, other, queue) = (nats.broker().await, nats.broker().await, "claimed-large");
    let owner = broker.claim(queue).await.unwrap();
    if nats.plain().await.has_schedules() {
        other.publish_after(queue, "later", Duration::from_millis(200)).await.unwrap();
        assert_eq!(ack_next(&owner).await.body(), "later");
    }
    let body = vec![b'1'; (1 << 20) - 120];
    other.publish(queue, body.clone()).await.unwrap();
    dead_letter_next(&owner).await;
    assert_eq!(DeadLetters::new(&other, queue).redrive().await.unwrap().done, 1);
    assert!(*ack_next(&owner).await.body() == body);
}

#[tokio::test]
async fn streams_of_other_programs_and_long_names_are_refused() {
    let nats = shared().await;
    let (broker, plain) = (nats.broker().await, nats.plain().await);
    plain.add_stream("FOREIGN", json!({ "retention": "interest", "first_seq": 1_u64 << 50 })).await;
    assert_error(broker.claim("FOREIGN").await, ErrorKind::AlreadyClaimed, "FOREIGN");
    broker.publish_to("FOREIGN", "foreign.paid", "{}").await.unwrap();
    plain.add_stream("logs=topic", json!({})).await;
    assert_error(broker.subscribe("logs").await, ErrorKind::Unsupported, "not created by `subscribe`");
    assert_error(broker.subscribe(&"*".repeat(84)).await, ErrorKind::Invalid, "shorten the queue name");
    assert_eq!((consumers(&plain, "FOREIGN").await, consumers(&plain, "logs=topic").await), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_claim_has_one_owner_in_a_cluster() {
    let cluster = Cluster::start().await;
    let urls = cluster.nodes.iter().map(|node| format!("{}?replicas=3", node.url()));
    let brokers = join_all(urls.map(async |url| windlass::open(&url).await.unwrap())).await;
    for round in 0..5 {
        let name = format!("raced-{round}");
        let claims = join_all(brokers.iter().map(|broker| broker.claim(&name))).await;
        let kinds: Vec<_> = claims.iter().filter_map(|claim| Some(claim.as_ref().err()?.kind())).collect();
        assert_eq!(
            kinds,
            [ErrorKind::AlreadyClaimed; 2],
            "{:?}",
            Vec::from_iter(claims.iter().map(|claim| claim.as_ref().err()))
        );
        let subscribers = join_all(brokers.iter().map(|broker| broker.subscribe(&name))).await;
        brokers[0].publish(&name, "lamp").await.unwrap();
        brokers[0].broadcast(&name, "lamp").await.unwrap();
        for source in claims.into_iter().flatten().chain(subscribers.into_iter().map(Result::unwrap)) {
            assert_eq!(ack_next(&source).await.body(), "lamp");
            source.close().await.unwrap();
        }
        claim_while_publishing(&brokers[0], &brokers[1], &name).await;
    }
}

/// The server deletes each consumer of a crashed owner after a random delay, so the lease can outlast the other one.
#[tokio::test]
async fn a_queue_that_counts_as_missing_can_be_claimed_while_its_lease_is_ending() {
    let nats = Nats::start().await;
    let plain = nats.plain().await;
    let broker = nats.broker().await;
    plain
        .add_stream("ending", json!({ "subjects": ["windlass-claim.ending"], "retention": "interest" }))
        .await;
    let lease = json!({ "inactive_threshold": 300_000_000, "metadata": { "windlass_owner": "crashed" } });
    plain.add_consumer("ending", "windlass-claim-lease", lease).await;
    assert_eq!(broker.stats("ending").await.unwrap_err().kind(), ErrorKind::NotFound);

    let owner = broker.claim("ending").await.unwrap();
    broker.publish("ending", "new").await.unwrap();
    assert_eq!(ack_next(&owner).await.body(), "new");
}
