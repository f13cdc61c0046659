//! The replicas of the streams that windlass creates.

use serde_json::{Value, json};

use crate::steps::{ack_when_ready, assert_works, fill, group};
use crate::support::nats::{Cluster, Nats, Plain};
use crate::support::{Logs, log_to, until_some};

async fn replicas(plain: &Plain, stream: &str) -> Value {
    plain.call(&format!("STREAM.INFO.{stream}"), Value::Null).await["config"]["num_replicas"].take()
}

#[tokio::test]
async fn each_stream_gets_three_replicas_and_a_source_warns_of_one_that_nobody_has_chosen() {
    let (cluster, logs) = (Cluster::start().await, Logs::default());
    let _guard = log_to(logs.clone());
    let (plain, broker) = (cluster.plain().await, windlass::open(&cluster.url("")).await.unwrap());
    assert_works(&broker, "orders").await;
    let _exclusive = (broker.claim("mine").await.unwrap(), broker.subscribe("news").await.unwrap());
    plain.add_stream("EVENTS", json!({})).await;
    plain.add_consumer("EVENTS", "billing", json!({})).await;
    broker.source_with("EVENTS", &group("billing")).await.unwrap().close().await.unwrap();
    for stream in ["orders", "orders~dlq", "mine", "news=topic", "EVENTS@billing", "EVENTS@billing~dlq"] {
        assert_eq!(replicas(&plain, stream).await, 3, "{stream}");
    }

    assert_works(&windlass::open(&cluster.url("replicas=1")).await.unwrap(), "single").await;
    assert_eq!(replicas(&plain, "single").await, 1);
    assert_eq!(logs.count("has only one replica"), 0, "{}", logs.text());
    broker.source("single").await.unwrap().close().await.unwrap();
    assert_eq!(logs.count("nats stream edit single --replicas 3"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_single_server_gets_one_replica_without_a_warning() {
    let (nats, logs) = (Nats::start().await, Logs::default());
    let _guard = log_to(logs.clone());
    assert_works(&nats.broker().await, "orders").await;
    assert_eq!(replicas(&nats.plain().await, "orders").await, 1);
    assert_eq!((logs.count("WARN"), logs.count("replicas")), (0, 0), "{}", logs.text());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_hundred_confirmed_messages_outlive_the_server_that_led_their_stream() {
    let cluster = Cluster::start().await;
    let broker = windlass::open(&cluster.url("")).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    fill(&broker, "orders", 100).await;

    cluster.nodes[cluster.leader("STREAM.INFO.orders").await].server.kill();

    let source = until_some("a source opens", async || broker.source("orders").await.ok()).await;
    let mut found = Vec::new();
    for _ in 0..100 {
        found.push(ack_when_ready(&source).await.id().parse::<usize>().unwrap());
    }
    found.sort_unstable();
    assert_eq!(found, Vec::from_iter(0..100));
    assert_works(&broker, "created-in-the-outage").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_with_room_for_two_replicas_gets_two() {
    let tags = |number| if number == 2 { "server_tags: ['!jetstream']" } else { "" }.into();
    let cluster = Cluster::with_config(tags, &[]).await;
    assert_works(&windlass::open(&cluster.url("")).await.unwrap(), "orders").await;
    for stream in ["orders", "orders~dlq"] {
        assert_eq!(replicas(&cluster.plain().await, stream).await, 2, "{stream}");
    }
}
