//! Queues, exchanges and bindings after a lost connection, and declarations beside running consumers.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use windlass::source::{Health, Nack};
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::{Broker, ErrorKind, Message, MessageSource};

use crate::foreign::{ALL, Foreign, Handled, NO_CONFIGURE};
use crate::support::rabbit::{Node, Options, Raw, Series};
use crate::support::{Logs, Proxy, log_to, receive, until, until_at_most};
use crate::{broker_with_losses, until_ready};

/// Connects with a publish timeout that a new quorum queue meets on a busy machine.
async fn open(uri: &str) -> Broker {
    windlass::open(&format!("{uri}?publish_timeout_ms=60000")).await.unwrap()
}

/// A service behind a proxy, and another program that stays connected.
pub(crate) struct Site {
    pub(crate) node: &'static Node,
    pub(crate) proxy: Proxy,
    pub(crate) service: Broker,
    pub(crate) other: Broker,
}

impl Site {
    pub(crate) async fn new() -> Self {
        let node = Node::shared().await;
        let proxy = Proxy::start(node.amqp_port());
        let service = open(&node.uri_at(proxy.port())).await;
        Self { node, proxy, service, other: open(&node.uri()).await }
    }

    pub(crate) async fn disconnect(&self) {
        self.proxy.refuse(true).await;
        self.proxy.cut().await;
    }

    pub(crate) async fn reconnect(&self) {
        self.proxy.refuse(false).await;
    }

    /// Deletes objects while the service is disconnected, as a restart without data does.
    pub(crate) async fn lose(&self, queues: &[&str], exchanges: &[&str]) {
        self.disconnect().await;
        for queue in queues {
            self.other.delete_queue(queue).await.unwrap();
        }
        for exchange in exchanges {
            self.delete_exchange(exchange).await;
        }
    }

    pub(crate) async fn delete_exchange(&self, exchange: &str) {
        self.node.management().request("DELETE", &self.node.api_path("exchanges", exchange), None).await;
    }

    async fn lacks(&self, queue: &str) -> bool {
        self.other.stats(queue).await.is_err_and(|error| error.kind() == ErrorKind::NotFound)
    }

    pub(crate) async fn until_gone(&self, queue: &str) {
        until("the queue is gone", || self.lacks(queue)).await;
    }

    pub(crate) async fn until_bound(&self, exchange: &str, count: usize) {
        let path = format!("{}/bindings/source", self.node.api_path("exchanges", exchange));
        until("the exchange has its bindings", async || {
            let bindings = self.node.management().try_get(&path).await;
            bindings.is_some_and(|bindings| bindings.as_array().unwrap().len() == count)
        })
        .await;
    }

    /// Waits until the service has repeated its topology, which it does before any new declaration.
    pub(crate) async fn until_restored(&self) {
        let later = Topology::new().queue(QueueSpec::new("later"));
        until("the service declares", async || self.service.declare(&later).await.is_ok()).await;
    }

    async fn assert_delivers(&self, handled: &Handled) {
        self.until_bound("events", 1).await;
        for id in 0..10 {
            self.other.publish_to("events", "a", Message::new("{}").with_id(id.to_string())).await.unwrap();
        }
        handled.until(10).await;
    }
}

fn bound(queue: QueueSpec) -> Topology {
    let binding = BindingSpec::queue(queue.name(), "events", "a");
    Topology::new().exchange(ExchangeSpec::direct("events")).queue(queue).binding(binding)
}

pub(crate) async fn until_not_ready(source: &Arc<dyn MessageSource>, cause: &str) {
    until(cause, async || matches!(source.health(), Health::NotReady { reason } if reason.contains(cause)))
        .await;
}

async fn retry_once(broker: &Broker, source: &Arc<dyn MessageSource>) {
    broker.publish(source.queue_name(), "{}").await.unwrap();
    source
        .nack(receive(source).await.receipt, Nack::retry_after(Duration::from_millis(10), "test"))
        .await
        .unwrap();
    assert_eq!(receive(source).await.message.attempt(), 2);
}

