//! The methods of `Broker`.

use std::net::{Ipv4Addr, TcpStream};

use futures::future::join_all;
use tokio::net::TcpSocket;
use windlass::ErrorKind;

use crate::support::broker_cases::broker_tests;
use crate::support::{Direction, Proxy, Server, bounded, receive, until};
use crate::{connect, migrate, set_up, shared_server, start_server, url};

const IN_ORDER: &str = "load_balance_hosts=disable";

broker_tests! {
    async { windlass::open(&url(shared_server().await)).await.unwrap() };
}

crate::support::cases::case!(
    run,
    restart_cases,
    tokio::test,
    an_ordered_consumer_continues_its_attempts,
    async { windlass::open(&url(shared_server().await)).await.unwrap() }
);

crate::support::imitation_cases::imitation_tests!("postgres", async {
    windlass::open(&url(shared_server().await)).await.unwrap()
});

#[tokio::test]
async fn a_silent_host_and_a_standby_are_skipped() {
    // The system drops packets for a listener whose queue is full.
    let silent = TcpSocket::new_v4().unwrap();
    silent.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let listener = silent.listen(0).unwrap();
    let silent = listener.local_addr().unwrap();
    let _first = TcpStream::connect(silent).unwrap();

    let (standby, (_, _, queue)) = (start_server().await, set_up("hosts").await);
    let read_only = "ALTER DATABASE postgres SET default_transaction_read_only = on";
    connect(&url(&standby)).await.batch_execute(read_only).await.unwrap();
    let (standby, primary) = (standby.port(), shared_server().await.port());
    let hosts = format!("{silent},127.0.0.1:{standby},127.0.0.1:{primary}");
    let broker = windlass::open(&format!("postgres://postgres@{hosts}/postgres?{IN_ORDER}")).await.unwrap();
    broker.publish(&queue, "a").await.unwrap();
}

#[tokio::test]
async fn a_host_that_hangs_is_skipped() {
    let queue = set_up("hanging").await.2;
    let primary = shared_server().await.port();
    let hanging = Proxy::start(primary);
    hanging.swallow(Direction::ToBroker, true);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{primary}", hanging.port());
    let broker = windlass::open(&format!("postgres://postgres@{hosts}/postgres?{IN_ORDER}")).await.unwrap();
    assert_eq!(hanging.counts().accepted, 1);
    broker.stats(&queue).await.unwrap();
    assert_eq!(hanging.counts().accepted, 1, "the next connection starts with the host that works");
    broker.publish(&queue, "a").await.unwrap();
}

#[tokio::test]
async fn a_burst_that_takes_longer_than_the_time_limit_is_published() {
    let (broker, client, queue) = set_up("burst").await;
    // Each message takes 20 ms.
    let slow = format!("CHECK (queue <> '{queue}' OR pg_sleep(0.02) IS NOT NULL) NOT VALID");
    client.batch_execute(&format!("ALTER TABLE windlass.messages ADD {slow}")).await.unwrap();
    let published = join_all((0..500).map(|_| broker.publish(&queue, "a"))).await;
    assert_eq!(published.into_iter().filter_map(Result::err).count(), 0);
}

#[tokio::test]
async fn counting_a_long_queue_may_take_longer_than_other_statements() {
    let server = start_server().await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let (locking, watching) = (connect(&url(&server)).await, connect(&url(&server)).await);
    locking.batch_execute("BEGIN; LOCK TABLE windlass.messages").await.unwrap();
    let stats = tokio::spawn(async move { broker.stats("orders").await });
    let waits = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND now() - query_start > '6 s'";
    until("counting takes 6 s", async || {
        stats.is_finished() || !watching.query(waits, &[]).await.unwrap().is_empty()
    })
    .await;
    locking.batch_execute("COMMIT").await.unwrap();
    assert_eq!(stats.await.unwrap().unwrap().ready, 0);
}

#[tokio::test]
async fn a_lost_standby_does_not_use_up_the_connections() {
    let options = ["-c", "fsync=off", "-c", "synchronous_standby_names=lost"];
    let server = Server::start("POSTGRES_SERVER", &options).await;
    let client = connect(&url(&server)).await;
    let local = format!("{}?options=-c%20synchronous_commit%3Dlocal", url(&server));
    windlass::open(&local).await.unwrap().create_queue("orders").await.unwrap();
    let broker = windlass::open(&url(&server)).await.unwrap();
    assert_eq!(broker.publish("orders", "a").await.unwrap_err().kind(), ErrorKind::Unconfirmed);
    let waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    until("no session waits", async || client.query(waiting, &[]).await.unwrap().is_empty()).await;
}

/// The server reports a commit as successful if its wait for the standby is cancelled.
#[tokio::test]
async fn the_time_limit_of_another_call_confirms_no_message_without_its_standby() {
    let options = ["-c", "fsync=off", "-c", "synchronous_standby_names=lost"];
    let server = Server::start("POSTGRES_SERVER", &options).await;
    let client = migrate(&format!("{}?options=-c%20synchronous_commit%3Dlocal", url(&server))).await;
    let broker = windlass::open(&format!("{}?publish_timeout_ms=60000", url(&server))).await.unwrap();
    let (published, browsed) = tokio::join!(broker.publish("orders", "a"), async {
        let waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        until("the commit waits", async || !client.query(waiting, &[]).await.unwrap().is_empty()).await;
        broker.browse("orders", 1).await
    });
    assert_eq!(browsed.unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(published.unwrap_err().kind(), ErrorKind::Unconfirmed);
}

/// A fetch that waits for the standby would time out, and count as an unsettled delivery.
#[tokio::test]
async fn a_lost_standby_does_not_stop_consumers() {
    let options = ["-c", "fsync=off", "-c", "synchronous_standby_names=lost"];
    let server = Server::start("POSTGRES_SERVER", &options).await;
    connect(&url(&server)).await;
    let local = format!("{}?options=-c%20synchronous_commit%3Dlocal", url(&server));
    let local = windlass::open(&local).await.unwrap();
    local.create_queue("orders").await.unwrap();
    local.publish("orders", "a").await.unwrap();
    let broker = windlass::open(&url(&server)).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!(delivery.message.unsettled_deliveries(), 0);
    bounded("the ack", source.ack(delivery.receipt)).await.unwrap();
}
