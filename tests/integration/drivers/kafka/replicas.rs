//! The replicas of the topics that windlass creates.

use rdkafka::admin::{AdminOptions, NewTopic, ResourceSpecifier, TopicReplication};

use crate::ack_numbers;
use crate::permissions::warnings;
use crate::support::kafka::Kafka;
use crate::support::kafka::cluster::Cluster;
use crate::support::{LIMIT, Logs, log_to, until, until_some};

fn replicas(kafka: &Kafka, topic: &str) -> Option<usize> {
    let metadata = kafka.admin().inner().fetch_metadata(Some(topic), LIMIT).unwrap();
    Some(metadata.topics()[0].partitions().first()?.replicas().len())
}

async fn setting(kafka: &Kafka, topic: &str, name: &str) -> String {
    let described =
        kafka.admin().describe_configs(&[ResourceSpecifier::Topic(topic)], &AdminOptions::new()).await;
    described.unwrap().remove(0).unwrap().get(name).unwrap().value.clone().unwrap()
}

/// Starts three brokers with Kafka's own defaults for new topics, which many clusters keep.
async fn unconfigured_cluster() -> Cluster {
    Cluster::start(|_| "default.replication.factor=1\nmin.insync.replicas=1".into()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_broker_gets_one_replica_without_a_warning_and_keeps_its_dead_letters() {
    let (kafka, logs) = (Kafka::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    let broker = kafka.open("lone").await;
    broker.create_keyed_queue("lone", 1).await.unwrap();
    broker.source("lone").await.unwrap().close().await.unwrap();
    for topic in ["lone", "lone.lone.retry", "lone.lone.dlq", "lone.windlass-keyed"] {
        assert_eq!(replicas(kafka, topic), Some(1), "{topic}");
        assert_eq!(setting(kafka, topic, "min.insync.replicas").await, "1", "{topic}");
    }
    // Without `delete`, the retention does not apply.
    assert_eq!(setting(kafka, "lone.lone.dlq", "cleanup.policy").await, "compact");
    assert_eq!(warnings(&logs), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn a_hundred_confirmed_records_outlive_the_broker_that_led_their_partition() {
    let cluster = unconfigured_cluster().await;
    let broker = windlass::open(&format!("kafka://{}?group=billing", cluster.hosts())).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    for number in 0..100 {
        broker.publish("orders", number.to_string()).await.unwrap();
    }
    let leader = cluster.nodes[0].leader("orders").await;
    let (lost, others): (Vec<_>, Vec<_>) = cluster.nodes.iter().partition(|node| node.id() == leader);

    lost[0].server.kill();

    others[0].until_in_sync(2).await;
    let source = until_some("a source opens", async || broker.source("orders").await.ok()).await;
    ack_numbers(&source, 0..100).await;
    // A broker that is down gets its replicas, too.
    broker.create_keyed_queue("parcels", 1).await.unwrap();
    broker.publish("parcels", "0").await.unwrap();
    let of_orders = ["orders", "orders.billing.retry", "orders.billing.dlq"];
    for topic in of_orders.into_iter().chain(["parcels", "parcels.windlass-keyed"]) {
        until("the broker knows the topic", async || replicas(others[0], topic).is_some()).await;
        assert_eq!(replicas(others[0], topic), Some(3), "{topic}");
        assert_eq!(setting(others[0], topic, "min.insync.replicas").await, "2", "{topic}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn copies_get_three_replicas_and_a_source_warns_of_an_existing_topic_with_too_few() {
    let cluster = unconfigured_cluster().await;
    let (kafka, logs) = (&cluster.nodes[0], Logs::default());
    for (name, count) in [("safe", 3), ("mixed", 3), ("mixed.billing.dlq", 2), ("single", 1)] {
        let topic = NewTopic::new(name, 1, TopicReplication::Fixed(count)).set("cleanup.policy", "compact");
        kafka.admin().create_topics([&topic], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        for node in &cluster.nodes {
            until("each broker knows the topic", async || replicas(node, name).is_some()).await;
        }
    }
    let (broker, _guard) = (kafka.open("billing").await, log_to(logs.clone()));
    for (queue, fewer, single) in [("safe", 0, 0), ("mixed", 1, 0), ("single", 1, 1)] {
        broker.create_queue(queue).await.unwrap();
        broker.source(queue).await.unwrap().close().await.unwrap();
        let warnings = (logs.count("has fewer replicas"), logs.count("has only one replica"));
        assert_eq!(warnings, (fewer, single), "{queue}: {}", logs.text());
    }
    for topic in ["safe.billing.retry", "safe.billing.dlq", "mixed.billing.retry", "single.billing.dlq"] {
        assert_eq!(replicas(kafka, topic), Some(3), "{topic}");
    }
}
