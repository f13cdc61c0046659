//! A cluster of three servers.

use serde_json::Value;

use crate::support::ledger::{Ledger, publish, size};
use crate::support::nats::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_loses_no_message_with_its_leader() {
    let cluster = Cluster::start().await;
    let creator = windlass::open(&cluster.url("replicas=3&lease_ms=5000")).await.unwrap();
    creator.create_queue("ledger").await.unwrap();
    let info = cluster.plain().await.call("STREAM.INFO.ledger", Value::Null).await;
    assert_eq!(info["config"]["num_replicas"], 3);

    let leader = &cluster.nodes[cluster.leader("STREAM.INFO.ledger").await];
    let broker = leader.broker().await;
    let (count, ledger) = (size(2_000), Ledger::default());
    let consumer = ledger.consume(&broker, "ledger").await;
    let publishing = tokio::spawn(publish(broker.clone(), "ledger".into(), 0..count));
    ledger.until(count / 4).await;
    leader.server.kill();
    ledger.check("a killed leader", &broker, "ledger", &publishing.await.unwrap()).await;
    consumer.stop().await;
}
