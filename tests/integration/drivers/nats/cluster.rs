//! A cluster of three servers.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt, stream};
use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock};
use windlass::connection::{ConnectionEvent, Settings};
use windlass::{Broker, Connector, ErrorKind};

use crate::steps::{assert_error, assert_works};
use crate::support::ledger::{Ledger, publish, size};
use crate::support::nats::{Cluster, Nats};
use crate::support::{Authority, Logs, Ports, log_to, until};

/// Connects, and records the events of all connections.
async fn watched(url: String) -> (Broker, Arc<Mutex<Vec<ConnectionEvent>>>) {
    let events = Arc::<Mutex<Vec<_>>>::default();
    let record = Arc::clone(&events);
    let connector =
        Connector::new(Settings::new(url)).on_event(move |event| record.lock().unwrap().push(event));
    (connector.connect().await.unwrap(), events)
}

/// Starts one node of a cluster whose other nodes never start.
async fn lonely_node() -> (Nats, Ports) {
    let (ports, absent) = (Ports::claim().unwrap(), Ports::claim().unwrap());
    let (own, other) = (ports.distribution, absent.distribution);
    let cluster = format!("name: test, listen: '127.0.0.1:{own}', routes: [nats://127.0.0.1:{other}]");
    (Nats::on(ports, &format!("server_name: lonely\ncluster {{ {cluster} }}"), &[]).await, absent)
}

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

#[tokio::test]
#[ignore = "slow"]
async fn a_change_of_the_leader_refuses_no_message() {
    let cluster = Cluster::start().await;
    let (plain, broker) = (cluster.plain().await, windlass::open(&cluster.url("")).await.unwrap());
    plain.add_stream("ORDERS", json!({ "num_replicas": 3 })).await;
    let changes = async {
        for _ in 0..3 {
            let (old, count) = (cluster.leader("STREAM.INFO.ORDERS").await, plain.count("ORDERS").await);
            until("messages flow", async || plain.count("ORDERS").await > count + 50).await;
            plain.call("STREAM.LEADER.STEPDOWN.ORDERS", Value::Null).await;
            until("the leader changes", async || cluster.leader("STREAM.INFO.ORDERS").await != old).await;
        }
    };
    let ticks =
        stream::repeat(Duration::from_millis(5)).then(|pause| SystemClock.sleep(pause)).take_until(changes);
    let publishes = ticks.map(|()| broker.publish_to("ORDERS", "orders.paid", "")).buffer_unordered(1_000);
    let errors: Vec<_> = publishes.filter_map(async |result| result.err()).collect().await;
    // The old leader can drop the messages that it has just got, without a reply.
    assert!(
        errors.len() < 30 && errors.iter().all(|error| error.kind() == ErrorKind::Unconfirmed),
        "{errors:?}"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn announced_servers_are_used_at_random_unless_the_url_forbids_it() {
    let cluster = Cluster::start().await;
    let url = cluster.nodes[0].url();
    let confined = windlass::open(&format!("{url}?ignore_discovered_servers=true")).await.unwrap();
    let brokers = futures::future::join_all([(); 24].map(|()| watched(url.clone()))).await;
    cluster.nodes[0].server.kill();
    let mut hosts = BTreeSet::new();
    for (broker, events) in brokers {
        until("another server answers", async || broker.list_queues().await.is_ok()).await;
        if let Some(ConnectionEvent::Connected { host, .. }) = events.lock().unwrap().last() {
            hosts.insert(host.clone());
        }
    }
    assert_eq!(hosts, cluster.nodes[1..].iter().map(Nats::address).collect());
    assert_error(confined.list_queues().await, ErrorKind::Disconnected, &cluster.nodes[0].address());
}

#[tokio::test]
#[ignore = "slow"]
async fn an_announced_address_has_the_certificate_for_the_name_in_the_url() {
    let authority = Authority::new("test");
    let server = authority.server(&["localhost"]);
    let files = [("ca", &*authority.certificate()), ("server", &server.certificate), ("key", &server.key)];
    let tls = "tls { cert_file: 'FOLDER/server', key_file: 'FOLDER/key', timeout: 60 }";
    let cluster = Cluster::with_config(|_| tls.into(), &files).await;
    let first = &cluster.nodes[0];
    let url = format!("tls://localhost:{}?tls_ca_file={}", first.server.port(), first.file("ca"));
    let broker = windlass::open(&url).await.unwrap();
    first.server.kill();
    until("another server answers", async || broker.list_queues().await.is_ok()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn connections_leave_a_server_in_lame_duck_mode_before_it_closes_them() {
    let cluster = Cluster::start().await;
    let (broker, events) = watched(format!("{}?replicas=3&lease_ms=5000", cluster.nodes[0].url())).await;
    broker.create_queue("ledger").await.unwrap();
    let ledger = Ledger::default();
    let consumer = ledger.consume(&broker, "ledger").await;
    let numbers = stream::iter(0..).take_until(cluster.nodes[0].retire());
    let publishes = numbers.then(|number| publish(broker.clone(), "ledger".into(), number..number + 1));
    ledger.check("lame duck mode", &broker, "ledger", &publishes.concat().await).await;
    consumer.stop().await;
    let events = events.lock().unwrap();
    assert!(events.iter().all(|event| matches!(event, ConnectionEvent::Connected { .. })), "{events:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_first_calls_wait_for_a_cluster_that_starts() {
    let (cluster, logs) = (Cluster::start_unchecked(|_| String::new(), &[]).await, Logs::default());
    let _guard = log_to(logs.clone());
    cluster.nodes[1..].iter().for_each(|node| node.server.kill());
    let broker = windlass::open(&cluster.url("replicas=3&startup_timeout_ms=0")).await.unwrap();
    tokio::join!(assert_works(&broker, "orders"), async {
        until("the wait is logged", async || logs.count("JetStream is not ready") > 0).await;
        for node in &cluster.nodes[1..] {
            node.server.restart().await;
        }
    });
}

#[tokio::test]
#[ignore = "slow"]
async fn a_server_that_is_cut_off_from_its_cluster_is_left() {
    let ((lonely, _absent), working) = (lonely_node().await, Nats::start().await);
    let impatient = windlass::open(&format!("{}?startup_timeout_ms=1000", lonely.url())).await.unwrap();
    let error = impatient.create_queue("orders").await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("a majority"), "{error}");
    let url = format!("{},{}?startup_timeout_ms=120000", lonely.url(), working.url());
    assert_works(&windlass::open(&url).await.unwrap(), "orders").await;
}
