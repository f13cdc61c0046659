//! A coordinator that dies while another broker still answers, with a session that is shorter than the wait for a new one.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::mocking::{MockCluster, MockCoordinator};
use rdkafka::producer::DefaultProducerContext;
use windlass::{Broker, MessageSource};

use crate::support::kafka::mock_cluster;
use crate::support::{Logs, log_to, until, until_at_most};
use crate::{ack_numbers, number};

type Cluster = MockCluster<'static, DefaultProducerContext>;

const CLASSIC: &str = "session.timeout.ms=6000";
const NEW_PROTOCOL: &str = "group.protocol=consumer";

const LEADER: i32 = 1;
const COORDINATOR: i32 = 2;

async fn start(parameters: &str) -> (Cluster, Broker) {
    let cluster = mock_cluster(2);
    for queue in ["orders", "refunds"] {
        for topic in ["", ".billing.retry", ".billing.dlq"].map(|suffix| format!("{queue}{suffix}")) {
            cluster.create_topic(&topic, 1, 1).unwrap();
            cluster.partition_leader(&topic, 0, Some(LEADER)).unwrap();
        }
    }
    cluster.coordinator(MockCoordinator::Group("billing".into()), COORDINATOR).unwrap();
    let url = format!("kafka://{}?group=billing&{parameters}", cluster.bootstrap_servers());
    let broker = windlass::open(&url).await.unwrap();
    broker.publish("orders", "0").await.unwrap();
    (cluster, broker)
}

async fn expect_report(orders: &Arc<dyn MessageSource>) {
    let outage = until_at_most(Duration::from_secs(90), async || orders.receive().await.err()).await;
    let outage = outage.expect("the outage is reported").to_string();
    assert!(outage.contains("the group coordinator is not responding"), "{outage}");
}

/// librdkafka ends no session during a rebalance. So only the commits show this outage, and the source has nothing new to commit.
async fn die_in_rebalance(parameters: &str) -> (Cluster, Broker, Arc<dyn MessageSource>) {
    let (cluster, broker) = start(parameters).await;
    let (orders, refunds) = tokio::try_join!(broker.source("orders"), broker.source("refunds")).unwrap();
    ack_numbers(&orders, [0]).await;
    until("the commit arrives", async || broker.stats("orders").await.unwrap().ready == 0).await;
    cluster.broker_down(COORDINATOR).unwrap();
    drop(refunds); // starts the rebalance
    expect_report(&orders).await;
    (cluster, broker, orders)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_dies_in_a_rebalance_is_reported() {
    let (cluster, broker, orders) = die_in_rebalance(CLASSIC).await;
    cluster.broker_up(COORDINATOR).unwrap();
    broker.publish("orders", "1").await.unwrap();
    let is_new = async || orders.receive().await.is_ok_and(|delivery| number(&delivery.message) == 1);
    until("the source receives again", is_new).await;
}

/// The mock can end this session, and returns no topic id for the next one. `sessions` shows the recovery on a real broker.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_coordinator_that_dies_in_a_rebalance_is_reported_with_the_new_protocol() {
    die_in_rebalance(NEW_PROTOCOL).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_dies_during_a_commit_is_reported() {
    die_during_commit(CLASSIC).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_coordinator_that_dies_during_a_commit_is_reported_with_the_new_protocol() {
    die_during_commit(NEW_PROTOCOL).await;
}

/// The commit waits until the coordinator is back, and the member waits for it before it gives up its partitions.
///
/// The drill `lasting_minority` shows the recovery. It needs the id of the topic, which the mock does not return.
async fn die_during_commit(parameters: &str) {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (cluster, broker) = start(&format!("{parameters}&debug=protocol")).await;
    let orders = broker.source("orders").await.unwrap();
    cluster.broker_round_trip_time(COORDINATOR, Duration::from_millis(1_500)).unwrap();
    ack_numbers(&orders, [0]).await;
    let is_in_flight =
        async || logs.count("Sent OffsetCommitRequest") > logs.count("Received OffsetCommitResponse");
    until("the commit is in flight", is_in_flight).await;
    cluster.broker_down(COORDINATOR).unwrap();
    expect_report(&orders).await;
}
