//! The release runs through the migration that adds priorities, and keeps the priorities that it does not know.

use std::time::Duration;

use windlass::Broker;

use crate::peer::{Outcome, QUEUE, Request, describe, sample};
use crate::support::{Server, receive};
use crate::{Process, Version, expect_empty};

async fn publish(broker: &Broker, priorities: [u8; 3]) {
    for priority in priorities {
        broker.publish(QUEUE, sample().with_id(priority.to_string()).with_priority(priority)).await.unwrap();
    }
}

async fn expect(released: &Process, outcome: Outcome, id: &str) {
    assert_eq!(released.ask(Request::Receive(outcome)).await, describe(&sample().with_id(id)));
}

#[tokio::test]
async fn the_release_drains_and_fills_a_migrated_queue_on_postgres() {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", server.port());
    let running = Process::start(Version::Released, &url).await;
    running.ask(Request::CreateQueue).await;
    running.ask(Request::Publish).await;
    running.receive(1, Outcome::Ack).await;
    let broker = windlass::open(&url).await.unwrap();
    let restarted = Process::start(Version::Released, &url).await;
    restarted.ask(Request::CreateQueue).await;

    // It delivers in the order of the publishes, and a delay holds.
    let delayed = sample().with_id("delayed").with_priority(9);
    broker.publish_after(QUEUE, delayed, Duration::from_hours(1)).await.unwrap();
    for released in [&running, &restarted] {
        publish(&broker, [0, 5, 9]).await;
        released.ask(Request::Publish).await;
        for id in ["0", "5", "9", sample().id()] {
            expect(released, Outcome::Ack, id).await;
        }
    }
    let waiting = windlass::live::WaitingMessages::new(&broker, QUEUE).delayed().all();
    assert_eq!(waiting.plan_delete().await.unwrap().run().await.unwrap(), 1);

    // Its retries and redrives still sort.
    publish(&broker, [1, 5, 9]).await;
    running.ask(Request::Publish).await;
    expect(&running, Outcome::RetryAfter(Duration::ZERO), "1").await;
    expect(&running, Outcome::DeadLetter, "5").await;
    expect(&running, Outcome::RetryAfter(Duration::ZERO), "9").await;
    assert_eq!(restarted.ask(Request::Redrive).await, 1);
    let source = broker.source(QUEUE).await.unwrap();
    for id in ["9", "5", "1", sample().id()] {
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.id(), id);
        source.ack(delivery.receipt).await.unwrap();
    }
    expect_empty(&url).await;
}
