//! A process of the last release runs through a migration, a conversion and a rollback.

use std::collections::BTreeSet;
use std::ops::Range;

use futures::TryStreamExt;
use windlass::{Broker, Message};

use crate::peer::{QUEUE, Request};
use crate::support::sqlite::File;
use crate::support::{Server, receive};
use crate::{Process, Version, expect_empty};

async fn publish(broker: &Broker, numbers: Range<u32>) {
    let messages = numbers.map(|number| Message::new(number.to_string()).with_key(number % 10));
    broker.publish_all(QUEUE, messages).try_collect::<()>().await.unwrap();
}

async fn consume(process: &Process) {
    process.ask(Request::Proceed).await;
    process.ask(Request::StartConsumer(QUEUE.into())).await;
}

async fn loses_nothing_and_blocks_no_key(url: &str) {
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

#[tokio::test]
async fn postgres() {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
    loses_nothing_and_blocks_no_key(&format!("postgres://postgres@127.0.0.1:{}/postgres", server.port()))
        .await;
}

#[tokio::test]
async fn redis() {
    let server = Server::start("REDIS_SERVER", &[]).await;
    loses_nothing_and_blocks_no_key(&format!("redis://127.0.0.1:{}", server.port())).await;
}

#[tokio::test]
async fn sqlite() {
    let file = File::new();
    loses_nothing_and_blocks_no_key(&file.url()).await;
}
