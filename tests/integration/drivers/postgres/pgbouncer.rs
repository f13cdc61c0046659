//! PgBouncer in transaction mode, and the transactions that windlass uses because of it.

use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use tokio_postgres::Client;
use windlass::ErrorKind;
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::support::ledger::{Ledger, publish};
use crate::support::{Direction, Proxy, Server, receive, until};
use crate::{assert_fails, connect, migrate, new_database, set_up, shared_server};

/// Starts PgBouncer for the shared server. Returns it with the URL of a database.
pub(crate) async fn start(database: &str, setting: &str) -> (Server, String) {
    let postgres = shared_server().await.port().to_string();
    let pooler = Server::start("PGBOUNCER_SERVER", &[&postgres, setting]).await;
    let url = format!("postgres://postgres:secret@127.0.0.1:{}/{database}", pooler.port());
    (pooler, url)
}

async fn texts(client: &Client, query: &str) -> Vec<String> {
    client.query_typed(query, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

#[tokio::test]
async fn other_clients_of_a_session_inherit_nothing() {
    const STATE: &str = "SELECT name || ' ' || setting FROM pg_settings WHERE name NOT LIKE 'plpgsql.%'
        UNION SELECT name FROM pg_prepared_statements
        UNION SELECT locktype FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'advisory'
        UNION SELECT pg_listening_channels()
        UNION SELECT pg_backend_pid()::text";
    let owner = connect(&new_database("guest").await.1).await;
    let strict = "ALTER DATABASE guest SET default_transaction_isolation = serializable";
    owner.batch_execute(strict).await.unwrap();
    let (_pooler, url) = start("guest", "default_pool_size = 1").await;
    let other = connect(&url).await;
    let before = texts(&other, STATE).await;

    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    assert_eq!(broker.stats("orders").await.unwrap().ready, 1);
    assert_eq!(broker.browse("orders", 5).await.unwrap().len(), 1);
    let source = broker.source("orders").await.unwrap();
    // Only a poll finds the retry.
    let retry = Nack::retry_after(Duration::from_millis(300), "test");
    source.nack(receive(&source).await.receipt, retry).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(DeadLetters::new(&broker, "orders").redrive().await.unwrap().done, 1);
    source.ack(receive(&source).await.receipt).await.unwrap();
    broker.delete_queue("orders").await.unwrap();
    // Neither a failed call nor a cancelled one may keep the only session in a transaction.
    assert_fails(broker.publish("orders", "a").await, ErrorKind::Unroutable, "orders");
    assert!(broker.publish("orders.dlq", "a").now_or_never().is_none());
    let sent = "SELECT id FROM windlass.messages";
    until("the cancelled call ends", async || texts(&other, sent).await.len() == 1).await;

    let mut changed = texts(&other, STATE).await;
    changed.retain(|line| !before.contains(line));
    assert_eq!(changed, [""; 0]);
}

#[tokio::test]
async fn each_statement_has_its_settings_in_any_session() {
    let owner = migrate(&new_database("settings").await.1).await;
    let record = "ALTER DATABASE settings SET default_transaction_isolation = serializable;
        CREATE TABLE seen (line text);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO seen SELECT concat_ws(', ', TG_OP, current_setting('transaction_isolation'),
                current_setting('statement_timeout'), current_setting('synchronous_commit'),
                CASE WHEN TG_OP <> 'INSERT' THEN current_setting('enable_seqscan') END,
                CASE WHEN TG_OP <> 'INSERT' THEN current_setting('enable_bitmapscan') END);
            RETURN NULL;
        END $$;
        CREATE TRIGGER record AFTER INSERT OR UPDATE OR DELETE ON windlass.messages
            FOR EACH ROW EXECUTE FUNCTION record()";
    owner.batch_execute(record).await.unwrap();
    let (_pooler, url) = start("settings", "server_reset_query_always = 1").await;
    let broker = windlass::open(&url).await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    let expected = [
        "DELETE, read committed, 5s, local, off, off",
        "INSERT, read committed, 5s, on",
        "UPDATE, read committed, 5s, off, off, off",
    ];
    assert_eq!(texts(&owner, "SELECT DISTINCT line FROM seen ORDER BY 1").await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_failed_call_rolls_back_no_concurrent_one() {
    let owner = migrate(&new_database("threads").await.1).await;
    let (_pooler, url) = start("threads", "default_pool_size = 2").await;
    let broker = windlass::open(&url).await.unwrap();
    let publishers = [(); 16].map(|()| {
        let broker = broker.clone();
        tokio::spawn(async move {
            for _ in 0..50 {
                broker.publish("orders", "a").await.unwrap();
                assert_fails(broker.publish("missing", "a").await, ErrorKind::Unroutable, "missing");
            }
        })
    });
    join_all(publishers).await.into_iter().for_each(Result::unwrap);
    assert_eq!(texts(&owner, "SELECT id FROM windlass.messages").await.len(), 800);
}

#[tokio::test]
async fn a_call_takes_one_round_trip() {
    let (direct, _, queue) = set_up("round-trip").await;
    let proxy = Proxy::start(shared_server().await.port());
    let broker = windlass::open(&format!("postgres://postgres@127.0.0.1:{}", proxy.port())).await.unwrap();
    proxy.swallow(Direction::ToClient, true);
    assert!(broker.publish(&queue, "a").now_or_never().is_none());
    until("the message is committed", async || direct.stats(&queue).await.unwrap().ready == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_pooler_loses_no_message() {
    migrate(&new_database("pooled").await.1).await;
    let ((pooler, url), ledger) = (start("pooled", "default_pool_size = 2").await, Ledger::default());
    let broker = windlass::open(&format!("{url}?lease_ms=2000")).await.unwrap();
    let consumer = ledger.consume(&broker, "orders").await;
    let publishing = tokio::spawn(publish(broker.clone(), "orders".into(), 0..1_000));
    ledger.until(200).await;
    pooler.kill();
    pooler.restart().await;
    ledger.check("a killed PgBouncer", &broker, "orders", &publishing.await.unwrap()).await;
    consumer.stop().await;
}

#[tokio::test]
async fn a_lost_standby_does_not_use_up_the_connections_behind_the_pooler() {
    let options = ["-c", "fsync=off", "-c", "synchronous_standby_names=lost"];
    let server = Server::start("POSTGRES_SERVER", &options).await;
    let owner = migrate(&format!("{}?options=-c%20synchronous_commit%3Dlocal", crate::url(&server))).await;
    let pooler = Server::start("PGBOUNCER_SERVER", &[&server.port().to_string()]).await;
    let url = format!("postgres://postgres:secret@127.0.0.1:{}?publish_timeout_ms=2000", pooler.port());
    let broker = windlass::open(&url).await.unwrap();
    assert_fails(broker.publish("orders", "a").await, ErrorKind::Unconfirmed, "publish");
    // This call replaces the connection.
    broker.browse("orders", 1).await.unwrap();
    let waiting = "SELECT query FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    until("no session waits", async || texts(&owner, waiting).await.is_empty()).await;
}

#[tokio::test]
async fn a_direct_connection_keeps_its_name() {
    let (_, url) = new_database("named").await;
    let _broker = windlass::open(&url).await.unwrap();
    let names =
        "SELECT application_name FROM pg_stat_activity WHERE datname = 'named' AND application_name <> ''";
    assert_eq!(texts(&connect(&url).await, names).await, ["windlass"]);
}

#[tokio::test]
async fn errors_of_the_pooler_have_their_kind_and_their_fix() {
    let (_pooler, url) = start("postgres", "pool_mode = statement").await;
    for (url, kind, text) in [
        (url.clone(), ErrorKind::Unsupported, "`pool_mode`"),
        (url.replace("secret", "wrong"), ErrorKind::Unauthorized, "refused the password"),
        (url.replace("postgres:secret", "stranger:secret"), ErrorKind::Unauthorized, "refused"),
        (format!("{url}?options=-c%20work_mem%3D1MB"), ErrorKind::Invalid, "`PGOPTIONS`"),
        (format!("{url}_missing"), ErrorKind::NotFound, "database does not exist"),
    ] {
        assert_fails(windlass::open(&url).await, kind, text);
    }

    let (_pooler, url) = start("postgres", "max_client_conn = 1").await;
    let broker = windlass::open(&url).await.unwrap();
    assert!(assert_fails(broker.stats("a").await, ErrorKind::Refused, "`max_client_conn`").is_transient());
}
