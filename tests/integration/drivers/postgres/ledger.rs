//! Ledgers of all messages, while the server is killed and frozen.

use std::time::Duration;

use windlass::Broker;
use windlass::clock::{Clock, SystemClock};
use windlass::postgres::Postgres;

use crate::support::Server;
use crate::support::ledger::{Ledger, publish, size};
use crate::{connect, start_server, url};

async fn broker(server: &Server) -> Broker {
    let settings = Postgres::from_url(&url(server)).unwrap().lease(Duration::from_secs(2));
    let broker = settings.connect().await.unwrap();
    broker.create_queue("ledger").await.unwrap();
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_server_loses_no_message() {
    let (server, count, ledger) = (start_server().await, size(2_000), Ledger::default());
    let broker = broker(&server).await;
    let consumer = ledger.consume(&broker, "ledger").await;
    let publishing = tokio::spawn(publish(broker.clone(), "ledger".into(), 0..count));
    for part in 1..=3 {
        ledger.until(count / 5 * part).await;
        server.kill();
        server.restart().await;
        connect(&url(&server)).await;
    }
    let confirmed = publishing.await.unwrap();
    ledger.check("3 killed servers", &broker, "ledger", &confirmed).await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_server_loses_no_message() {
    let (server, count, ledger) = (start_server().await, size(2_000), Ledger::default());
    let broker = broker(&server).await;
    let consumer = ledger.consume(&broker, "ledger").await;
    let first_half = tokio::spawn(publish(broker.clone(), "ledger".into(), 0..count / 2));
    ledger.until(count / 10).await;
    server.freeze();
    let second_half = tokio::spawn(publish(broker.clone(), "ledger".into(), count / 2..count));
    // Longer than the time limit for a statement.
    let frozen = Duration::from_secs(if count < 20_000 { 10 } else { 30 });
    SystemClock.sleep(frozen).await;
    server.thaw();
    let mut confirmed = first_half.await.unwrap();
    confirmed.extend(second_half.await.unwrap());
    ledger.check(&format!("a server frozen for {frozen:?}"), &broker, "ledger", &confirmed).await;
    consumer.stop().await;
}
