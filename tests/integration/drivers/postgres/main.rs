//! Tests of the driver for PostgreSQL. `POSTGRES_SERVER` and `PGBOUNCER_SERVER` have the commands of the servers.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
mod conformance;
mod connecting;
mod copies;
mod crash_test;
mod existing;
mod functions;
mod idle;
mod inbox;
mod keyed;
mod keyed_snapshot;
mod keyed_upgrade;
mod latest;
mod ledger;
mod messages;
mod migration;
mod mixed;
mod once;
mod opening;
mod pgbouncer;
mod priorities;
mod priority_work;
mod processes;
mod publishing;
mod references;
mod released;
mod retention;
mod schema;
mod secured;
mod stalls;
mod stored;
mod topics;
mod transactions;
mod upgrade;
mod work;

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio_postgres::{Client, NoTls};
use windlass::broker::Migration;
use windlass::connection::Settings;
use windlass::postgres::SCHEMA;
use windlass::{Broker, Connector, Error, ErrorKind, Result};
use windlass_integration as support;

use support::{Server, until, until_some};

/// Starts a server that does not wait for the disk. It still keeps its data when it is killed.
async fn start_server() -> Server {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off", "-c", "max_connections=300"]).await;
    connect(&url(&server)).await;
    server
}

/// Returns the server that most tests share.
async fn shared_server() -> &'static Server {
    static SHARED: OnceCell<Server> = OnceCell::const_new();
    SHARED.get_or_init(start_server).await
}

fn url(server: &Server) -> String {
    format!("postgres://postgres@127.0.0.1:{}/postgres", server.port())
}

/// Connects without windlass. Waits until the server is ready.
async fn connect(url: &str) -> Client {
    let connected =
        until_some("the server is ready", async || tokio_postgres::connect(url, NoTls).await.ok());
    let (client, connection) = connected.await;
    tokio::spawn(connection);
    client
}

/// Ends the sessions with this value in a column of `pg_stat_activity`, and waits until they are gone. Returns false if
/// there was none.
async fn end_sessions(client: &Client, column: &str, value: &str) -> bool {
    let end = format!("SELECT pid, pg_terminate_backend(pid) FROM pg_stat_activity WHERE {column} = $1");
    let ended = client.query(&end, &[&value]).await.unwrap();
    let pids: Vec<i32> = ended.iter().map(|row| row.get(0)).collect();
    let left = "SELECT FROM pg_stat_activity WHERE pid = ANY($1)";
    until("the sessions have ended", async || client.query(left, &[&pids]).await.unwrap().is_empty()).await;
    // A session that was closed before may just be leaving.
    ended.iter().any(|row| row.get(1))
}

/// Returns a connection and a client of the shared server, and the name of a new queue.
async fn set_up(name: &str) -> (Broker, Client, String) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let url = url(shared_server().await);
    let queue = format!("{name}-{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue(&queue).await.unwrap();
    (broker, connect(&url).await, queue)
}

/// Creates a database and a role without permissions. Returns the URLs of the role and of the owner.
async fn new_database(name: &str) -> (String, String) {
    let server = shared_server().await;
    let client = connect(&url(server)).await;
    client.batch_execute(&format!("CREATE ROLE {name} LOGIN")).await.unwrap();
    client.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
    let url = |user| format!("postgres://{user}@127.0.0.1:{}/{name}", server.port());
    (url(name), url("postgres"))
}

/// Creates the schema and the queue `orders`, as a migration does.
async fn migrate(url: &str) -> Client {
    let client = connect(url).await;
    client.batch_execute(SCHEMA).await.unwrap();
    client.batch_execute("INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq')").await.unwrap();
    client
}

fn connector(url: &str) -> Connector {
    Connector::new(Settings::new(url))
}

/// Migrates as `windlass migrate` does.
async fn upgrade(url: &str) -> Result<Migration> {
    connector(url).migrate(Duration::from_secs(2)).await.map(Option::unwrap)
}

#[track_caller]
fn assert_fails<T>(result: Result<T>, kind: ErrorKind, text: &str) -> Error {
    let Err(error) = result else { panic!("no error with `{text}`") };
    assert!(error.kind() == kind && format!("{error:?}").contains(text), "expected `{text}`: {error:?}");
    error
}
