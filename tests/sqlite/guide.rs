//! The code of the guide "Each effect once". A test checks that the guide has these lines, and the failures that they print.

use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use rusqlite::{Connection, Transaction};
use windlass::broker::Once;
use windlass::clock::ControlledClock;
use windlass::crash_test::{CrashTest, FailedRun, Queues, point};
use windlass::handler::{Forward, WithState};
use windlass::inbox::Inbox;
use windlass::memory::MemoryBroker;
use windlass::outbox::Outbox;
use windlass::{Broker, Context, QueueConsumer};

const GUIDE: &str = include_str!("../../docs/once.md");

#[derive(Clone)]
struct Database(Arc<Mutex<Connection>>);

impl Database {
    async fn new() -> Self {
        let connection = Connection::open_in_memory().unwrap();
        let own = "CREATE TABLE account AS SELECT 1000 AS balance; INSERT INTO windlass_queues (name) VALUES ('outbox')";
        for script in [windlass::sqlite::SCHEMA, Inbox::SQLITE_SCHEMA, own] {
            connection.execute_batch(script).unwrap();
        }
        Self(Arc::new(Mutex::new(connection)))
    }

    async fn transaction<T>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        point("before the commit").await;
        let result = self.run_and_commit(work);
        point("after the commit").await;
        result
    }

    fn run_and_commit<T>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut connection = self.0.lock().unwrap();
        let transaction = connection.transaction()?;
        let result = work(&transaction)?;
        transaction.commit()?;
        Ok(result)
    }

    fn select(&self, statement: &str) -> i64 {
        self.0.lock().unwrap().query_row(statement, [], |row| row.get(0)).unwrap()
    }

    fn balance(&self) -> i64 {
        self.select("SELECT balance FROM account")
    }
}

#[track_caller]
fn assert_is_in_guide(failure: &FailedRun) {
    assert!(failure.faults().iter().all(|fault| GUIDE.contains(fault.as_str())), "{failure}");
    assert_eq!(failure.faults().len(), 1, "{failure}");
}

#[test]
fn the_code_of_the_guide_is_in_this_file() {
    let compact = |text: &str| String::from_iter(text.split_whitespace());
    let blocks = Vec::from_iter(GUIDE.split("```rust,ignore\n").skip(1));
    assert!(!blocks.is_empty());
    for block in blocks {
        // The tests here expect some failures.
        let block = block.split("```").next().unwrap().replace("#[tokio::test]", "");
        assert!(compact(include_str!("guide.rs")).contains(&compact(&block)), "{block}");
    }
}

mod twice {
    use super::{Context, CrashTest, Database, QueueConsumer, WithState, assert_is_in_guide};

    async fn charge(database: Database, cents: i64, _: Context) -> anyhow::Result<usize> {
        database
            .transaction(|sql| Ok(sql.execute("UPDATE account SET balance = balance - ?1", [cents])?))
            .await
    }

    #[tokio::test]
    #[should_panic = "left: 500"]
    async fn a_payment_is_charged_once() {
        let serve = async |broker: windlass::Broker, database| {
            QueueConsumer::new(broker.source("payments").await?, WithState::new(database, charge)).start()
        };
        CrashTest::new(Database::new, serve)
            .publish("payments", "250")
            .check(async |database, _| assert_eq!(database.balance(), 750))
            .await;
    }

    #[tokio::test]
    async fn the_guide_has_the_failure() {
        let serve = async |broker: windlass::Broker, database| {
            QueueConsumer::new(broker.source("payments").await?, WithState::new(database, charge)).start()
        };
        let test = CrashTest::new(Database::new, serve).publish("payments", "250");
        let failure =
            test.try_check(async |database, _| assert_eq!(database.balance(), 750)).await.unwrap_err();
        assert_is_in_guide(&failure);
    }
}

const INBOX: Inbox = Inbox::new("billing");

