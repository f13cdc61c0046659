//! Tests of the driver for BullMQ. `REDIS_SERVER` has the command of a server, and `BULLMQ_NODE` that of Node.

#![allow(clippy::unwrap_used, clippy::expect_used)]

/// Creates a test with BullMQ 5 and one with BullMQ 6 for each of these functions.
macro_rules! with_both_versions {
    ($($case:ident),+ $(,)?) => {
        $(mod $case {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "an older version; see `tests/run versions`"]
            async fn v5() {
                Box::pin(super::$case($crate::Shop::open(5).await)).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn v6() {
                Box::pin(super::$case($crate::Shop::open(6).await)).await;
            }
        })+
    };
}

mod attempts;
mod broker;
mod changes;
#[cfg(feature = "all")]
mod cli;
mod conformance;
mod connections;
mod controls;
mod copies;
mod dead_letters;
mod faults;
mod idle;
mod interference;
#[path = "../keyless_scripts.rs"]
mod keyless_scripts;
mod ledger;
mod live;
mod mixed;
mod once;
mod permissions;
mod priorities;
mod publishing;
mod scenarios;
mod schedulers;
mod sharing;
mod stored;
mod text;
#[path = "../traffic.rs"]
mod traffic;
mod twins;

use std::sync::Arc;

use redis::aio::MultiplexedConnection;
use windlass::{Broker, Message, MessageSource};
use windlass_integration as support;

use support::bullmq::Node;
use support::redis::{plain, run, start};
use support::{Server, receive};

fn url(server: &Server) -> String {
    format!("bullmq://127.0.0.1:{}", server.port())
}

/// A server with the queue `orders`, which Node has created and keeps as `kept.queue`.
struct Shop {
    /// Comes first, so that it ends before its server.
    node: Node,
    server: Server,
    broker: Broker,
}

impl Shop {
    async fn open(version: u8) -> Self {
        let server = start(&[]).await;
        let mut node = Node::start(version, server.port());
        node.run("kept.queue = await open('orders')").await;
        Self { broker: windlass::open(&url(&server)).await.unwrap(), server, node }
    }

    async fn source(&self) -> Arc<dyn MessageSource> {
        self.broker.source("orders").await.unwrap()
    }
}

/// Starts a server with the queue `orders`, without Node.
async fn with_queue() -> (Server, Broker) {
    let server = start(&[]).await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    (server, broker)
}

/// Ends the locks of all active jobs of `orders`, on the server only.
async fn end_leases(server: &Server) {
    let redis = plain(server).await;
    for lock in run::<Vec<String>>(&redis, "KEYS bull:orders:*:lock").await {
        run::<()>(&redis, &format!("DEL {lock}")).await;
    }
    wake(&redis).await;
}

/// Lets the idle sources of `orders` fetch, and search for stalled jobs.
async fn wake(redis: &MultiplexedConnection) {
    run::<()>(redis, "DEL bull:orders:windlass:checked").await;
    run::<()>(redis, "XADD bull:orders:events * event test").await;
}

async fn ack_next(source: &Arc<dyn MessageSource>) -> Message {
    let delivery = receive(source).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message
}

/// Returns the numbers of ready, active and delayed jobs of `orders`.
async fn counts(broker: &Broker) -> (u64, u64, u64) {
    let stats = broker.stats("orders").await.unwrap();
    (stats.ready, stats.in_flight.unwrap(), stats.delayed.unwrap())
}
