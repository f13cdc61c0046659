//! Publishes and acks in transactions of sqlx and diesel, with the SQL of the guide. The script `neighbours` runs this
//! program, with an empty folder as its argument.

use std::time::Duration;

use diesel::connection::SimpleConnection;
use diesel::sql_types::Text;
use diesel::{Connection as _, RunQueryDsl};
use sqlx::Connection as _;
use tokio::sync::mpsc;
use windlass::consumer::RetryPolicy;
use windlass::{Broker, Context, HandlerError, QueueConsumer};

const GUIDE: &str = include_str!("../../../docs/brokers/sqlite.md");

/// A statement and its parameters.
type Statement = (&'static str, Vec<String>);

/// Returns the block of SQL in the guide that uses this view.
fn from_guide(view: &str) -> &'static str {
    let mut blocks = GUIDE.split("```sql\n").skip(1).map(|rest| rest.split("```").next().unwrap().trim());
    blocks.find(|sql| sql.contains(view)).unwrap_or_else(|| panic!("the guide has no SQL for {view}"))
}

fn publish(queue: &str, order: i64) -> Statement {
    (from_guide("windlass_publish"), vec![queue.into(), order.to_string()])
}

fn ack(claim: &str) -> Statement {
    (from_guide("windlass_ack"), vec![claim.into()])
}

#[derive(Clone, Copy, Debug)]
enum Client {
    Sqlx,
    Diesel,
}

#[derive(Clone, Copy, PartialEq)]
enum End {
    Commit,
    RollBack,
}

impl Client {
    /// Runs the statements in one transaction.
    async fn run(self, file: &str, statements: Vec<Statement>, end: End) -> Result<(), String> {
        match self {
            Self::Sqlx => with_sqlx(file, statements, end).await.map_err(|error| error.to_string()),
            Self::Diesel => {
                let file = file.to_owned();
                let result = tokio::task::spawn_blocking(move || with_diesel(&file, statements, end));
                result.await.unwrap().map_err(|error| error.to_string())
            }
        }
    }
}

async fn with_sqlx(file: &str, statements: Vec<Statement>, end: End) -> sqlx::Result<()> {
    let mut connection = sqlx::SqliteConnection::connect(&format!("sqlite://{file}")).await?;
    let mut transaction = connection.begin().await?;
    for (sql, values) in statements {
        values
            .into_iter()
            .fold(sqlx::query(sql), |query, value| query.bind(value))
            .execute(&mut *transaction)
            .await?;
    }
    if end == End::Commit { transaction.commit().await } else { transaction.rollback().await }
}

fn with_diesel(file: &str, statements: Vec<Statement>, end: End) -> diesel::QueryResult<()> {
    use diesel::result::Error::RollbackTransaction;
    let mut connection = diesel::SqliteConnection::establish(file).unwrap();
    connection.batch_execute("PRAGMA busy_timeout = 5000")?;
    let result = connection.transaction(|connection| {
        for (sql, values) in statements {
            let query = diesel::sql_query(sql).into_boxed();
            values
                .into_iter()
                .fold(query, |query, value| query.bind::<Text, _>(value))
                .execute(connection)?;
        }
        if end == End::Commit { Ok(()) } else { Err(RollbackTransaction) }
    });
    if result == Err(RollbackTransaction) { Ok(()) } else { result }
}

/// Returns the number of messages in a queue, in any state.
async fn count(broker: &Broker, queue: &str) -> u64 {
    let stats = broker.stats(queue).await.unwrap();
    stats.ready + stats.delayed.unwrap() + stats.in_flight.unwrap()
}

async fn check(client: Client, file: String) {
    let broker = windlass::open(&format!("sqlite://{file}")).await.unwrap();
    broker.create_queues(["orders", "invoices"]).await.unwrap();

    client.run(&file, vec![publish("orders", 6)], End::RollBack).await.unwrap();
    let refusal = client.run(&file, vec![publish("missing", 6)], End::Commit).await.unwrap_err();
    assert!(refusal.contains("the queue does not exist"), "{refusal}");
    client.run(&file, vec![publish("orders", 7)], End::Commit).await.unwrap();
    assert_eq!(count(&broker, "orders").await, 1);

    // The first attempt rolls back, so only the second one acks the order and publishes its invoice.
    let ((called, mut calls), shared_file) = (mpsc::unbounded_channel(), file.clone());
    let handle = move |order: i64, context: Context| {
        let (called, file) = (called.clone(), shared_file.clone());
        async move {
            let claim = windlass::sqlite::claim(&context)?.to_string();
            let end = if context.attempt() == 1 { End::RollBack } else { End::Commit };
            let result = client.run(&file, vec![ack(&claim), publish("invoices", order)], end).await;
            called.send((order, context.attempt(), result, claim)).unwrap();
            if end == End::Commit { Ok(()) } else { Err(HandlerError::failed("rolled back")) }
        }
    };
    let consumer = QueueConsumer::new(broker.source("orders").await.unwrap(), handle);
    let consumer = consumer.retry_policy(RetryPolicy::delays([Duration::from_millis(10)])).start().unwrap();
    for expected_attempt in [1, 2] {
        let (order, attempt, result, claim) = calls.recv().await.unwrap();
        assert_eq!((order, attempt, result), (7, expected_attempt, Ok(())));
        if attempt == 2 {
            let refusal = client.run(&file, vec![ack(&claim)], End::Commit).await.unwrap_err();
            assert!(refusal.contains("acked or delivered again"), "{refusal}");
        }
    }
    let report = consumer.stop().await;
    assert!(report.error.is_none(), "{report:?}");
    for (queue, expected) in [("orders", 0), ("orders.dlq", 0), ("invoices", 1)] {
        assert_eq!(count(&broker, queue).await, expected, "{queue}");
    }
    broker.close().await.unwrap();
}

#[tokio::main]
async fn main() {
    let folder = std::env::args().nth(1).expect("the argument is a folder");
    for client in [Client::Sqlx, Client::Diesel] {
        let checked = check(client, format!("{folder}/{client:?}.db"));
        tokio::time::timeout(Duration::from_secs(180), checked).await.expect("the check ends");
        println!("{client:?} has published and acked in its transactions");
    }
}