#[tokio::test]
async fn a_claimed_queue_is_bound_again() {
    let site = Site::new().await;
    let handled = Handled::default();
    let _consumer = handled.consume(site.service.claim("mine").await.unwrap());
    site.service.bind("mine", "events", "#").await.unwrap();
    site.disconnect().await;
    site.until_gone("mine").await;
    site.reconnect().await;
    site.assert_delivers(&handled).await;
}

#[tokio::test]
async fn a_replica_that_only_found_its_queue_and_exchange_creates_them_again() {
    let site = Site::new().await;
    for broker in [&site.other, &site.service] {
        broker.create_queue("jobs").await.unwrap();
        broker.bind("jobs", "events", "#").await.unwrap();
    }
    let handled = Handled::default();
    let _consumer = handled.consume(site.service.source("jobs").await.unwrap());
    site.lose(&["jobs", "jobs.dlq"], &["events"]).await;
    site.reconnect().await;
    site.assert_delivers(&handled).await;
    until_ready(&site.other, "jobs.dlq", 0).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn three_replicas_resume_on_a_broker_that_has_lost_its_data() {
    let node = Node::start(Options::new().plugin("rabbitmq_consistent_hash_exchange")).await;
    let topology = Topology::new()
        .exchange(ExchangeSpec::new("shards", "x-consistent-hash"))
        .queue(QueueSpec::quorum("shard"))
        .binding(BindingSpec::queue("shard", "shards", "1"));
    let handled = Handled::default();
    let mut consumers = Vec::new();
    for _ in 0..3 {
        let replica = open(&node.uri()).await;
        replica.declare(&topology).await.unwrap();
        replica.create_queue("jobs").await.unwrap();
        replica.bind("jobs", "events", "#").await.unwrap();
        for queue in ["jobs", "shard"] {
            consumers.push(handled.consume(replica.source(queue).await.unwrap()));
        }
    }
    node.wipe().await;

    let raw = Raw::connect(&node.uri()).await;
    let producer = open(&node.uri()).await;
    for (queue, exchange) in [("jobs", "events"), ("shard", "shards")] {
        until("all replicas consume", async || raw.count(queue).await == Some((0, 3))).await;
        until("the queue is bound", async || {
            producer.publish_to(exchange, "0", Message::new("{}").with_id("0")).await.is_ok()
        })
        .await;
        for number in 1..10 {
            let id = number.to_string();
            producer.publish_to(exchange, &id, Message::new("{}").with_id(&*id)).await.unwrap();
        }
    }
    handled.until(20).await;
}

#[tokio::test]
async fn the_bindings_of_an_existing_queue_are_left_alone() {
    let site = Site::new().await;
    site.service.create_queue("jobs").await.unwrap();
    site.service.bind("jobs", "events", "#").await.unwrap();
    let handled = Handled::default();
    let _consumer = handled.consume(site.service.source("jobs").await.unwrap());
    site.disconnect().await;
    site.other.unbind("jobs", "events", "#").await.unwrap();
    site.other.publish("jobs", Message::new("{}").with_id("1")).await.unwrap();
    site.reconnect().await;
    handled.until(1).await;
    assert_eq!(site.other.publish_to("events", "a", "{}").await.unwrap_err().kind(), ErrorKind::Unroutable);
}

#[tokio::test]
async fn a_source_waits_for_the_owner_of_its_queue_and_exchange() {
    let site = Site::new().await;
    let queue = Topology::new().queue(QueueSpec::new("jobs"));
    let both = queue.clone().exchange(ExchangeSpec::direct("events"));
    site.other.declare(&both).await.unwrap();
    site.service.create_queue("jobs").await.unwrap();
    site.service.bind("jobs", "events", "a").await.unwrap();
    let source = site.service.source("jobs").await.unwrap();
    let handled = Handled::default();
    let _consumer = handled.consume(Arc::clone(&source));
    site.lose(&["jobs"], &["events"]).await;
    site.reconnect().await;

    until_not_ready(&source, "does not exist").await;
    site.other.declare(&queue).await.unwrap();
    until_not_ready(&source, "no exchange 'events'").await;
    site.other.declare(&both).await.unwrap();
    site.assert_delivers(&handled).await;
    until("the source is ready", async || source.health() == Health::Ready).await;
}

#[tokio::test]
async fn a_topology_returns_beside_a_conflict_and_without_its_removed_parts() {
    let site = Site::new().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let topology = bound(QueueSpec::quorum("jobs"))
        .queue(QueueSpec::new("changed"))
        .queue(QueueSpec::new("deleted"))
        .binding(BindingSpec::queue("jobs", "events", "unbound"));
    site.service.declare(&topology).await.unwrap();
    site.service.unbind("jobs", "events", "unbound").await.unwrap();
    site.service.delete_queue("deleted").await.unwrap();
    let handled = Handled::default();
    let _consumer = handled.consume(site.service.source("jobs").await.unwrap());
    site.lose(&["jobs", "changed"], &["events"]).await;
    Foreign::new("changed", json!({"x-max-length": 5})).await;
    site.reconnect().await;

    site.assert_delivers(&handled).await;
    site.until_bound("events", 1).await;
    assert!(site.lacks("deleted").await);
    assert_eq!(logs.count("`x-max-length` is 5 on the broker, but not set"), 1, "{}", logs.text());
    assert_eq!(logs.count("recreated it, but its messages are lost"), 1, "{}", logs.text());
}

#[tokio::test]
async fn an_idle_process_restores_its_topology_each_time() {
    let site = Site::new().await;
    site.service.declare(&bound(QueueSpec::new("jobs"))).await.unwrap();
    for _ in 0..2 {
        site.lose(&["jobs"], &["events"]).await;
        site.reconnect().await;
        site.until_bound("events", 1).await;
    }
    site.service.publish_to("events", "a", "{}").await.unwrap();
}

#[tokio::test]
async fn an_exclusive_auto_delete_queue_keeps_its_messages_until_its_source_closes() {
    let site = Site::new().await;
    site.service.declare(&bound(QueueSpec::exclusive("mine").auto_delete(true))).await.unwrap();
    for id in 0..200 {
        site.other.publish_to("events", "a", Message::new("{}").with_id(id.to_string())).await.unwrap();
    }
    let handled = Handled::default();
    let consumer = handled.consume(site.service.source("mine").await.unwrap());
    handled.until(200).await;
    consumer.stop().await;
    site.until_gone("mine").await;
}

#[tokio::test]
async fn an_auto_delete_queue_whose_source_has_closed_returns_only_with_the_next_one() {
    let site = Site::new().await;
    site.service.declare(&bound(QueueSpec::new("mine").auto_delete(true))).await.unwrap();
    let handled = Handled::default();
    let consumer = handled.consume(site.service.source("mine").await.unwrap());
    site.assert_delivers(&handled).await;
    consumer.stop().await;
    site.until_gone("mine").await;

    // Without a consumer, the queue would collect events for ever.
    site.disconnect().await;
    site.reconnect().await;
    site.until_restored().await;
    assert!(site.lacks("mine").await);

    let _consumer = handled.consume(site.service.source("mine").await.unwrap());
    site.assert_delivers(&handled).await;
    handled.until(20).await;
}

#[tokio::test]
async fn an_auto_delete_queue_whose_source_closes_during_an_outage_stays_away() {
    let site = Site::new().await;
    site.service.declare(&bound(QueueSpec::new("mine").auto_delete(true))).await.unwrap();
    let source = site.service.source("mine").await.unwrap();
    let handled = Handled::default();
    let consumer = handled.consume(Arc::clone(&source));
    site.assert_delivers(&handled).await;
    site.disconnect().await;
    site.until_gone("mine").await;
    until_not_ready(&source, "").await;
    consumer.stop().await;
    site.reconnect().await;
    site.until_restored().await;
    assert!(site.lacks("mine").await);
}

/// Declares only the exchange, and uses the released calls for the queue.
async fn bind_jobs_to(site: &Site, exchange: &Topology) -> Arc<dyn MessageSource> {
    site.service.declare(exchange).await.unwrap();
    site.service.create_queue("jobs").await.unwrap();
    site.service.bind("jobs", "events", "a").await.unwrap();
    site.service.source("jobs").await.unwrap()
}

#[tokio::test]
async fn a_bind_returns_with_its_transient_exchange_even_if_another_program_is_first() {
    let site = Site::new().await;
    let exchange = Topology::new().exchange(ExchangeSpec::direct("events").durable(false));
    let source = bind_jobs_to(&site, &exchange).await;
    site.lose(&[], &["events"]).await;
    site.other.declare(&exchange).await.unwrap();
    site.reconnect().await;
    site.until_restored().await;
    site.other.publish_to("events", "a", "first").await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "first");
}

