//! The connections and the polling that the sources of a broker share.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_all};
use tokio_postgres::Client;
use windlass::clock::{Clock, SystemClock};
use windlass::source::Nack;
use windlass::{Broker, ErrorKind, MessageSource};

use crate::support::{Server, receive, until};
use crate::{assert_fails, migrate, new_database, url};

pub(crate) const POLLS: &str = "%AS watched%";
pub(crate) const FETCHES: &str = "%bytes_before%";

/// Starts a server that counts statements.
pub(crate) async fn counting_server() -> (Server, Client, Broker) {
    let options = ["-c", "fsync=off", "-c", "shared_preload_libraries=pg_stat_statements"];
    let server = Server::start("POSTGRES_SERVER", &options).await;
    let owner = migrate(&url(&server)).await;
    owner.batch_execute("CREATE EXTENSION pg_stat_statements").await.unwrap();
    let broker = windlass::open(&url(&server)).await.unwrap();
    (server, owner, broker)
}

pub(crate) async fn calls(owner: &Client, pattern: &str) -> i64 {
    let sum = "SELECT coalesce(sum(calls), 0)::int8 FROM pg_stat_statements
        WHERE query LIKE $1 AND query NOT LIKE '%pg_stat_statements%'";
    owner.query_one(sum, &[&pattern]).await.unwrap().get(0)
}

async fn connections(owner: &Client) -> i64 {
    let count = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'windlass' AND datname = current_database()";
    owner.query_one(count, &[]).await.unwrap().get(0)
}

async fn sources(broker: &Broker, count: usize) -> Vec<Arc<dyn MessageSource>> {
    let open = async |number| {
        let queue = format!("queue-{number}");
        broker.create_queue(&queue).await.unwrap();
        broker.source(&queue).await.unwrap()
    };
    join_all((0..count).map(open)).await
}

/// Runs `work` while each source waits for a message.
pub(crate) async fn while_idle(sources: &[Arc<dyn MessageSource>], work: impl Future<Output = ()>) {
    tokio::select! {
        (received, ..) = select_all(sources.iter().map(|source| source.receive())) => panic!("{received:?}"),
        () = work => {}
    }
}

#[tokio::test]
async fn fifty_idle_sources_share_their_connections_and_one_statement() {
    let (_server, owner, broker) = counting_server().await;
    let sources = sources(&broker, 50).await;
    broker.stats("orders").await.unwrap();
    let measure = async {
        until("all sources wait", async || {
            calls(&owner, FETCHES).await >= 50 && calls(&owner, POLLS).await > 2
        })
        .await;
        let (start, before) = (SystemClock.now(), calls(&owner, "%windlass%").await);
        let polls = calls(&owner, POLLS).await;
        until("20 more polls", async || calls(&owner, POLLS).await >= polls + 20).await;
        let statements = (calls(&owner, "%windlass%").await - before) as f64;
        assert!(statements <= 15.0 * (SystemClock.now() - start).as_secs_f64(), "{statements}");
        assert!(connections(&owner).await <= 6);
    };
    while_idle(&sources, measure).await;

    let insert = "INSERT INTO windlass.messages (queue, body) VALUES ('queue-37', 'plain')";
    owner.batch_execute(insert).await.unwrap();
    let retry = Nack::retry_after(Duration::from_millis(300), "test");
    sources[37].nack(receive(&sources[37]).await.receipt, retry).await.unwrap();
    assert_eq!(receive(&sources[37]).await.message.attempt(), 2);
}

#[tokio::test]
async fn a_notification_starts_a_fetch_also_after_a_lost_connection() {
    let (_server, owner, broker) = counting_server().await;
    let source = broker.source("orders").await.unwrap();
    let check = async {
        for listens in 1..=2 {
            until("the source listens", async || calls(&owner, "LISTEN%").await >= listens).await;
            let polls = calls(&owner, POLLS).await;
            until("the source is idle", async || calls(&owner, POLLS).await > polls + 1).await;
            let fetches = calls(&owner, FETCHES).await;
            owner.batch_execute("NOTIFY windlass, 'orders'").await.unwrap();
            until("the source fetches", async || calls(&owner, FETCHES).await > fetches).await;
            let cut =
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'windlass'";
            owner.batch_execute(cut).await.unwrap();
        }
    };
    tokio::select! {
        () = until("a message arrives", async || source.receive().await.is_ok()) => panic!("the queue is empty"),
        () = check => {}
    }
}