async fn charge(database: Database, cents: i64, context: Context) -> anyhow::Result<bool> {
    let key = INBOX.key(&context)?;
    let charge = |sql: &Transaction<'_>| {
        if sql.execute(Inbox::SQLITE, [key])? == 0 {
            return Ok(false); // a duplicate
        }
        sql.execute("UPDATE account SET balance = balance - ?1", [cents])?;
        Ok(true)
    };
    database.transaction(charge).await
}

#[tokio::test]
async fn with_an_inbox_each_payment_is_charged_once() {
    let serve = async |broker: Broker, database| {
        QueueConsumer::new(broker.source("payments").await?, WithState::new(database, charge)).start()
    };
    let test = CrashTest::new(Database::new, serve).publish("payments", "250").publish("payments", "250");
    test.check(async |database, _| assert_eq!(database.balance(), 500)).await;
}

async fn charge_and_forward(database: Database, cents: i64, context: Context) -> anyhow::Result<Forward> {
    let is_new = charge(database, cents, context).await?;
    Ok(if is_new { Forward::new().publish("receipts", "paid") } else { Forward::new() })
}

#[tokio::test]
async fn with_an_inbox_a_crash_loses_a_forwarded_receipt() {
    let serve = async |broker: Broker, database| {
        let handler = Forward::with(broker.clone(), WithState::new(database, charge_and_forward));
        QueueConsumer::new(broker.source("payments").await?, handler).start()
    };
    let test = CrashTest::new(Database::new, serve).publish("payments", "250").queue("receipts");
    let has_receipt = async |_, queues: Queues| assert!(!queues.messages("receipts").is_empty());
    let failure = test.try_check(has_receipt).await.unwrap_err();
    assert_is_in_guide(&failure);
}

const OUTBOX: Outbox = Outbox::new("outbox");

async fn charge_and_store(database: Database, cents: i64, context: Context) -> anyhow::Result<()> {
    let key = INBOX.key(&context)?;
    let receipt = OUTBOX.row("receipts", context.carry("paid".into()))?;
    let charge = |sql: &Transaction<'_>| {
        if sql.execute(Inbox::SQLITE, [key])? == 1 {
            sql.execute("UPDATE account SET balance = balance - ?1", [cents])?;
            sql.execute(
                Outbox::SQLITE,
                (receipt.queue(), receipt.body(), receipt.id(), receipt.properties()),
            )?;
        }
        Ok(())
    };
    database.transaction(charge).await
}

#[tokio::test]
async fn with_an_outbox_each_payment_has_one_receipt() {
    let serve = async |broker: Broker, database| {
        QueueConsumer::new(broker.source("payments").await?, WithState::new(database, charge_and_store))
            .start()
    };
    let check = async |database: Database, _| {
        assert_eq!((database.balance(), database.select("SELECT count(*) FROM windlass_messages")), (750, 1));
    };
    CrashTest::new(Database::new, serve).publish("payments", "250").check(check).await;
}

/// Publishes the job for the next 03:00 UTC, unless another call has done so.
async fn plan_report(broker: &Broker) -> anyhow::Result<()> {
    const DAY: u64 = 24 * 3_600;
    let since_three = broker.clock().wall().duration_since(UNIX_EPOCH)?.as_secs() - 3 * 3_600;
    let (day, delay) = (since_three / DAY + 1, DAY - since_three % DAY);
    let once = Once::new(format!("report-{day}"), Duration::from_secs(2 * DAY));
    broker.publish_once("reports", day.to_string(), once.with_delay(Duration::from_secs(delay))).await?;
    Ok(())
}

#[tokio::test]
async fn three_replicas_plan_one_report_for_each_night() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let reports = memory.queue("reports");
    for _hour in 0..5 * 24 {
        for _replica in 0..3 {
            plan_report(&memory.broker()).await.unwrap();
        }
        clock.advance(Duration::from_secs(3_600)).await;
    }
    assert_eq!(reports.stats().ready, 5);
}
