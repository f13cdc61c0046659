//! Limits and batches on PostgreSQL, in real time. Starts the server in `POSTGRES_SERVER`.
//!
//! Run it with `cargo bench --features postgres --bench handlers`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, missing_docs)]

#[path = "../tests/support/mod.rs"]
mod support;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio_postgres::{Client, NoTls, Statement};
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::consumer::ConsumerEvent;
use windlass::{BatchConsumer, BatchContext, Broker, Context, HandlerError, MessageSource, QueueConsumer};

use support::{Direction, Proxy, Server, until_some};

const SECOND: Duration = Duration::from_secs(1);

struct Database {
    url: String,
    broker: Broker,
    client: Client,
}

fn url(port: u16) -> String {
    format!("postgres://postgres@127.0.0.1:{port}/postgres")
}

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

impl Database {
    /// Replaces the messages by a number of messages for each body. Returns a source.
    async fn fill(&self, bursts: &[(String, usize)]) -> Arc<dyn MessageSource> {
        self.client.batch_execute("TRUNCATE windlass.messages, readings").await.unwrap();
        let insert =
            "INSERT INTO windlass.messages (queue, body) SELECT 'bench', $1 FROM generate_series(1, $2::int)";
        for (body, count) in bursts {
            self.client.execute(insert, &[&body.as_bytes(), &(*count as i32)]).await.unwrap();
        }
        self.client.batch_execute("ANALYZE windlass.messages").await.unwrap();
        self.broker.source("bench").await.unwrap()
    }
}

/// Returns an observer, and a future that ends when it has seen `count` acks of messages that are not from `large`.
fn acks(count: usize) -> (impl Fn(&ConsumerEvent) + Send + Sync, impl Future<Output = ()>) {
    let (acked, mut watched) = watch::channel(0);
    let observe = move |event: &ConsumerEvent| {
        assert!(event.call.is_none() || event.is_final() && event.message.attempt() == 1, "{event}");
        acked.send_if_modified(|acked| {
            *acked += usize::from(event.is_final() && event.message.body() != "large");
            *acked == count
        });
    };
    (observe, async move { drop(watched.wait_for(|acked| *acked == count).await.unwrap()) })
}

/// Returns the time for 20 tenants with 10 messages each, behind `large` messages of another one.
async fn tenants(database: &Database, large: usize) -> Duration {
    let others = (0..20).map(|number| (format!("tenant-{number}"), 10));
    let source =
        database.fill(&Vec::from_iter([("large".to_owned(), large)].into_iter().chain(others))).await;
    let handler = async |_: Bytes, _: Context| {
        SystemClock.sleep(SECOND).await;
        Ok::<_, HandlerError>(())
    };
    let ((observe, done), start) = (acks(200), SystemClock.now());
    let consumer = QueueConsumer::with_codec(source, Raw, handler).max_concurrent(32).on_event(observe);
    consumer
        .max_per_key(3, |message| String::from_utf8(message.body().to_vec()).ok())
        .run(done)
        .await
        .unwrap();
    SystemClock.now() - start
}

