//! Handlers that insert their messages into PostgreSQL, singly or in batches.

use bytes::Bytes;
use tokio::sync::{Mutex, mpsc};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, Statement};
use windlass::codec::Raw;
use windlass::{BatchConsumer, BatchContext, Context, QueueConsumer};

use crate::consumer::until_acked;
use crate::drivers::postgres::connect;
use crate::job::{Job, Task};
use crate::meter::{Measurement, Meter};
use crate::report::{self, median};
use crate::stage::Stage;
use crate::tally::Tally;
use crate::traffic::Traffic;

const TABLE: &str =
    "DROP TABLE IF EXISTS readings; CREATE TABLE readings (id bigserial PRIMARY KEY, body bytea)";

pub(super) async fn measure(stage: &Stage<'_>) {
    for side in stage.versions() {
        for workers in [1, 4, 16] {
            // Far away, each single insert takes a round trip.
            let singles = if stage.round_trip.is_zero() { 20_000 } else { 100 * workers };
            let entries = [(singles, false), (20_000, true)].map(|(small, is_batched)| {
                let traffic = Traffic { small, workers, ..Traffic::EMPTY };
                let traffic = if stage.options.is_quick { traffic.shrunk() } else { traffic };
                (side.clone(), Task::Insert { traffic, is_batched })
            });
            let results = stage.alternate(&entries, stage.options.turns()).await;
            let ratio = median(&results[1], Measurement::rate) / median(&results[0], Measurement::rate);
            let batched = format!("{}  {ratio:.1} times the single rate", report::rate(&results[1]));
            report::line(
                stage,
                &format!("single, pool of {workers}"),
                side.name(),
                &report::rate(&results[0]),
            );
            report::line(stage, &format!("batches of 100, pool of {workers}"), side.name(), &batched);
        }
    }
}

pub(crate) async fn run(job: &Job, traffic: Traffic, is_batched: bool) -> Measurement {
    let (client, _) = connect(job.address.port).await;
    client.batch_execute(TABLE).await.unwrap();
    let rows = if is_batched { "SELECT unnest($1::bytea[])" } else { "VALUES ($1)" };
    let pool =
        Pool::new(job.address.port, traffic.workers, &format!("INSERT INTO readings (body) {rows}")).await;
    let (broker, tally) = (job.open().await, Tally::new(traffic.small));
    let (source, meter) = (broker.source(&job.queue).await.unwrap(), Meter::start());
    let consumer = if is_batched {
        let handler = move |bodies: Vec<Bytes>, _: BatchContext| async move {
            bodies.iter().for_each(|body| tally.add(body));
            pool.insert(Vec::from_iter(bodies.iter().map(|body| &body[..]))).await
        };
        BatchConsumer::with_codec(source, Raw, handler).max_concurrent(traffic.workers).start()
    } else {
        let handler = move |body: Bytes, _: Context| async move {
            tally.add(&body);
            pool.insert(&body[..]).await
        };
        QueueConsumer::with_codec(source, Raw, handler).max_concurrent(traffic.workers).start()
    };
    until_acked(&consumer.unwrap(), tally).await;
    let measurement = meter.read(traffic.small);
    let stored: i64 = client.query_one("SELECT count(*) FROM readings", &[]).await.unwrap().get(0);
    assert_eq!(stored, traffic.small as i64);
    measurement
}

/// Connections with a prepared insert, of which each serves one call at a time.
struct Pool {
    free: Mutex<mpsc::Receiver<(Client, Statement)>>,
    used: mpsc::Sender<(Client, Statement)>,
}

impl Pool {
    async fn new(port: u16, connections: usize, insert: &str) -> &'static Self {
        let (used, free) = mpsc::channel(connections);
        for _ in 0..connections {
            let (client, _) = connect(port).await;
            let statement = client.prepare(insert).await.unwrap();
            used.send((client, statement)).await.unwrap();
        }
        Box::leak(Box::new(Self { free: free.into(), used }))
    }

    async fn insert(&self, value: impl ToSql + Sync) -> Result<(), Error> {
        let (client, statement) = self.free.lock().await.recv().await.unwrap();
        let inserted = client.execute(&statement, &[&value]).await;
        self.used.send((client, statement)).await.unwrap();
        inserted.map(drop)
    }
}
