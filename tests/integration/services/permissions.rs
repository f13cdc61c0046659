//! A missing permission to publish is no fault of the message that is being handled.

use std::future::ready;

use tokio::sync::mpsc;
use windlass::handler::Forward;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::rabbit::Node;
use crate::support::{Server, bounded};

async fn forwarding_is_retried(owner: &str, reader: &str) {
    windlass::open(owner).await.unwrap().create_queue("forbidden").await.unwrap();
    let forward =
        |_: u32, _: Context| ready(Ok::<_, HandlerError>(Forward::new().publish("forbidden", "{}")));
    let (orders, (report, mut events)) = (MemoryBroker::new().queue("orders"), mpsc::unbounded_channel());
    orders.publish("7");
    let consumer =
        QueueConsumer::new(orders.source(), Forward::with(windlass::open(reader).await.unwrap(), forward));
    let consumer = consumer.on_event(move |event| report.send(event.to_string()).unwrap()).start().unwrap();
    let event = bounded("the handler fails", events.recv()).await.unwrap();
    assert!(event.contains("refused") && event.contains("-> retry in"), "{event}");
    assert!(orders.dead_letters().is_empty());
    consumer.stop().await;
}

#[tokio::test]
async fn forbidden_forwarding_is_retried_on_rabbitmq() {
    let node = Node::shared().await;
    let reader = node.uri_of("reader", ["", "", ".*"]).await;
    forwarding_is_retried(&node.uri(), &reader).await;
    forwarding_is_retried(&node.uri(), &reader.replace("amqp:", "amqp10:")).await;
}

#[tokio::test]
async fn forbidden_forwarding_is_retried_on_redis() {
    let server = Server::start("REDIS_SERVER", &["--user", "reader", "on", ">secret", "~*", "+@read"]).await;
    let url = |login| format!("redis://{login}127.0.0.1:{}", server.port());
    forwarding_is_retried(&url(""), &url("reader:secret@")).await;
}

#[tokio::test]
async fn forbidden_forwarding_is_retried_on_postgres() {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
    let owner = format!("postgres://postgres@127.0.0.1:{}/postgres", server.port());
    forwarding_is_retried(&owner, &format!("{owner}?options=-crole%3Dpg_monitor")).await;
}
