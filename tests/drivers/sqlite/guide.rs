//! Runs the fixed handlers of `docs/idempotency.md` in crash tests. Its doctests run only the first, faulty one.

use std::sync::{Arc, Mutex};

use rusqlite::{Connection, Transaction};
use windlass::crash_test::{CrashTest, Queues, point};
use windlass::handler::WithState;
use windlass::inbox::Inbox;
use windlass::{Broker, Context, QueueConsumer};

use crate::support::sized;

const GUIDE: &str = include_str!("../../../docs/idempotency.md");

type Charge = fn(&Transaction<'_>, i64, &Context) -> anyhow::Result<()>;

#[derive(Clone)]
struct Database {
    connection: Arc<Mutex<Connection>>,
    charge: Charge,
}

impl Database {
    fn new(charge: Charge) -> Self {
        let connection = Connection::open_in_memory().unwrap();
        let own = "CREATE TABLE account AS SELECT 1000 AS balance; INSERT INTO windlass_queues (name) VALUES ('outbox')";
        for script in [windlass::sqlite::SCHEMA, Inbox::SQLITE_SCHEMA, own] {
            connection.execute_batch(script).unwrap();
        }
        Self { connection: Arc::new(Mutex::new(connection)), charge }
    }

    /// Returns true if the balance has changed.
    fn commit(&self, cents: i64, context: &Context) -> anyhow::Result<bool> {
        let before = self.balance();
        {
            let mut connection = self.connection.lock().unwrap();
            let transaction = connection.transaction()?;
            (self.charge)(&transaction, cents, context)?;
            transaction.commit()?;
        }
        Ok(self.balance() != before)
    }

    fn select(&self, statement: &str) -> i64 {
        self.connection.lock().unwrap().query_row(statement, [], |row| row.get(0)).unwrap()
    }

    fn balance(&self) -> i64 {
        self.select("SELECT balance FROM account")
    }
}

async fn handle(database: Database, cents: i64, context: Context) -> anyhow::Result<bool> {
    point("before the commit").await;
    let result = database.commit(cents, &context);
    point("after the commit").await;
    result
}

fn one_payment(charge: Charge) -> CrashTest<Database> {
    let serve = async |broker: Broker, database| {
        let handler = async |database, cents, context| handle(database, cents, context).await.map(drop);
        QueueConsumer::new(broker.source("payments").await?, WithState::new(database, handler)).start()
    };
    CrashTest::new(async move || Database::new(charge), serve)
        .seeds(sized(10, 100))
        .publish("payments", "250")
}

fn one_payment_with_a_late_receipt(charge: Charge) -> CrashTest<Database> {
    let handler = async |(database, broker): (Database, Broker), cents, context| {
        if handle(database, cents, context).await? {
            broker.publish("receipts", "paid").await?;
        }
        anyhow::Ok(())
    };
    let serve = async move |broker: Broker, database| {
        QueueConsumer::new(broker.source("payments").await?, WithState::new((database, broker), handler))
            .start()
    };
    CrashTest::new(async move || Database::new(charge), serve)
        .seeds(sized(10, 100))
        .publish("payments", "250")
        .queue("receipts")
}

/// Removes the imports, and all that depends on the width of the lines.
fn compact(code: &str) -> String {
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("use "));
    String::from_iter(lines.flat_map(str::split_whitespace)).replace(",)", ")")
}

#[test]
fn the_code_of_the_guide_is_in_this_file() {
    let blocks = Vec::from_iter(GUIDE.split("```rust\n").skip(1));
    assert_eq!(blocks.len(), 2);
    for block in blocks {
        let block = block.split("```").next().unwrap();
        assert!(compact(include_str!("guide.rs")).contains(&compact(block)), "{block}");
    }
}

mod with_inbox {
    use windlass::inbox::Inbox;

    const INBOX: Inbox = Inbox::new("billing");

    fn charge(
        sql: &rusqlite::Transaction<'_>,
        cents: i64,
        context: &windlass::Context,
    ) -> anyhow::Result<()> {
        if sql.prepare_cached(Inbox::SQLITE)?.execute([INBOX.key(context)?])? == 0 {
            return Ok(()); // a duplicate
        }
        sql.execute("UPDATE account SET balance = balance - ?1", [cents])?;
        Ok(())
    }

    #[tokio::test]
    async fn each_payment_is_charged_once() {
        let test = super::one_payment(charge).publish("payments", "250");
        test.check(async |database, _| assert_eq!(database.balance(), 500)).await;
    }

    #[tokio::test]
    async fn a_crash_loses_a_receipt_that_is_published_after_the_commit() {
        let has_receipt = async |_, queues: super::Queues| assert!(!queues.messages("receipts").is_empty());
        let failure =
            super::one_payment_with_a_late_receipt(charge).try_check(has_receipt).await.unwrap_err();
        assert_eq!(failure.faults().len(), 1, "{failure}");
        assert!(super::GUIDE.contains(&failure.faults()[0]), "{failure}");
    }
}

mod with_outbox {
    use windlass::inbox::Inbox;
    use windlass::outbox::Outbox;
    use windlass::transaction::PublishExt;

    const INBOX: Inbox = Inbox::new("billing");
    const OUTBOX: Outbox = Outbox::new("outbox");

    fn charge(
        sql: &rusqlite::Transaction<'_>,
        cents: i64,
        context: &windlass::Context,
    ) -> anyhow::Result<()> {
        if sql.prepare_cached(Inbox::SQLITE)?.execute([INBOX.key(context)?])? == 0 {
            return Ok(()); // a duplicate
        }
        sql.execute("UPDATE account SET balance = balance - ?1", [cents])?;

        let message = context.carry(windlass::Message::json("paid")?).with_key("account-7");
        sql.publish(OUTBOX.row("receipts", message)?)?;
        Ok(())
    }

    #[tokio::test]
    async fn each_payment_has_one_receipt() {
        super::one_payment(charge)
            .check(async |database, _| {
                assert_eq!(database.balance(), 750);
                assert_eq!(database.select("SELECT count(*) FROM windlass_messages"), 1);
            })
            .await;
    }
}
