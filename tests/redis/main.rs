//! Tests of the driver for Redis. `REDIS_SERVER` has the command of a server.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
mod cluster;
mod conformance;
mod faults;
mod ledger;
mod messages;
mod mixed;
mod settings;
mod stored;
#[path = "../support/mod.rs"]
mod support;

use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, cmd};
use windlass::Broker;

use support::Server;

async fn start(options: &[&str]) -> Server {
    Server::start("REDIS_SERVER", options).await
}

fn url(server: &Server) -> String {
    format!("redis://127.0.0.1:{}", server.port())
}

/// Connects without windlass.
async fn plain(server: &Server) -> MultiplexedConnection {
    redis::Client::open(url(server)).unwrap().get_multiplexed_async_connection().await.unwrap()
}

/// Runs a command, whose parts are separated by spaces.
async fn run<T: FromRedisValue>(redis: &MultiplexedConnection, command: &str) -> T {
    let (name, arguments) = command.split_once(' ').unwrap_or((command, ""));
    let arguments: Vec<_> = arguments.split(' ').filter(|argument| !argument.is_empty()).collect();
    cmd(name).arg(arguments).query_async(&mut redis.clone()).await.unwrap()
}

/// Ends the leases of all messages in flight, on the server only.
async fn end_leases(server: &Server) {
    let redis = plain(server).await;
    let pending: Vec<(String, String, u64, u64)> = run(&redis, "XPENDING orders windlass - + 1000").await;
    for (id, consumer, ..) in pending {
        let claim = format!("XCLAIM orders windlass {consumer} 0 {id} IDLE 3600000 JUSTID");
        run::<Vec<String>>(&redis, &claim).await;
    }
}

/// Starts a server with the queue `orders`.
async fn with_queue() -> (Server, Broker) {
    let server = start(&[]).await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    (server, broker)
}
