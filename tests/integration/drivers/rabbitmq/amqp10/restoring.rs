//! Queues and bindings that are gone after a lost connection.

use std::sync::Arc;

use lapin::ExchangeKind;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use windlass::source::Health;
use windlass::topology::{QueueSpec, Topology};
use windlass::{Broker, ErrorKind, MessageSource};

use crate::foreign::{Foreign, assert_fails, one_warning};
use crate::support::{Logs, Proxy, bounded, log_to, until};
use crate::url;

/// A service behind a proxy, and the programs around it.
struct Site {
    foreign: Foreign,
    other: Broker,
    proxy: Proxy,
    service: Broker,
}

impl Site {
    async fn new() -> Self {
        let (foreign, other) = Foreign::connect().await;
        let proxy = Proxy::start(foreign.node.amqp_port());
        let service = windlass::open(&url(&foreign.node.uri_at(proxy.port()))).await.unwrap();
        Self { foreign, other, proxy, service }
    }

    /// Returns when the source has its connection.
    async fn consume(&self, queue: &str) -> Worker {
        let mut worker = Worker::start(self.service.source(queue).await.unwrap());
        self.other.publish(queue, "first").await.unwrap();
        worker.until_received("first").await;
        worker
    }

    /// Deletes objects while the service is disconnected, like a broker that restarts without its data.
    async fn lose(&self, queues: &[&str], exchanges: &[&str]) {
        self.proxy.refuse(true).await;
        self.proxy.cut().await;
        for queue in queues {
            self.other.delete_queue(queue).await.unwrap();
        }
        let channel = self.foreign.raw.channel().await;
        for &exchange in exchanges {
            channel.exchange_delete(exchange.into(), Default::default()).await.unwrap();
        }
        self.proxy.refuse(false).await;
    }

    /// Waits for a binding, and checks that the worker gets ten of ten later events.
    async fn until_routed(&self, worker: &mut Worker, exchange: &str, key: &str) {
        until("the queue is bound", async || self.other.publish_to(exchange, key, "").await.is_ok()).await;
        for number in 0..10 {
            let body = format!("{exchange} {number}");
            self.other.publish_to(exchange, key, body.clone()).await.unwrap();
            worker.until_received(&body).await;
        }
    }

    async fn assert_unbound(&self, exchange: &str, key: &str) {
        assert_fails(self.other.publish_to(exchange, key, "").await, ErrorKind::Unroutable, key);
    }

    async fn assert_no_exchange(&self, exchange: &str) {
        assert_fails(self.other.publish_to(exchange, "", "").await, ErrorKind::NotFound, exchange);
    }
}

/// Receives and acks in the background.
struct Worker {
    source: Arc<dyn MessageSource>,
    bodies: mpsc::Receiver<Vec<u8>>,
    _task: JoinSet<()>,
}

impl Worker {
    fn start(source: Arc<dyn MessageSource>) -> Self {
        let (sender, bodies) = mpsc::channel(100);
        let shared = Arc::clone(&source);
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                match shared.receive().await {
                    Ok(delivery) => {
                        let _ = shared.ack(delivery.receipt).await; // a cut can fail it
                        sender.send(delivery.message.body().to_vec()).await.unwrap();
                    }
                    Err(error) => assert!(error.is_transient(), "{error:?}"),
                }
            }
        });
        Self { source, bodies, _task: task }
    }

    async fn until_received(&mut self, body: &str) {
        while bounded(body, self.bodies.recv()).await.unwrap() != body.as_bytes() {}
    }

    async fn until_not_ready(&self, cause: &str) {
        let names_cause =
            async || matches!(self.source.health(), Health::NotReady { reason } if reason.contains(cause));
        until(cause, names_cause).await;
    }
}

#[tokio::test]
async fn a_claimed_queue_is_bound_again_until_its_source_closes() {
    let site = Site::new().await;
    let source = site.service.claim("own").await.unwrap();
    for key in ["dropped", "kept"] {
        site.service.bind("own", "events", key).await.unwrap();
    }
    site.service.unbind("own", "events", "dropped").await.unwrap();
    site.assert_unbound("events", "dropped").await;
    site.proxy.cut().await;
    until("the queue is gone", async || site.other.stats("own").await.is_err()).await;

    let mut worker = Worker::start(Arc::clone(&source));
    site.until_routed(&mut worker, "events", "kept").await;
    site.assert_unbound("events", "dropped").await;

    drop(worker);
    source.close().await.unwrap();
    let mut worker = Worker::start(site.service.claim("own").await.unwrap());
    site.service.bind("own", "news", "#").await.unwrap();
    site.lose(&[], &["news"]).await;
    site.until_routed(&mut worker, "news", "a").await;
    site.assert_unbound("events", "kept").await;
}

