//! What a reconnect leaves out, how long it takes, and what it reports about a conflict.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use windlass::clock::{Clock, SystemClock};
use windlass::source::Health;
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::{Message, MessageSource};

use crate::foreign::Handled;
use crate::recovery::{Site, until_not_ready};
use crate::support::{Direction, receive, until};

/// Declares an auto-delete exchange, and receives one event from it. Sessions differ in the kind of their queue.
async fn run_session(site: &Site, number: usize) {
    let (broker, name) = (&site.service, format!("session-{number}"));
    let exchange = Topology::new().exchange(ExchangeSpec::fanout(&name).auto_delete(true));
    let source = if number % 3 == 2 {
        broker.declare(&exchange).await.unwrap();
        broker.subscribe(&name).await.unwrap()
    } else {
        let queue = match number % 3 {
            0 => QueueSpec::new(&name).auto_delete(true),
            _ => QueueSpec::exclusive(&name),
        };
        broker.declare(&exchange.queue(queue).binding(BindingSpec::queue(&name, &name, ""))).await.unwrap();
        broker.source(&name).await.unwrap()
    };
    site.other.publish_to(&name, "", "{}").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    source.close().await.unwrap();
}

async fn count_session_exchanges(site: &Site) -> usize {
    let path = site.node.api_path("exchanges", "");
    let exchanges = site.node.management().try_get(path.trim_end_matches('/')).await.unwrap();
    let names = exchanges.as_array().unwrap().iter().map(|exchange| exchange["name"].as_str().unwrap());
    names.filter(|name| name.starts_with("session-")).count()
}

async fn closed_sessions_stay_away(sessions: usize) {
    let site = Site::new().await;
    site.service.declare(&with_bindings(1)).await.unwrap();
    stream::iter(0..sessions).for_each_concurrent(4, |number| run_session(&site, number)).await;
    until("the broker has deleted the exchanges", async || count_session_exchanges(&site).await == 0).await;
    site.lose(&[], &["events"]).await;
    site.reconnect().await;
    // Bindings return after all exchanges.
    site.until_bound("events", 1).await;
    assert_eq!(count_session_exchanges(&site).await, 0);
}

#[tokio::test]
async fn the_exchanges_of_closed_sessions_stay_away() {
    closed_sessions_stay_away(6).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn the_exchanges_of_a_thousand_closed_sessions_stay_away() {
    closed_sessions_stay_away(1_000).await;
}

/// Binds queues to the exchange `events`, with 10 keys each. The keys are numbers.
fn with_bindings(count: usize) -> Topology {
    let queue = |key: usize| format!("tenant-{}", key / 10);
    let topology = Topology::new().exchange(ExchangeSpec::direct("events"));
    let topology = (0..count).step_by(10).fold(topology, |all, key| all.queue(QueueSpec::new(queue(key))));
    (0..count)
        .fold(topology, |all, key| all.binding(BindingSpec::queue(queue(key), "events", key.to_string())))
}

#[tokio::test]
async fn an_event_waits_for_the_last_binding_of_its_exchange_which_needs_no_round_trip_of_its_own() {
    let site = Site::new().await;
    site.service.declare(&with_bindings(200)).await.unwrap();
    site.lose(&[], &["events"]).await;
    site.proxy.delay(Direction::ToBroker, Duration::from_millis(10));
    let before = site.proxy.counts().requests;
    site.reconnect().await;
    until("the service publishes", async || site.service.broadcast_to("events", "199", "{}").await.is_ok())
        .await;
    assert_eq!(site.other.browse("tenant-19", 1).await.unwrap().len(), 1);
    let requests = site.proxy.counts().requests - before;
    assert!(requests < 100, "{requests} requests");
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn an_unrelated_queue_resumes_within_seconds_beside_2000_bindings() {
    let site = Site::new().await;
    site.service.declare(&with_bindings(2_000).queue(QueueSpec::new("unrelated"))).await.unwrap();
    let handled = Handled::default();
    let _consumer = handled.consume(site.service.source("unrelated").await.unwrap());
    for direction in [Direction::ToBroker, Direction::ToClient] {
        site.proxy.delay(direction, Duration::from_millis(10));
    }
    site.proxy.cut().await;
    let start = SystemClock.now();
    let publish = async || site.service.publish("unrelated", Message::new("{}").with_id("1")).await.is_ok();
    until("the service publishes", publish).await;
    handled.until(1).await;
    let resumed = SystemClock.now() - start;
    site.until_restored().await;
    println!("resumed after {resumed:?}, and restored after {:?}", SystemClock.now() - start);
    assert!(resumed < Duration::from_secs(3), "{resumed:?}");
}

/// Lets another program declare `events` first, as a direct exchange, and delete it once the source has reported that.
async fn outlast_a_conflict(site: &Site, source: Arc<dyn MessageSource>, lost_queues: &[&str], cause: &str) {
    let handled = Handled::default();
    let _consumer = handled.consume(Arc::clone(&source));
    site.lose(lost_queues, &["events"]).await;
    site.other.declare(&Topology::new().exchange(ExchangeSpec::direct("events"))).await.unwrap();
    site.reconnect().await;
    until_not_ready(&source, cause).await;

    site.delete_exchange("events").await;
    until("the source is ready", async || source.health() == Health::Ready).await;
    let event = Message::new("{}").with_id("1").with_header("region", "eu");
    site.other.publish_to("events", "order.paid", event).await.unwrap();
    handled.until(1).await;
}

const OTHER_TYPE: &str = r#"exchange "events" already exists with different settings: `type` is "direct""#;

#[tokio::test]
async fn a_source_is_not_ready_while_its_declared_exchange_has_another_type() {
    let site = Site::new().await;
    let topology = Topology::new()
        .exchange(ExchangeSpec::headers("events"))
        .queue(QueueSpec::new("jobs"))
        .binding(BindingSpec::queue("jobs", "events", "").argument("region", "eu"));
    site.service.declare(&topology).await.unwrap();
    outlast_a_conflict(&site, site.service.source("jobs").await.unwrap(), &["jobs"], OTHER_TYPE).await;
}

#[tokio::test]
async fn a_subscriber_is_not_ready_while_its_declared_exchange_has_another_type() {
    let site = Site::new().await;
    site.service.declare(&Topology::new().exchange(ExchangeSpec::headers("events"))).await.unwrap();
    outlast_a_conflict(&site, site.service.subscribe("events").await.unwrap(), &[], OTHER_TYPE).await;
}
