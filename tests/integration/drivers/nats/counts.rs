//! Counts right after a publish, which the server confirms before its consumers know of it.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;
use windlass::Broker;
use windlass::dead_letters::DeadLetters;

use crate::steps::{ack_next, fill, group, with_queue, with_stream};
use crate::support::nats::Nats;
use crate::support::receive;

/// Connects through a relay behind which no consumer has counted its new messages yet.
///
/// A busy server is in that state after about one publish in 300, and only for a moment.
async fn lagging(nats: &Nats) -> (Broker, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, server) = (format!("nats://{}", listener.local_addr().unwrap()), nats.address());
    let relay = tokio::spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        loop {
            let (client, _) = listener.accept().await.unwrap();
            connections.spawn(relay(client, TcpStream::connect(&server).await.unwrap()));
        }
    });
    (windlass::open(&url).await.unwrap(), AbortOnDropHandle::new(relay))
}

async fn relay(mut client: TcpStream, mut server: TcpStream) -> std::io::Result<()> {
    let ((mut requests, mut to_client), (replies, mut to_server)) = (client.split(), server.split());
    let pass_replies = async {
        let mut lines = BufReader::new(replies).lines();
        while let Some(line) = lines.next_line().await? {
            to_client.write_all(format!("{}\r\n", without_pending(&line)).as_bytes()).await?;
        }
        Ok(())
    };
    tokio::try_join!(tokio::io::copy(&mut requests, &mut to_server), pass_replies).map(drop)
}

/// Keeps the length of the line, which the protocol has announced.
fn without_pending(line: &str) -> String {
    const FIELD: &str = r#""num_pending":"#;
    let Some((before, value)) = line.split_once(FIELD) else { return line.to_owned() };
    let digits = value.bytes().take_while(u8::is_ascii_digit).count();
    format!("{before}{FIELD}{:digits$}{}", 0, &value[digits..])
}

#[tokio::test]
async fn a_count_has_each_confirmed_message_that_is_neither_delivered_nor_delayed() {
    let (nats, broker) = with_queue().await;
    fill(&broker, "orders", 3).await;
    if nats.plain().await.has_schedules() {
        broker.publish_after("orders", "later", Duration::from_hours(1)).await.unwrap();
    }
    let source = broker.source("orders").await.unwrap();
    let _held = [receive(&source).await, receive(&source).await];
    ack_next(&source).await;
    let (lagging, _relay) = lagging(&nats).await;
    let counts = async || lagging.stats("orders").await.map(|stats| (stats.ready, stats.in_flight)).unwrap();
    assert_eq!(counts().await, (0, Some(2)));

    source.release().await.unwrap();
    for _ in 0..12 {
        broker.publish("orders", "").await.unwrap();
    }
    assert_eq!(counts().await, (12, Some(2)));
}

#[tokio::test]
async fn a_count_has_each_confirmed_message_of_an_existing_stream() {
    let (nats, plain, _) = with_stream().await;
    for _ in 0..3 {
        plain.publish("orders.paid", "").await;
    }
    let (lagging, _relay) = lagging(&nats).await;
    assert_eq!(lagging.stats_with("ORDERS", &group("billing")).await.unwrap().ready, 3);
}

#[tokio::test]
async fn a_purge_takes_the_dead_letter_that_was_just_confirmed() {
    let (nats, broker) = with_queue().await;
    broker.publish("orders.dlq", "").await.unwrap();
    let (lagging, _relay) = lagging(&nats).await;
    assert_eq!(DeadLetters::new(&lagging, "orders").all().purge().await.unwrap().done, 1);
}
