//! PostgreSQL, and tokio-postgres on the table of windlass.

use std::ops::Range;
use std::sync::Arc;

use futures::future::{LocalBoxFuture, poll_fn};
use tokio::sync::Notify;
use tokio_postgres::{AsyncMessage, Client, NoTls, Statement};
use uuid::Uuid;
use windlass::Broker;

use super::{Driver, Plain, Server};
use crate::support::{self, until};
use crate::tally::Tally;
use crate::traffic::{Traffic, body};

pub(crate) const DRIVER: Driver = Driver {
    name: "postgres",
    start: Some(|_| Box::pin(start())),
    connect: Some(|address, queue| Box::pin(Table::connect(address.port, queue))),
    peers: &["apalis-postgres", "graphile-worker", "river"],
    max_rate: 100_000,
};

/// Writes the same columns as windlass.
const INSERT: &str = "
INSERT INTO windlass.messages (queue, body, id, properties, due_at)
SELECT $1, body, id, NULL, now() FROM unnest($2::bytea[], $3::text[]) AS new (body, id)";

const CLAIM: &str = "
WITH ready AS MATERIALIZED (
    SELECT number FROM windlass.messages WHERE queue = $1 AND due_at <= now() AND leased_until <= now()
    ORDER BY due_at, number LIMIT 100 FOR UPDATE SKIP LOCKED
)
UPDATE windlass.messages AS message SET leased_until = now() + interval '30 s' FROM ready
WHERE message.number = ready.number RETURNING message.number, message.body";

const DELETE: &str = "DELETE FROM windlass.messages WHERE number = ANY($1)";

const STATEMENTS: &str =
    "SELECT sum(calls)::bigint FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat_statements%'";

pub(crate) fn url(port: u16) -> String {
    format!("postgres://postgres@127.0.0.1:{port}/postgres")
}

/// Returns a client, and a signal for its notifications.
pub(crate) async fn connect(port: u16) -> (Client, Arc<Notify>) {
    let (client, mut connection) = tokio_postgres::connect(&url(port), NoTls).await.unwrap();
    let notified = Arc::new(Notify::new());
    let notify = Arc::clone(&notified);
    tokio::spawn(async move {
        while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
            if let AsyncMessage::Notification(_) = message {
                notify.notify_one();
            }
        }
    });
    (client, notified)
}

struct Postgres {
    server: support::Server,
    client: Client,
}

async fn start() -> Box<dyn Server> {
    let options = ["-c", "shared_preload_libraries=pg_stat_statements"];
    let server = support::Server::start("POSTGRES_SERVER", &options).await;
    let url = url(server.port());
    until("the server is ready", async || tokio_postgres::connect(&url, NoTls).await.is_ok()).await;
    let (client, _) = connect(server.port()).await;
    client.batch_execute("CREATE EXTENSION pg_stat_statements").await.unwrap();
    Box::new(Postgres { server, client })
}

impl Server for Postgres {
    fn port(&self) -> u16 {
        self.server.port()
    }

    fn url(&self, port: u16, _: &str) -> String {
        url(port)
    }

    fn create<'a>(&'a self, broker: &'a Broker, queue: &'a str, traffic: Traffic) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            super::create(broker, queue, traffic).await;
            if traffic.backlog().next().is_some() {
                self.client.batch_execute("VACUUM ANALYZE windlass.messages").await.unwrap();
            }
        })
    }

    /// Empties the tables of all queues, because deleted rows would slow down later turns.
    fn delete<'a>(&'a self, broker: &'a Broker, queue: &'a str) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            self.client.batch_execute("TRUNCATE windlass.messages, windlass.notes").await.unwrap();
            super::delete(broker, queue).await;
        })
    }

    fn requests(&self) -> LocalBoxFuture<'_, Option<(u64, &'static str)>> {
        Box::pin(async {
            let calls: i64 = self.client.query_one(STATEMENTS, &[]).await.unwrap().get(0);
            Some((calls as u64, "statements"))
        })
    }
}

struct Table {
    client: Client,
    notified: Arc<Notify>,
    queue: String,
    insert: Statement,
    insert_and_notify: Statement,
    claim: Statement,
    delete: Statement,
}

impl Table {
    async fn connect(port: u16, queue: String) -> Box<dyn Plain> {
        let (client, notified) = connect(port).await;
        let notifying = format!("WITH inserted AS ({INSERT}) SELECT pg_notify($1, '')");
        let (insert, insert_and_notify, claim, delete) = tokio::try_join!(
            client.prepare(INSERT),
            client.prepare(&notifying),
            client.prepare(CLAIM),
            client.prepare(DELETE),
        )
        .unwrap();
        Box::new(Self { client, notified, queue, insert, insert_and_notify, claim, delete })
    }

    async fn insert(&self, statement: &Statement, numbers: Range<usize>) {
        let (bodies, ids): (Vec<_>, Vec<_>) =
            numbers.map(|number| (body(number), Uuid::new_v4().to_string())).unzip();
        self.client.execute(statement, &[&self.queue, &bodies, &ids]).await.unwrap();
    }

    /// Claims and deletes up to 100 messages. Returns their number.
    async fn take_batch(&self, tally: &Tally) -> usize {
        let rows = self.client.query(&self.claim, &[&self.queue]).await.unwrap();
        rows.iter().for_each(|row| tally.add(row.get(1)));
        if !rows.is_empty() {
            let numbers: Vec<i64> = rows.iter().map(|row| row.get(0)).collect();
            self.client.execute(&self.delete, &[&numbers]).await.unwrap();
        }
        rows.len()
    }
}

impl Plain for Table {
    fn max_batch(&self) -> usize {
        usize::MAX
    }

    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.insert(&self.insert, numbers))
    }

    fn publish_and_wake(&self, number: usize) -> LocalBoxFuture<'_, ()> {
        Box::pin(self.insert(&self.insert_and_notify, number..number + 1))
    }

    fn drain(&self, _: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            while tally.missing() > 0 {
                assert_ne!(self.take_batch(tally).await, 0, "messages are missing");
            }
        })
    }

    fn listen(&self, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            self.client.batch_execute(&format!("LISTEN \"{}\"", self.queue)).await.unwrap();
            loop {
                self.take_batch(tally).await;
                self.notified.notified().await;
            }
        })
    }
}