#[tokio::test]
async fn a_service_restores_the_objects_that_it_has_created_or_found_with_its_settings() {
    let site = Site::new().await;
    site.other.create_queue("found").await.unwrap();
    site.other.bind("found", "found", "kept").await.unwrap();
    for name in ["created", "found"] {
        site.service.create_queue(name).await.unwrap();
        for key in ["dropped", "kept"] {
            site.service.bind(name, name, key).await.unwrap();
        }
        site.service.unbind(name, name, "dropped").await.unwrap();
        let mut worker = site.consume(name).await;
        let dead_letters = format!("{name}.dlq");
        site.lose(&[name, &dead_letters], &[name]).await;

        site.until_routed(&mut worker, name, "kept").await;
        site.assert_unbound(name, "dropped").await;
        site.other.publish(&dead_letters, "{}").await.unwrap();
    }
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
    // The sources above are idle, so this one shows that the process has noticed the outage.
    site.other.create_queue("witness").await.unwrap();
    let witness = site.consume("witness").await;
    site.lose(&["a", "b", "witness"], &["events"]).await;
    witness.until_not_ready("does not exist").await;

    site.service.create_queue("a").await.unwrap();
    site.other.publish_to("events", "key", "first").await.unwrap();
    for source in sources {
        Worker::start(source).until_received("first").await;
    }
}

#[tokio::test]
async fn a_restored_queue_still_matches_its_topology() {
    let site = Site::new().await;
    let topology = Topology::new().queue(
        QueueSpec::new("billing")
            .argument("x-queue-type", "quorum")
            .argument("x-delivery-limit", 1_000_000_i64),
    );
    let owner = windlass::open(&site.foreign.node.uri()).await.unwrap();
    owner.declare(&topology).await.unwrap();
    site.service.create_queue("billing").await.unwrap();
    site.service.bind("billing", "events", "#").await.unwrap();
    let mut worker = site.consume("billing").await;
    site.lose(&["billing"], &[]).await;
    site.until_routed(&mut worker, "events", "a").await;
    owner.declare(&topology).await.unwrap();
}

#[tokio::test]
async fn removed_bindings_and_deleted_queues_stay_away() {
    let site = Site::new().await;
    site.service.create_queue("orders").await.unwrap();
    site.service.bind("orders", "events", "removed").await.unwrap();
    let mut worker = site.consume("orders").await;
    site.other.unbind("orders", "events", "removed").await.unwrap();
    site.proxy.cut().await;
    site.other.publish("orders", "later").await.unwrap();
    worker.until_received("later").await;
    site.assert_unbound("events", "removed").await;

    site.other.delete_queue("orders").await.unwrap();
    worker.until_not_ready("does not exist").await;
    assert_eq!(site.foreign.raw.count("orders").await, None);

    site.service.delete_queue("orders").await.unwrap();
    site.proxy.refuse(true).await;
    worker.until_not_ready("connect").await;
    site.proxy.refuse(false).await;
    worker.until_not_ready("does not exist").await;
    assert_eq!(site.foreign.raw.count("orders").await, None);
}

#[tokio::test]
async fn bindings_wait_for_the_objects_of_other_programs_and_outlast_a_second_lost_connection() {
    let site = Site::new().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    site.foreign.quorum("orders", &[]).await;
    site.foreign.transient_exchange("foreign", ExchangeKind::Topic).await;
    site.service.create_queue("orders").await.unwrap();
    for exchange in ["foreign", "own"] {
        site.service.bind("orders", exchange, "#").await.unwrap();
    }
    let mut worker = site.consume("orders").await;
    site.lose(&["orders"], &["foreign", "own"]).await;
    worker.until_not_ready("queue \"orders\" does not exist").await;

    site.foreign.quorum("orders", &[]).await;
    worker.until_not_ready("exchange \"foreign\"").await;
    site.until_routed(&mut worker, "own", "a").await;
    site.assert_no_exchange("foreign").await;

    site.proxy.refuse(true).await;
    site.proxy.cut().await;
    site.foreign.transient_exchange("foreign", ExchangeKind::Topic).await;
    site.proxy.refuse(false).await;
    site.until_routed(&mut worker, "foreign", "a").await;
    // The missing queue and the missing exchange are one fault, unless a check runs between them.
    assert!((1..=2).contains(&logs.count("its queue failed a health check")), "{}", logs.text());
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_claim_reports_a_missing_exchange_until_its_owner_declares_it() {
    let site = Site::new().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    site.foreign.transient_exchange("foreign", ExchangeKind::Direct).await;
    let mut worker = Worker::start(site.service.claim("own").await.unwrap());
    for key in 100..=220 {
        site.service.bind("own", "foreign", &key.to_string()).await.unwrap();
    }
    site.lose(&[], &["foreign"]).await;
    worker.until_not_ready("exchange \"foreign\"").await;

    site.foreign.transient_exchange("foreign", ExchangeKind::Direct).await;
    site.until_routed(&mut worker, "foreign", "220").await;
    until("the source is ready", async || worker.source.health() == Health::Ready).await;
    for warning in ["failed to restore", "failed a health check"] {
        assert!(one_warning(&logs, warning).contains("foreign"));
    }
}

#[tokio::test]
async fn a_subscriber_recreates_only_its_own_kind_of_exchange() {
    let site = Site::new().await;
    site.foreign.transient_exchange("foreign", ExchangeKind::Fanout).await;
    let mut guest = Worker::start(site.service.subscribe("foreign").await.unwrap());
    let mut owner = Worker::start(site.service.subscribe("own").await.unwrap());
    site.lose(&[], &["foreign", "own"]).await;
    site.until_routed(&mut owner, "own", "").await;
    guest.until_not_ready("exchange \"foreign\"").await;
    site.assert_no_exchange("foreign").await;

    site.foreign.transient_exchange("foreign", ExchangeKind::Topic).await;
    site.until_routed(&mut guest, "foreign", "a.b").await;
}
