//! Tests of the driver for Redis. `REDIS_SERVER` has the command of a server.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
mod cluster;
mod conformance;
mod connections;
mod copies;
mod deleted_consumers;
mod exclusive;
mod faults;
mod fields;
mod groups;
mod idle;
mod keyed;
mod keyless_scripts;
mod large_entries;
mod ledger;
mod limits;
mod long_poll;
mod messages;
mod mixed;
mod once;
mod operators;
mod ownership;
mod pending_limit;
mod permissions;
mod publishing;
mod retention;
mod sentinel;
mod settings;
mod stored;
mod tls;
mod traffic;

use std::sync::Arc;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use windlass::dead_letters::DeadLetters;
use windlass::source::{Nack, SourceOptions};
use windlass::{Broker, Message, MessageSource};
use windlass_integration as support;

use support::redis::{plain, run, start, url};
use support::{Server, receive};

/// Ends the leases of all messages in flight, on the server only.
async fn end_leases(server: &Server) {
    let redis = plain(server).await;
    let pending: Vec<(String, String, u64, u64)> = run(&redis, "XPENDING orders windlass - + 1000").await;
    for (id, consumer, ..) in pending {
        let claim = format!("XCLAIM orders windlass {consumer} 0 {id} IDLE 3600000 JUSTID");
        run::<Vec<String>>(&redis, &claim).await;
    }
    // An idle source would wait for the real end.
    run::<()>(&redis, "XADD {orders}.delayed.signal MAXLEN 1 * due 0").await;
}

/// Starts a server with the queue `orders`.
async fn with_queue() -> (Server, Broker) {
    let server = start(&[]).await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    (server, broker)
}

/// Starts a server without a queue, and runs the commands of another program.
async fn after(commands: &[&str]) -> (Server, MultiplexedConnection, Broker) {
    let server = start(&[]).await;
    let redis = plain(&server).await;
    for command in commands {
        run::<()>(&redis, command).await;
    }
    let broker = windlass::open(&url(&server)).await.unwrap();
    (server, redis, broker)
}

fn group(name: &str) -> SourceOptions {
    SourceOptions::default().with_group(name)
}

/// Returns the numbers of ready, in-flight and delayed messages of `orders`.
async fn counts(broker: &Broker, options: &SourceOptions) -> (u64, u64, u64) {
    let stats = broker.stats_with("orders", options).await.unwrap();
    (stats.ready, stats.in_flight.unwrap(), stats.delayed.unwrap())
}

async fn ack_next(source: &Arc<dyn MessageSource>) -> Message {
    let delivery = receive(source).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message
}

/// Requeues, retries, dead-letters, redrives and acks the only message of a queue. Checks that it stays the same.
async fn fail_in_each_way(broker: &Broker, queue: &str, options: &SourceOptions) -> Message {
    let (source, mut seen) = (broker.source_with(queue, options).await.unwrap(), Vec::new());
    let (requeue, later) = (Nack::requeue_now("test"), Nack::retry_after(Duration::from_millis(1), "test"));
    for nack in [requeue.clone(), Nack::retry("test"), requeue, later, Nack::dead_letter("test")] {
        let delivery = receive(&source).await;
        source.extend(&delivery.receipt).await.unwrap();
        source.nack(delivery.receipt, nack).await.unwrap();
        seen.push(delivery.message);
    }
    let letters = DeadLetters::new(broker, queue).options(options.clone());
    assert_eq!(letters.list().await.unwrap()[0].body(), seen[0].body());
    assert_eq!((letters.redrive().await.unwrap().done, letters.count().await.unwrap()), (1, 0));
    let last = ack_next(&source).await;
    source.close().await.unwrap();
    assert_eq!(seen.iter().chain([&last]).map(Message::attempt).collect::<Vec<_>>(), [1, 1, 2, 2, 3, 1]);
    for message in seen {
        assert_eq!(
            (message.id(), message.body(), message.headers()),
            (last.id(), last.body(), last.headers())
        );
    }
    last
}

/// Checks that a new queue delivers a message.
async fn assert_works(broker: &Broker, queue: &str) {
    broker.create_queue(queue).await.unwrap();
    broker.publish(queue, "lamp").await.unwrap();
    let source = broker.source(queue).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "lamp");
    source.close().await.unwrap();
}