#[tokio::test]
async fn the_recovery_of_two_transient_exchanges_does_not_wait_for_the_owner_of_their_queue() {
    let site = Site::new().await;
    let theirs = Topology::new().queue(QueueSpec::new("jobs"));
    site.other.declare(&theirs).await.unwrap();
    let exchanges = Topology::new()
        .exchange(ExchangeSpec::direct("events").durable(false))
        .exchange(ExchangeSpec::direct("commands").durable(false));
    let _source = bind_jobs_to(&site, &exchanges).await;
    site.service.bind("jobs", "commands", "a").await.unwrap();
    site.lose(&["jobs"], &["events", "commands"]).await;
    site.reconnect().await;
    site.until_restored().await;

    site.other.declare(&theirs).await.unwrap();
    site.until_bound("events", 1).await;
    site.until_bound("commands", 1).await;
}

#[tokio::test]
async fn a_declared_exchange_takes_no_own_event_before_the_queues_of_bind_are_back() {
    let site = Site::new().await;
    let _source = bind_jobs_to(&site, &Topology::new().exchange(ExchangeSpec::direct("events"))).await;
    site.lose(&["jobs", "jobs.dlq"], &["events"]).await;
    site.reconnect().await;
    until("the service publishes", async || site.service.broadcast_to("events", "a", "{}").await.is_ok())
        .await;
    assert_eq!(site.other.browse("jobs", 1).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_source_reports_why_its_declared_queue_cannot_return() {
    let node = Node::shared().await;
    let proxy = Proxy::start(node.amqp_port());
    let uri = node.uri_of("demoted", ALL).await;
    let service =
        open(&uri.replace(&format!(":{}/", node.amqp_port()), &format!(":{}/", proxy.port()))).await;
    let site = Site { node, proxy, service, other: open(&node.uri()).await };
    site.service.declare(&Topology::new().queue(QueueSpec::new("jobs"))).await.unwrap();
    let source = site.service.source("jobs").await.unwrap();
    let _consumer = Handled::default().consume(Arc::clone(&source));

    site.lose(&["jobs"], &[]).await;
    node.uri_of("demoted", NO_CONFIGURE).await;
    site.reconnect().await;
    until_not_ready(&source, "requires a permission that the user lacks").await;
    node.uri_of("demoted", ALL).await;
    until("the source is ready", async || source.health() == Health::Ready).await;
}

#[tokio::test]
async fn an_auto_delete_exchange_returns_after_the_old_exclusive_queue_has_taken_it_along() {
    let site = Site::new().await;
    let topology = Topology::new()
        .exchange(ExchangeSpec::direct("events").auto_delete(true))
        .queue(QueueSpec::exclusive("mine"))
        .binding(BindingSpec::queue("mine", "events", "a"));
    site.service.declare(&topology).await.unwrap();
    let source = site.service.source("mine").await.unwrap();
    site.disconnect().await;
    site.until_gone("mine").await;

    // Stands for a half-open connection, which the broker keeps until it misses its heartbeats.
    let half_open = open(&site.node.uri()).await;
    half_open.declare(&topology).await.unwrap();
    site.reconnect().await;
    until("the service publishes", async || site.service.broadcast("amq.fanout", "").await.is_ok()).await;
    half_open.delete_queue("mine").await.unwrap();

    site.until_bound("events", 1).await;
    site.other.publish_to("events", "a", "later").await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "later");
}

#[tokio::test]
async fn a_publish_does_not_hide_that_an_operator_has_deleted_a_bound_exchange() {
    let site = Site::new().await;
    let topology = Topology::new()
        .exchange(ExchangeSpec::fanout("events").auto_delete(true))
        .queue(QueueSpec::new("jobs"))
        .binding(BindingSpec::queue("jobs", "events", ""));
    site.service.declare(&topology).await.unwrap();
    site.delete_exchange("events").await;
    assert_eq!(site.service.broadcast_to("events", "", "{}").await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn a_declared_queue_that_an_operator_replaces_is_bound_again() {
    let site = Site::new().await;
    site.service.declare(&bound(QueueSpec::new("jobs"))).await.unwrap();
    let source = site.service.source("jobs").await.unwrap();
    let handled = Handled::default();
    let _consumer = handled.consume(Arc::clone(&source));
    site.assert_delivers(&handled).await;
    site.other.delete_queue("jobs").await.unwrap();
    until_not_ready(&source, "`declare`").await;
    site.other.declare(&Topology::new().queue(QueueSpec::new("jobs"))).await.unwrap();
    site.assert_delivers(&handled).await;
    handled.until(20).await;
}

#[tokio::test]
async fn a_subscriber_waits_for_the_exchange_of_another_program() {
    let site = Site::new().await;
    let theirs = Topology::new().exchange(ExchangeSpec::fanout("events").durable(false));
    site.other.declare(&theirs).await.unwrap();
    let source = site.service.subscribe("events").await.unwrap();
    let handled = Handled::default();
    let _consumer = handled.consume(Arc::clone(&source));
    site.lose(&[], &["events"]).await;
    site.reconnect().await;
    until_not_ready(&source, "restart the application that declares it").await;
    site.other.declare(&theirs).await.unwrap();
    site.assert_delivers(&handled).await;
}

#[tokio::test]
async fn a_subscriber_gets_every_message_of_a_foreign_topic_exchange() {
    let site = Site::new().await;
    let theirs =
        Topology::new().exchange(ExchangeSpec::topic("events")).exchange(ExchangeSpec::direct("keys"));
    site.other.declare(&theirs).await.unwrap();
    let handled = Handled::default();
    let _consumer = handled.consume(site.service.subscribe("events").await.unwrap());
    site.assert_delivers(&handled).await;
    let error = site.service.subscribe("keys").await.err().unwrap();
    assert!(error.kind() == ErrorKind::Unsupported && !error.is_transient(), "{error}");
}

/// RabbitMQ 3 ends the connection for the unknown type, and a node that forbids transient queues for those.
#[tokio::test]
async fn a_declaration_that_ends_its_connection_does_not_affect_consumers() {
    let (broker, losses) = broker_with_losses().await;
    broker.create_queue("jobs").await.unwrap();
    broker.publish("jobs", "{}").await.unwrap();
    let source = broker.source("jobs").await.unwrap();
    let delivery = receive(&source).await;

    let error =
        broker.declare(&Topology::new().exchange(ExchangeSpec::new("x", "x-none"))).await.unwrap_err();
    assert!(error.to_string().contains("enable its plugin"), "{error:?}");
    if let Err(error) = broker.declare(&Topology::new().queue(QueueSpec::new("q").durable(false))).await {
        assert!(error.to_string().contains("neither durable nor exclusive"), "{error:?}");
    }
    source.ack(delivery.receipt).await.unwrap();
    assert!(losses.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_wait_queue_is_declared_on_a_connection_that_closes_again() {
    let site = Site::new().await;
    site.service.create_queue("jobs").await.unwrap();
    let source = site.service.source("jobs").await.unwrap();
    retry_once(&site.service, &source).await;
    site.proxy.until(|counts| counts.accepted == 3 && counts.open() == 2).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_wait_queue_that_cannot_start_repeats_no_other_message() {
    let node = Node::start(Options::new()).await;
    let broker = open(&node.uri()).await;
    broker.create_queue("jobs").await.unwrap();
    for _ in 0..2 {
        broker.publish("jobs", "{}").await.unwrap();
    }
    let source = broker.source("jobs").await.unwrap();
    let running = receive(&source).await;
    let failed = receive(&source).await;

    // This supervisor starts quorum queues. An overloaded one misses the same deadline as a frozen one.
    node.ctl(&["eval", "sys:suspend(ra_server_sup_sup)."]).await;
    let retry = source.nack(failed.receipt, Nack::retry_after(Duration::from_millis(10), "test"));
    let recover = async {
        let log = node.folder().join("log/node.log");
        let has_failed =
            async || std::fs::read_to_string(&log).unwrap().contains("internal_error").then_some(());
        until_at_most(Duration::from_secs(120), has_failed)
            .await
            .expect("the declaration ends its connection");
        node.ctl(&["eval", "sys:resume(ra_server_sup_sup)."]).await;
    };
    let (retried, ()) = tokio::join!(retry, recover);
    assert!(retried.unwrap_err().is_transient());

    source.ack(running.receipt).await.unwrap();
    assert_eq!(receive(&source).await.message.id(), failed.message.id());
}

#[tokio::test]
async fn the_wait_queue_of_a_declared_auto_delete_queue_expires() {
    let node = Node::shared().await;
    let broker = open(&node.uri()).await;
    broker.declare(&Topology::new().queue(QueueSpec::new("instance-7").auto_delete(true))).await.unwrap();
    let source = broker.source("instance-7").await.unwrap();
    retry_once(&broker, &source).await;
    let queues = node.management().try_get(node.api_path("queues", "").trim_end_matches('/')).await.unwrap();
    let wait = queues.as_array().unwrap().iter().find(|queue| queue["name"] != "instance-7").unwrap();
    assert_eq!(wait["arguments"]["x-expires"], 60_010, "{queues}");
}

#[tokio::test]
async fn a_user_with_only_two_connections_still_gets_wait_queues() {
    let node = Node::shared().await;
    let path = node.api_path("vhost-limits", "max-connections");
    assert_eq!(node.management().request("PUT", &path, Some(&json!({"value": 2}))).await.0, 204);
    let broker = open(&node.uri()).await;
    broker.create_queue("jobs").await.unwrap();
    let source = broker.source("jobs").await.unwrap();
    retry_once(&broker, &source).await;
    until_ready(&broker, "jobs.wait.v2.10ms", 0).await;
}

#[tokio::test]
async fn a_start_on_existing_queues_warns_once_and_names_each_queue() {
    let node = Node::shared().await;
    let broker = open(&node.uri()).await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    for queue in ["a", "b", "c", "d", "e", "f", "g", "h", "i"] {
        Foreign::new(queue, json!({"x-queue-type": "quorum"})).await;
        broker.create_queue(queue).await.unwrap();
        broker.source(queue).await.unwrap();
    }
    let has_limit = node.series() >= Series(4, 0);
    assert_eq!(logs.count("WARN"), usize::from(has_limit), "{}", logs.text());
    assert_eq!(logs.count(r#"queue="i" risk=DefaultDeliveryLimit"#) > 0, has_limit, "{}", logs.text());
}

#[tokio::test]
async fn the_lost_queues_of_an_exchange_return_together_when_one_is_created_again() {
    let site = Site::new().await;
    let mut sources = Vec::new();
    for queue in ["a", "b"] {
        site.service.create_queue(queue).await.unwrap();
        site.service.bind(queue, "events", "#").await.unwrap();
        sources.push(site.service.source(queue).await.unwrap());
    }
    site.lose(&["a", "b"], &["events"]).await;
    site.reconnect().await;
    until("the queue is created", async || site.service.create_queue("a").await.is_ok()).await;
    site.service.publish_to("events", "a", "first").await.unwrap();
    for source in &sources {
        assert_eq!(receive(source).await.message.body(), "first");
    }
}
