//! Both versions keep the order of one keyed queue, and the release runs through a migration, a conversion and a rollback.

use std::collections::BTreeSet;
use std::ops::Range;

use futures::TryStreamExt;
use windlass::{Broker, Message};

use crate::peer::{Outcome, QUEUE, Request, describe, sample};
use crate::support::sqlite::File;
use crate::support::{Server, on_databases, receive};
use crate::{DELAY, Process, Version, expect_empty};

async fn both_keep_the_order_of_a_queue_that_the_release_created(url: &str) {
    keep_order(url, [Version::Released, Version::New]).await;
}

async fn both_keep_the_order_of_a_queue_that_the_new_version_created(url: &str) {
    keep_order(url, [Version::New, Version::Released]).await;
}

async fn keep_order(url: &str, [creator, guest]: [Version; 2]) {
    let creator = Process::start(creator, url).await;
    creator.ask(Request::CreateKeyedQueue).await;
    let guest = Process::start(guest, url).await;
    hand_over_a_key(&creator, &guest).await;
    hand_over_a_key(&guest, &creator).await;
    expect_empty(url).await;
}

async fn hand_over_a_key(one: &Process, other: &Process) {
    for (publisher, id) in [(other, "a1"), (one, "a2"), (other, "a3")] {
        publisher.ask(Request::PublishKeyed { key: "a".into(), id: id.into() }).await;
    }
    expect_message(one, Request::Hold, "a1", 1).await;
    // A service creates its queues at each start.
    other.ask(Request::CreateKeyedQueue).await;

    // A message in flight blocks its key in the other process, so a later key overtakes it.
    one.ask(Request::PublishKeyed { key: "b".into(), id: "b1".into() }).await;
    expect_message(other, Request::Receive(Outcome::Ack), "b1", 1).await;

    // A retry keeps its place, while an ack and a dead letter free the key.
    one.ask(Request::Settle(Outcome::RetryAfter(DELAY))).await;
    expect_message(other, Request::Receive(Outcome::Ack), "a1", 2).await;
    expect_message(one, Request::Receive(Outcome::DeadLetter), "a2", 1).await;

    // A redriven message joins the end.
    assert_eq!(other.ask(Request::Redrive).await, 1);
    expect_message(other, Request::Receive(Outcome::Ack), "a3", 1).await;
    expect_message(one, Request::Receive(Outcome::Ack), "a2", 1).await;
}

async fn expect_message(process: &Process, request: Request, id: &str, attempt: u32) {
    assert_eq!(process.ask(request).await, describe(&sample().with_id(id).with_attempt(attempt)));
}

async fn the_release_consumes_and_redrives_marked_messages(url: &str) {
    let released = Process::start(Version::Released, url).await;
    released.ask(Request::CreateKeyedQueue).await;
    let broker = windlass::open(url).await.unwrap();
    broker.migrate().await.unwrap();
    publish_marked(&broker, &["a1"]).await;
    expect_message(&released, Request::Receive(Outcome::DeadLetter), "a1", 1).await;
    publish_marked(&broker, &["a2"]).await;
    expect_message(&released, Request::Hold, "a2", 1).await;
    publish_marked(&broker, &["a3", "a4"]).await;

    let restarted = Process::start(Version::Released, url).await;
    restarted.ask(Request::CreateKeyedQueue).await;
    assert_eq!(restarted.ask(Request::Redrive).await, 1);
    released.ask(Request::Settle(Outcome::Ack)).await;
    for id in ["a4", "a1"] {
        expect_message(&restarted, Request::Receive(Outcome::Ack), id, 1).await;
    }
    expect_empty(url).await;
}

async fn publish_marked(broker: &Broker, ids: &[&str]) {
    for id in ids {
        broker.publish(QUEUE, sample().with_id(*id).with_key("a").latest_only()).await.unwrap();
    }
}

#[tokio::test]
async fn a_redrive_by_the_release_replaces_nothing_on_postgres() {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", server.port());
    the_release_consumes_and_redrives_marked_messages(&url).await;
}

#[tokio::test]
async fn a_redrive_by_the_release_replaces_nothing_on_sqlite() {
    the_release_consumes_and_redrives_marked_messages(&File::new().url()).await;
}

async fn publish(broker: &Broker, numbers: Range<u32>) {
    let messages = numbers.map(|number| Message::new(number.to_string()).with_key(number % 10));
    broker.publish_all(QUEUE, messages).try_collect::<()>().await.unwrap();
}

async fn consume(process: &Process) {
    process.ask(Request::Proceed).await;
    process.ask(Request::StartConsumer(QUEUE.into())).await;
}

async fn a_conversion_and_a_rollback_lose_nothing_and_block_no_key(url: &str) {
    let released = Process::start(Version::Released, url).await;
    released.ask(Request::CreateQueue).await;
    consume(&released).await;
    let broker = windlass::open(url).await.unwrap();
    broker.migrate().await.unwrap();
    broker.convert_queue(QUEUE, Some(1)).await.unwrap();
    let new = Process::start(Version::New, url).await;
    consume(&new).await;
    tokio::join!(publish(&broker, 0..500), released.ask(Request::PublishNumbers(500..600)));
    expect_empty(url).await;
    tokio::join!(released.ask(Request::StopConsumers), new.ask(Request::StopConsumers));

    publish(&broker, 600..700).await;
    let source = broker.source(QUEUE).await.unwrap();
    let _unsettled = receive(&source).await;
    source.close().await.unwrap();
    broker.convert_queue(QUEUE, None).await.unwrap();
    let rolled_back = Process::start(Version::Released, url).await;
    rolled_back.ask(Request::CreateQueue).await;
    consume(&rolled_back).await;
    expect_empty(url).await;
    let handled = [released.handled().await, new.handled().await, rolled_back.handled().await];
    assert_eq!(BTreeSet::from_iter(handled.concat()), BTreeSet::from_iter(0..700));
}

on_databases!(
    both_keep_the_order_of_a_queue_that_the_release_created,
    both_keep_the_order_of_a_queue_that_the_new_version_created,
    a_conversion_and_a_rollback_lose_nothing_and_block_no_key
);
