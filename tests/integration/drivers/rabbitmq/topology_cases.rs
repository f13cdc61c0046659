//! The cases of `declare` that also run in memory, and an export of a real broker.

#[path = "../../../support/topology_cases.rs"]
mod cases;

use windlass::Broker;
use windlass::rabbitmq::{Config, RabbitMq};
use windlass::topology::{BindingSpec, Definitions, ExchangeSpec, QueueSpec, Topology};

use crate::support::rabbit::{Node, Series};

async fn connect() -> Broker {
    let mut config = Config::from_uri(&Node::shared().await.uri()).unwrap();
    config.publish_timeout_ms = 60_000; // a busy machine may need more than the default of 5 s
    RabbitMq::new(config).connect().await.unwrap()
}

async fn connect_twice() -> (Broker, Broker) {
    (connect().await, connect().await)
}

async fn has_rules_of_4_3() -> bool {
    Node::shared().await.series() >= Series(4, 3)
}

#[tokio::test]
async fn an_export_matches_its_own_broker_and_sets_up_another_virtual_host() {
    let node = Node::shared().await;
    let source = windlass::open(&node.uri()).await.unwrap();
    assert_eq!(source.virtual_host(), Some(node.vhost()));
    let internal = ExchangeSpec::headers("by-region").internal(true);
    let topology = Topology::new()
        .exchange(ExchangeSpec::topic("shop"))
        .exchange(internal.clone())
        .queue(QueueSpec::classic("billing").max_priority(5))
        .queue(QueueSpec::new("audit"))
        .bind("audit", "amq.topic", "#")
        .binding(BindingSpec::exchange("by-region", "shop", "order.*"))
        .binding(BindingSpec::queue("billing", "by-region", "").argument("region", "eu"));
    source.declare(&topology).await.unwrap();

    let path = format!("/api/definitions/{}", node.vhost());
    let export = node.management().try_get(&path).await.unwrap().to_string();
    let topology = Definitions::from_json(export, source.virtual_host()).unwrap().topology;
    source.declare(&topology).await.unwrap();

    let other = format!("{}-copy", node.vhost());
    node.add_vhost(&other).await;
    let target = windlass::open(&node.uri().replace(node.vhost(), &other)).await.unwrap();
    // Earlier releases export internal exchanges, too.
    if node.series() >= Series(4, 3) {
        cases::assert_fails(target.declare(&topology).await, windlass::ErrorKind::NotFound, "by-region");
    }
    target.declare(&topology.exchange(internal)).await.unwrap();
    let message = windlass::Message::new("{}").with_header("region", "eu");
    target.publish_to("shop", "order.paid", message).await.unwrap();
}

#[tokio::test]
async fn an_export_after_a_retry_leaves_out_only_the_objects_of_windlass() {
    let node = Node::shared().await;
    let source = windlass::open(&node.uri()).await.unwrap();
    let own_loop =
        QueueSpec::classic("jobs.wait.9s").dead_letter_exchange("").dead_letter_routing_key("jobs");
    source.declare(&Topology::new().queue(QueueSpec::classic("jobs")).queue(own_loop)).await.unwrap();
    let export = async || {
        let json = node.management().try_get(&format!("/api/definitions/{}", node.vhost())).await.unwrap();
        Definitions::from_json(json.to_string(), None).unwrap()
    };
    let before = export().await;
    assert_eq!(before.topology.queues().len(), 2);

    source.publish_after("jobs", "{}", std::time::Duration::from_secs(33)).await.unwrap();
    let after = export().await;
    assert_eq!((after.topology.exchanges(), after.topology.bindings()), (&[][..], &[][..]));
    assert_eq!(after.topology.queues().len(), 2);
    assert!(after.skipped.iter().any(|text| text.contains("of windlass (4)")), "{:?}", after.skipped);
}