#[tokio::test]
async fn the_other_sources_go_on_when_one_closes_and_the_last_one_ends_the_connections() {
    let (_, url) = new_database("shrinking").await;
    let owner = migrate(&url).await;
    let broker = windlass::open(&format!("{url}?source_connections=2")).await.unwrap();
    let mut sources = sources(&broker, 4).await;
    while !sources.is_empty() {
        let insert = "INSERT INTO windlass.messages (queue, body) VALUES ($1, 'plain')";
        let round = sources.iter().map(async |source| {
            let (delivery, inserted) =
                tokio::join!(receive(source), async { owner.execute(insert, &[&source.queue_name()]).await });
            inserted.unwrap();
            source.ack(delivery.receipt).await.unwrap();
        });
        join_all(round).await;
        assert!(connections(&owner).await <= 3);
        sources.remove(0).close().await.unwrap();
    }
    until("only the connection for publishing is left", async || connections(&owner).await == 1).await;
    assert_fails(
        windlass::open(&format!("{url}?source_connections=0")).await,
        ErrorKind::Invalid,
        "at least 1",
    );
}

#[tokio::test]
async fn one_source_needs_one_connection() {
    let (user, url) = new_database("thrifty").await;
    let owner = migrate(&url).await;
    let grants = "ALTER ROLE thrifty CONNECTION LIMIT 2; GRANT USAGE ON SCHEMA windlass TO thrifty;
        GRANT SELECT, UPDATE, DELETE ON windlass.messages TO thrifty; GRANT SELECT ON windlass.queues TO thrifty";
    owner.batch_execute(grants).await.unwrap();
    let source = windlass::open(&user).await.unwrap().source("orders").await.unwrap();
    let insert = "INSERT INTO windlass.messages (queue, body, due_at)
        SELECT 'orders', 'a', now() + interval '300 ms' FROM generate_series(1, 200)";
    owner.batch_execute(insert).await.unwrap();
    let acks = (0..200).map(async |_| source.ack(receive(&source).await.receipt).await.unwrap());
    join_all(acks).await;
}

#[tokio::test]
async fn polls_use_the_index_if_the_statistics_know_only_leased_messages() {
    let (_server, owner, broker) = counting_server().await;
    let burst = "ALTER TABLE windlass.messages SET (autovacuum_enabled = false);
        INSERT INTO windlass.messages (queue, body, leased_until)
        SELECT 'orders', 'a', now() + interval '1 h' FROM generate_series(1, 300);
        ANALYZE windlass.messages;
        INSERT INTO windlass.messages (queue, body) SELECT 'orders', 'a' FROM generate_series(1, 50000)";
    owner.batch_execute(burst).await.unwrap();
    let sources = sources(&broker, 1).await;
    while_idle(&sources, until("the source polls", async || calls(&owner, POLLS).await > 2)).await;
    let pages = "SELECT shared_blks_hit / calls FROM pg_stat_statements WHERE query LIKE $1";
    let pages: i64 = owner.query_one(pages, &[&POLLS]).await.unwrap().get(0);
    assert!(pages < 50, "{pages}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_runtime_that_rests_holds_up_no_source_of_another_one() {
    let (_server, owner, broker) = counting_server().await;
    let (resting, owner) = (sources(&broker, 1).await, Arc::new(owner));
    let (stopped, has_stopped) = tokio::sync::oneshot::channel();
    let (_alive, ended) = std::sync::mpsc::channel::<()>();
    let observer = Arc::clone(&owner);
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(while_idle(&resting, until("it polls", async || calls(&observer, POLLS).await > 0)));
        stopped.send(()).unwrap();
        ended.recv().unwrap_err();
    });
    has_stopped.await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let insert =
        "INSERT INTO windlass.messages (queue, body, due_at) VALUES ('orders', 'a', now() + interval '1 s')";
    owner.batch_execute(insert).await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "a");
}
