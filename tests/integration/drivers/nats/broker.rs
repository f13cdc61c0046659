//! The methods of `Broker`.

use tokio::sync::OnceCell;
use windlass::source::{Body, SourceOptions};
use windlass::{Broker, ErrorKind};

use crate::steps::{ack_next, assert_error, assert_works, fill, group};
use crate::support::broker_cases::{broker_tests, refused_names_leave_no_queue};
use crate::support::nats::Nats;

pub(crate) async fn connect() -> Broker {
    static SHARED: OnceCell<Nats> = OnceCell::const_new();
    SHARED.get_or_init(Nats::start).await.broker().await
}

broker_tests! {
    connect();
    skip a_message_is_published_after_its_delay: "needs NATS 2.12; `delays` tests it";
}

crate::support::imitation_cases::imitation_tests!("nats", connect());

#[tokio::test]
async fn each_name_has_a_queue_of_its_own() {
    let (broker, long) = (connect().await, "x".repeat(237));
    let names =
        ["a.b", "a~b", "a=7Eb", "a%d", "a b", "*", ">", "a/b", "a\\b", "..", "\"ä\"", "\u{a0}", "$JS", &long];
    for name in names {
        broker.create_queue(name).await.unwrap();
        broker.publish(name, "").await.unwrap();
    }
    for name in names {
        assert_eq!(broker.stats(name).await.unwrap().ready, 1, "{name}");
        broker.delete_queue(name).await.unwrap();
        assert_works(&broker, name).await;
    }
}

#[tokio::test]
async fn several_processes_can_create_a_queue_at_once() {
    let brokers = futures::future::join_all([(); 8].map(|()| connect())).await;
    futures::future::try_join_all(brokers.iter().map(|broker| broker.create_queue("raced"))).await.unwrap();
    assert_works(&brokers[0], "raced").await;
}

#[tokio::test]
async fn a_long_queue_is_browsed_in_the_order_of_its_deliveries() {
    let broker = connect().await;
    broker.create_queue("long").await.unwrap();
    fill(&broker, "long", 700).await;
    assert_eq!(broker.browse("long", 0).await.unwrap().len(), 0);
    assert_eq!(broker.browse("long", 333).await.unwrap().len(), 333);
    let (all, source) =
        (broker.browse("long", usize::MAX).await.unwrap(), broker.source("long").await.unwrap());
    assert_eq!(all.len(), 700);
    for message in all {
        assert_eq!(ack_next(&source).await.id(), message.id());
    }
}

#[tokio::test]
async fn wrong_names_and_options_are_refused() {
    let broker = connect().await;
    let body = SourceOptions::default().with_body(Body::Sns);
    assert_error(broker.source_with("orders", &body).await, ErrorKind::Unsupported, "`body`");
    assert_error(broker.stats_with("orders", &group("a.b c")).await, ErrorKind::Invalid, "`group`");
    assert_error(broker.source("").await, ErrorKind::Invalid, "0 bytes");
    assert_error(broker.delete_queue("a\r\nPING").await, ErrorKind::Invalid, "control characters");
}

#[tokio::test]
async fn several_queues_are_refused_for_one_name_that_this_broker_cannot_use() {
    let broker = connect().await;
    refused_names_leave_no_queue(&broker, &[&"*".repeat(84)]).await;
}
