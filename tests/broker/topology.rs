//! Topologies on the memory broker.

mod builders;
#[path = "../support/topology_cases.rs"]
mod cases;
mod definitions;
mod validation;

use windlass::memory::MemoryBroker;
use windlass::source::{Nack, SourceOptions};
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::{Broker, ErrorKind};

use self::cases::assert_fails;
use crate::support::{receive, until};

async fn connect_twice() -> (Broker, Broker) {
    let memory = MemoryBroker::new().like("rabbitmq").unwrap();
    (memory.broker(), memory.broker())
}

async fn has_rules_of_4_3() -> bool {
    true
}

fn listener(queue: QueueSpec) -> Topology {
    Topology::new()
        .exchange(ExchangeSpec::topic("events"))
        .binding(BindingSpec::queue(queue.name(), "events", "#"))
        .queue(queue)
}

#[tokio::test]
async fn the_type_of_a_plugin_is_refused_before_anything_is_declared() {
    let broker = MemoryBroker::new().broker();
    let topology =
        listener(QueueSpec::new("audit")).exchange(ExchangeSpec::new("shards", "x-consistent-hash"));
    assert_fails(
        broker.declare(&topology).await,
        ErrorKind::Unsupported,
        r#""shards" has the type "x-consistent-hash""#,
    );
    assert_fails(broker.publish_to("events", "", "").await, ErrorKind::NotFound, "events");
}

#[tokio::test]
async fn imitations_of_other_brokers_refuse_a_topology() {
    for name in ["amqp10", "kafka", "nats", "postgres", "sqlite", "redis", "bullmq", "sqs"] {
        let broker = MemoryBroker::new().like(name).unwrap().broker();
        assert_fails(broker.declare(&Topology::new()).await, ErrorKind::Unsupported, "`create_queue`");
    }
}

#[tokio::test]
async fn a_queue_from_a_test_takes_the_first_declaration_and_keeps_its_messages() {
    let memory = MemoryBroker::new();
    let broker = memory.broker();
    let audit = memory.queue("audit");
    audit.publish("early");
    broker.declare(&listener(QueueSpec::new("audit")).queue(QueueSpec::new("audit.dlq"))).await.unwrap();
    broker.declare(&listener(QueueSpec::classic("audit"))).await.unwrap();
    assert_fails(
        broker.declare(&listener(QueueSpec::quorum("audit"))).await,
        ErrorKind::Refused,
        "x-queue-type",
    );
    assert_fails(
        broker.declare(&listener(QueueSpec::new("audit").durable(false))).await,
        ErrorKind::Refused,
        "durable",
    );
    assert_eq!(audit.stats().ready, 1);
}

#[tokio::test]
async fn a_test_sees_the_dead_letters_of_a_temporary_queue() {
    let memory = MemoryBroker::new();
    let broker = memory.broker();
    let spec = QueueSpec::temporary("replies");
    broker.declare(&listener(spec.clone())).await.unwrap();
    let queue = memory.queue(spec.name());
    queue.publish("bad");
    assert_eq!(broker.list_queues().await.unwrap().len(), 1);
    let source = broker.source(spec.name()).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    queue.until(|queue| queue.dead_letters().len() == 1).await.unwrap();
}

#[tokio::test]
async fn exclusive_queues_get_events_after_a_lost_connection() {
    let memory = MemoryBroker::new();
    let broker = memory.broker();
    broker.declare(&listener(QueueSpec::exclusive("declared"))).await.unwrap();
    let sources = [broker.source("declared").await.unwrap(), broker.claim("claimed").await.unwrap()];
    broker.bind("claimed", "events", "#").await.unwrap();
    memory.queue("declared").cut_connections();
    memory.queue("claimed").cut_connections();
    broker.publish_to("events", "order.paid", "later").await.unwrap();
    for source in &sources {
        assert_eq!(receive(source).await.message.body(), "later");
    }
}

#[tokio::test]
async fn a_source_regains_its_deleted_exclusive_queue() {
    for is_declared_again in [false, true] {
        let broker = MemoryBroker::new().broker();
        let topology = listener(QueueSpec::exclusive("audit"));
        broker.declare(&topology).await.unwrap();
        let source = broker.source("audit").await.unwrap();
        broker.delete_queue("audit").await.unwrap();
        if is_declared_again {
            broker.declare(&topology).await.unwrap();
        }
        let publish = until("the queue is back", async || broker.publish("audit", "").await.is_ok());
        let _received = tokio::join!(receive(&source), publish);
        assert_eq!(broker.publish_to("events", "", "").await.is_ok(), is_declared_again);
        assert_fails(broker.source("audit").await, ErrorKind::AlreadyClaimed, "audit");
    }
}

#[tokio::test]
async fn an_exclusive_queue_outlives_sources_that_never_owned_it_but_not_its_broker() {
    let memory = MemoryBroker::new();
    let broker = memory.broker();
    broker.declare(&listener(QueueSpec::exclusive("audit"))).await.unwrap();
    let options = SourceOptions::default().with_dead_letter_queue("missing");
    assert_fails(broker.source_with("audit", &options).await, ErrorKind::NotFound, "missing");
    memory.queue("audit").source().close().await.unwrap();
    broker.publish_to("events", "", "").await.unwrap();
    drop(broker);
    assert_fails(memory.broker().stats("audit").await, ErrorKind::NotFound, "audit");
}

#[tokio::test]
async fn a_misspelled_queue_type_is_refused() {
    let topology = Topology::new().queue(QueueSpec::new("jobs").argument("x-queue-type", "qourum"));
    assert_fails(MemoryBroker::new().broker().declare(&topology).await, ErrorKind::Unsupported, "qourum");
}

#[tokio::test]
async fn the_error_for_the_default_exchange_names_the_right_call() {
    let broker = MemoryBroker::new().broker();
    assert_fails(
        broker.publish_to("", "jobs", "{}").await,
        ErrorKind::Invalid,
        "`publish` directly to the queue",
    );
    assert_fails(
        broker.broadcast_to("", "jobs", "{}").await,
        ErrorKind::Invalid,
        "`publish` directly to the queue",
    );
}
