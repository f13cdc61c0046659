use std::time::Duration;

use futures::StreamExt;
use windlass::clock::ControlledClock;
use windlass::memory::{MemoryBroker, Operation};
use windlass::source::{Health, Nack};
use windlass::{Error, ErrorKind, Message, Result};

use crate::support::broker_cases::broker_tests;
use crate::support::receive;

fn kind<T>(result: Result<T>) -> ErrorKind {
    result.err().expect("an error").kind()
}

broker_tests! {
    async { windlass::open("memory:").await.unwrap() };
}

crate::support::cases::case!(
    run,
    handler_cases,
    tokio::test,
    long_retries_outlast_an_outage_a_deploy_and_a_broken_replica,
    async { windlass::open("memory:").await.unwrap() }
);

#[tokio::test]
async fn main_prints_an_error_with_its_causes() {
    let broker = windlass::open("memory:").await.unwrap();
    let error = broker.publish("order", "{}").await.unwrap_err();
    let causes = "queue \"order\" does not exist; create it with `create_queue`";
    assert_eq!(format!("{error:?}"), format!("publish: {causes}"), "`main` prints `Debug`");
}

#[tokio::test]
async fn an_unknown_url_is_refused_without_its_password() {
    let error = windlass::open("ftp://user:secret@host").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("`redis://`") && !error.to_string().contains("secret"), "{error}");
}

#[tokio::test]
async fn a_url_whose_feature_is_off_names_the_feature() {
    for (url, feature, is_on) in [
        ("amqp://host", "rabbitmq", cfg!(feature = "rabbitmq")),
        ("amqps://host", "rabbitmq", cfg!(feature = "rabbitmq")),
        ("amqp10://host", "amqp10", cfg!(feature = "amqp10")),
        ("postgresql://host", "postgres", cfg!(feature = "postgres")),
        ("rediss://host", "redis", cfg!(feature = "redis")),
        ("bullmqs://host", "bullmq", cfg!(feature = "bullmq")),
        ("nats://host", "nats", cfg!(feature = "nats")),
        ("sqs://eu-central-1", "sqs", cfg!(feature = "sqs")),
        ("sqs:", "sqs", cfg!(feature = "sqs")),
    ] {
        if is_on {
            continue;
        }
        let urls = url.trim_end_matches(|c| c != '/' && c != ':');
        let error = windlass::open(url).await.unwrap_err().to_string();
        let expected = format!("does not support `{urls}` URLs; enable the `{feature}` feature of windlass");
        assert!(error.ends_with(&expected), "{error}");
    }
}

#[tokio::test]
async fn closing_a_connection_closes_its_sources_and_no_others() {
    let memory = MemoryBroker::new();
    let (one, two) = (memory.broker(), memory.broker());
    one.create_queue("orders").await.unwrap();
    let (mine, other) = (one.source("orders").await.unwrap(), two.source("orders").await.unwrap());
    one.close().await.unwrap();
    assert_eq!((mine.health(), other.health()), (Health::Closed, Health::Ready));
    assert_eq!(kind(one.publish("orders", "{}").await), ErrorKind::Closed);
    two.publish("orders", "{}").await.unwrap();
}

