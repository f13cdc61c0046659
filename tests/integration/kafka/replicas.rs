//! The replicas of the topics for retries and dead letters.

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};

use crate::support::kafka::Kafka;
use crate::support::kafka::cluster::Cluster;
use crate::support::{LIMIT, Logs, log_to, until};

fn replicas(kafka: &Kafka, topic: &str) -> Option<usize> {
    let metadata = kafka.admin().inner().fetch_metadata(Some(topic), LIMIT).unwrap();
    Some(metadata.topics()[0].partitions().first()?.replicas().len())
}

/// Kafka has a `default.replication.factor` of 1, and many clusters keep it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn copies_get_the_replicas_of_their_topic_and_a_source_warns_of_too_few() {
    let cluster = Cluster::start(|_| "default.replication.factor=1\nmin.insync.replicas=1".into()).await;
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
    for topic in ["safe.billing.retry", "safe.billing.dlq", "mixed.billing.retry"] {
        assert_eq!(replicas(kafka, topic), Some(3), "{topic}");
    }
}
