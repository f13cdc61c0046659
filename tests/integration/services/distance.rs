//! A deploy keeps the order of a key on a broker that is 50 ms away, where returning messages takes longer.

use std::time::Duration;

use crate::support::mixed_cases::a_busy_key_keeps_its_order_across_a_distant_restart;
use crate::support::rabbit::{Node, QueueType, Raw};
use crate::support::{Proxy, Server};

/// `url` returns the URL for a port.
async fn restart(port: u16, url: impl Fn(u16) -> String) {
    let proxy = Proxy::at_distance(port, Duration::from_millis(50));
    let near = windlass::open(&url(port)).await.unwrap();
    let distant = windlass::open(&url(proxy.port())).await.unwrap();
    a_busy_key_keeps_its_order_across_a_distant_restart(&near, &distant).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_keeps_the_order_on_rabbitmq() {
    let node = Node::shared().await;
    restart(node.amqp_port(), |port| node.uri_at(port)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow, and requeues keep their place on this broker; see `tests/run long`"]
async fn a_restart_keeps_the_order_on_a_classic_rabbitmq_queue() {
    let node = Node::shared().await;
    Raw::connect(&node.uri()).await.declare("mixed-distant", QueueType::Classic, Default::default()).await;
    restart(node.amqp_port(), |port| node.uri_at(port)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_keeps_the_order_on_amqp10() {
    let node = Node::shared().await;
    restart(node.amqp_port(), |port| node.uri_at(port).replace("amqp:", "amqp10:")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow, and requeues keep their place on this broker; see `tests/run long`"]
async fn a_restart_keeps_the_order_on_postgres() {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
    restart(server.port(), |port| format!("postgres://postgres@127.0.0.1:{port}/postgres")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow, and requeues keep their place on this broker; see `tests/run long`"]
async fn a_restart_keeps_the_order_on_bullmq() {
    let server = Server::start("REDIS_SERVER", &[]).await;
    restart(server.port(), |port| format!("bullmq://127.0.0.1:{port}")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow, and requeues keep their place on this broker; see `tests/run long`"]
async fn a_restart_keeps_the_order_on_nats() {
    let server = Server::start("NATS_SERVER", &[]).await;
    restart(server.port(), |port| format!("nats://127.0.0.1:{port}")).await;
}