#[tokio::test]
async fn deliveries_are_settled_in_a_loop_and_requeued_when_dropped() {
    let queue = MemoryBroker::new().queue("orders");
    ["a", "b"].into_iter().for_each(|id| queue.publish(Message::new("").with_id(id)));
    let source = queue.source();
    let mut deliveries = source.clone().deliveries();
    drop(deliveries.next().await.unwrap().unwrap());
    let again = deliveries.next().await.unwrap().unwrap();
    assert_eq!((again.message().id(), again.message().attempt()), ("a", 1));
    again.extend().await.unwrap();
    again.ack().await.unwrap();
    let other = deliveries.next().await.unwrap().unwrap();
    other.nack(Nack::dead_letter("test")).await.unwrap();
    assert_eq!((queue.acked(), queue.dead_letters().len()), (1, 1));
    source.close().await.unwrap();
    assert_eq!(deliveries.next().await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert!(deliveries.next().await.is_none());
}

#[tokio::test]
async fn a_loop_goes_on_after_an_outage() {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("orders");
    queue.fail_next(Operation::Receive, Error::new(ErrorKind::Refused, "simulate"));
    queue.publish("a");
    let mut deliveries = queue.source().deliveries();
    let (delivery, ()) = tokio::join!(deliveries.next(), clock.advance(Duration::from_secs(1)));
    delivery.unwrap().unwrap().ack().await.unwrap();
}

#[tokio::test]
async fn a_new_lease_leaves_open_sources_alone() {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("orders");
    queue.publish("a");
    let source = queue.source();
    queue.set_lease(Duration::from_secs(30));
    let delivery = receive(&source).await;
    clock.advance(Duration::from_secs(60)).await;
    source.extend(&delivery.receipt).await.unwrap();
    clock.advance(Duration::from_secs(60)).await;
    source.ack(delivery.receipt).await.unwrap();
}

#[tokio::test]
async fn an_old_owner_does_not_delete_the_queue_of_a_new_one() {
    let broker = MemoryBroker::new().broker();
    let old = broker.claim("mine").await.unwrap();
    old.close().await.unwrap();
    let new = broker.claim("mine").await.unwrap();
    broker.publish("mine", "x").await.unwrap();
    drop(old);
    let mut deliveries = new.deliveries();
    assert!(deliveries.next().await.unwrap().is_ok());
}

#[tokio::test]
async fn until_checks_its_condition_after_a_fetch() {
    let queue = MemoryBroker::new().queue("q");
    queue.publish("x");
    let source = queue.source();
    let receive = async {
        let _delivery = receive(&source).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        fetched = queue.until(|queue| queue.stats().in_flight == Some(1)) => fetched.unwrap(),
        () = receive => unreachable!(),
    }
}

#[tokio::test]
async fn an_empty_too_long_or_unprintable_queue_name_is_refused() {
    let broker = MemoryBroker::new().broker();
    for name in ["", &"é".repeat(119), "orders\n"] {
        for error in [
            broker.create_queue(name).await.unwrap_err(),
            broker.publish(name, "lamp").await.unwrap_err(),
            broker.broadcast(name, "lamp").await.unwrap_err(),
            broker.subscribe(name).await.err().unwrap(),
            broker.claim(name).await.err().unwrap(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Invalid, "{name:?}");
        }
    }
    broker.create_queue(&"a".repeat(237)).await.unwrap();
}

#[tokio::test]
async fn an_error_shortens_a_name_of_10_mb() {
    let broker = MemoryBroker::new().broker();
    broker.create_queue("orders").await.unwrap();
    let name = "q".repeat(10_000_000);
    let options = windlass::source::SourceOptions::default().with_dead_letter_queue(&name);
    for error in [
        broker.create_queue(&name).await.unwrap_err(),
        broker.publish(&name, "lamp").await.unwrap_err(),
        broker.publish_to(&name, "key", "lamp").await.unwrap_err(),
        broker.stats(&name).await.unwrap_err(),
        broker.delete_queue(&name).await.unwrap_err(),
        broker.source(&name).await.err().unwrap(),
        broker.source_with("orders", &options).await.err().unwrap(),
    ] {
        let text = format!("{error:?}");
        assert!(text.len() < 500 && text.contains("qqq…"), "{}", windlass::text::shorten(&text, 200));
    }
}

#[tokio::test]
async fn typed_queues_are_created_together() {
    const ORDERS: windlass::Queue<u64> = windlass::Queue::new("orders");
    const PARCELS: windlass::Queue<String> = windlass::Queue::new("parcels");
    let broker = windlass::open("memory:").await.unwrap();
    broker.create_queues([&ORDERS as &dyn AsRef<str>, &PARCELS, &"audit"]).await.unwrap();
    let shared = broker.clone();
    let shards = async move { shared.create_queues((0..2).map(|shard| ORDERS.numbered(shard))).await };
    tokio::spawn(shards).await.unwrap().unwrap();
    for queue in ["orders", "parcels", "audit", "orders_0", "orders_1.dlq"] {
        assert_eq!(broker.stats(queue).await.unwrap().ready, 0);
    }
    broker.close().await.unwrap();
    assert_eq!(kind(broker.create_queues(["late"]).await), ErrorKind::Closed);
}

#[cfg(feature = "admin")]
#[tokio::test]
async fn another_broker_than_rabbitmq_ignores_a_deployment_with_a_warning() {
    use windlass::admin::{Admin, Deployment};

    let logs = crate::support::Logs::default();
    let _guard = crate::support::log_to(logs.clone());
    let connector = windlass::Connector::new(windlass::connection::Settings::new("memory:"));
    let broker =
        connector.admin(Admin::new("unused", "", ""), Deployment::default()).connect().await.unwrap();
    broker.create_queues(["orders"]).await.unwrap();
    assert_eq!(broker.stats("orders").await.unwrap().ready, 0);
    assert!(logs.text().contains("WARN message=ignoring the `Deployment`"), "{}", logs.text());
}