/// Returns the calls in the first 10 s, and the largest numbers of calls in any 10 s and in any second.
async fn rate(database: &Database, broker: &Broker, limit: u32) -> [usize; 3] {
    database.fill(&[(String::new(), limit as usize * 13)]).await.close().await.unwrap();
    let starts = Arc::new(Mutex::new(Vec::<Instant>::new()));
    let seen = Arc::clone(&starts);
    let handler = move |_: Bytes, _: Context| {
        seen.lock().unwrap().push(SystemClock.now());
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let consumer = QueueConsumer::with_codec(broker.source("bench").await.unwrap(), Raw, handler);
    consumer.max_concurrent(32).rate_limit(limit, SECOND).run(SystemClock.sleep(SECOND * 12)).await.unwrap();
    let starts = starts.lock().unwrap();
    let within = |first: usize, time| starts[first..].partition_point(|at| *at - starts[first] < time);
    let most = |time| (0..starts.len()).map(|first| within(first, time)).max().unwrap();
    [within(0, SECOND * 10), most(SECOND * 10), most(SECOND)]
}

/// Connections with a prepared insert, of which each serves one call at a time.
struct Pool {
    free: tokio::sync::Mutex<mpsc::Receiver<(Client, Statement)>>,
    used: mpsc::Sender<(Client, Statement)>,
}

impl Pool {
    async fn new(url: &str, connections: usize, insert: &str) -> Arc<Self> {
        let (used, free) = mpsc::channel(connections);
        for _ in 0..connections {
            let client = connect(url).await;
            let statement = client.prepare(insert).await.unwrap();
            used.send((client, statement)).await.unwrap();
        }
        Arc::new(Self { free: free.into(), used })
    }

    async fn insert(
        &self,
        value: impl tokio_postgres::types::ToSql + Sync,
    ) -> Result<(), tokio_postgres::Error> {
        let (client, statement) = self.free.lock().await.recv().await.unwrap();
        let inserted = client.execute(&statement, &[&value]).await;
        self.used.send((client, statement)).await.unwrap();
        inserted.map(drop)
    }
}

/// Returns the rows per second.
async fn inserts(database: &Database, connections: usize, in_batches: bool) -> f64 {
    const ROWS: usize = 20_000;
    let rows = if in_batches { "SELECT unnest($1::bytea[])" } else { "VALUES ($1)" };
    let pool = Pool::new(&database.url, connections, &format!("INSERT INTO readings (body) {rows}")).await;
    let source = database.fill(&[("x".repeat(200), ROWS)]).await;
    let ((observe, done), start) = (acks(ROWS), SystemClock.now());
    if in_batches {
        let handler = move |bodies: Vec<Bytes>, _: BatchContext| {
            let pool = Arc::clone(&pool);
            async move { pool.insert(Vec::from_iter(bodies.iter().map(|body| &body[..]))).await }
        };
        let consumer = BatchConsumer::with_codec(source, Raw, handler).max_concurrent(connections);
        consumer.on_event(observe).run(done).await.unwrap();
    } else {
        let handler = move |body: Bytes, _: Context| {
            let pool = Arc::clone(&pool);
            async move { pool.insert(&body[..]).await }
        };
        let consumer = QueueConsumer::with_codec(source, Raw, handler).max_concurrent(connections);
        consumer.on_event(observe).run(done).await.unwrap();
    }
    let took = SystemClock.now() - start;
    let stored: i64 = database.client.query_one("SELECT count(*) FROM readings", &[]).await.unwrap().get(0);
    assert_eq!(stored, ROWS as i64);
    ROWS as f64 / took.as_secs_f64()
}

#[tokio::main]
async fn main() {
    let server = Server::start("POSTGRES_SERVER", &[]).await;
    let (near, proxy) = (url(server.port()), Proxy::start(server.port()));
    let broker = until_some("the server is ready", async || windlass::open(&near).await.ok()).await;
    broker.create_queue("bench").await.unwrap();
    let database = Database { client: connect(&near).await, url: near, broker };
    database
        .client
        .batch_execute("CREATE TABLE readings (id bigserial PRIMARY KEY, body bytea)")
        .await
        .unwrap();

    for connections in [1, 4, 16] {
        let mut turns = [Vec::new(), Vec::new()];
        for turn in 0..10 {
            turns[turn % 2].push(inserts(&database, connections, turn % 2 == 1).await);
        }
        let [single, batches] = turns.map(|mut rates| *rates.select_nth_unstable_by(2, f64::total_cmp).1);
        println!(
            "inserts, {connections} connections: {single:.0}/s single, {batches:.0}/s in batches, {:.1} times",
            batches / single
        );
    }

    let (alone, behind) = (tenants(&database, 0).await, tenants(&database, 300).await);
    println!("20 tenants: {alone:.1?} alone, {behind:.1?} behind a large one");

    proxy.delay(Direction::ToBroker, Duration::from_millis(20));
    let far = windlass::open(&url(proxy.port())).await.unwrap();
    for (distance, broker) in [(0, &database.broker), (20, &far)] {
        for limit in [10, 100, 1_000] {
            let [first, most, in_a_second] = rate(&database, broker, limit).await;
            println!(
                "{limit}/s, {distance} ms away: {first} in the first 10 s; at most {most} in 10 s, {in_a_second} in 1 s"
            );
        }
    }
}
