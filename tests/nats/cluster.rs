//! A cluster of three servers.

use serde_json::Value;

use crate::support::ledger::{Ledger, publish, size};
use crate::support::nats::Nats;
use crate::support::{Ports, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_loses_no_message_with_its_leader() {
    let all = [(); 3].map(|()| Ports::claim().unwrap());
    let routes = all.each_ref().map(|ports| format!("nats://127.0.0.1:{}", ports.distribution)).join(",");
    let mut nodes = Vec::new();
    for (number, ports) in all.into_iter().enumerate() {
        let cluster = format!("name: test, listen: '127.0.0.1:{}', routes: [{routes}]", ports.distribution);
        nodes.push(Nats::on(ports, &format!("server_name: n{number}\ncluster {{ {cluster} }}"), &[]).await);
    }
    let url = |hosts: Vec<String>| format!("nats://{}?replicas=3&lease_ms=5000", hosts.join(","));
    let creator = windlass::open(&url(vec![nodes[0].address()])).await.unwrap();
    until("the cluster has a leader", async || creator.create_queue("ledger").await.is_ok()).await;
    let info = nodes[0].plain().await.call("STREAM.INFO.ledger", Value::Null).await;
    assert_eq!(info["config"]["num_replicas"], 3);

    // The client starts on the leader of the stream.
    nodes.swap(0, info["cluster"]["leader"].as_str().unwrap()[1..].parse().unwrap());
    let broker = windlass::open(&url(nodes.iter().map(Nats::address).collect())).await.unwrap();
    let (count, ledger) = (size(2_000), Ledger::default());
    let consumer = ledger.consume(&broker, "ledger").await;
    let publishing = tokio::spawn(publish(broker.clone(), "ledger".into(), 0..count));
    ledger.until(count / 4).await;
    nodes[0].server.kill();
    ledger.check("a killed leader", &broker, "ledger", &publishing.await.unwrap()).await;
    consumer.stop().await;
}
