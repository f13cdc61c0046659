//! Tests of the crash test. `WINDLASS_CRASH_SEEDS` sets the number of seeds for the services that must pass.

mod catalog;
mod deployments;
mod faults;
mod handlers;
mod results;
mod schedules;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};
use windlass::crash_test::{CrashTest, FailedRun, Report, point};
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Message, QueueConsumer, Result};

use crate::support::sized;

type Handled<T = ()> = Result<T, HandlerError>;

#[derive(Debug, Clone, Default)]
struct Tables {
    inbox: BTreeSet<String>,
    outbox: BTreeSet<String>,
    numbers: BTreeMap<&'static str, i64>,
    log: Vec<i64>,
}

impl Tables {
    fn add(&mut self, name: &'static str, amount: i64) {
        *self.numbers.entry(name).or_default() += amount;
    }

    fn get(&self, name: &str) -> i64 {
        self.numbers.get(name).copied().unwrap_or(0)
    }

    /// Returns true if the message is new.
    fn admit(&mut self, context: &Context) -> bool {
        self.inbox.insert(context.message().id().to_owned())
    }
}

/// A fake database, with one writer at a time.
#[derive(Clone, Default)]
struct Database(Arc<Mutex<Tables>>);

/// Rolls back if it is dropped.
struct Transaction {
    committed: OwnedMutexGuard<Tables>,
    tables: Tables,
}

impl Database {
    async fn begin(&self) -> Transaction {
        let committed = Arc::clone(&self.0).lock_owned().await;
        Transaction { tables: committed.clone(), committed }
    }

    /// Runs one atomic statement.
    async fn execute<R>(&self, statement: impl FnOnce(&mut Tables) -> R) -> R {
        let mut transaction = self.begin().await;
        let result = statement(&mut transaction.tables);
        transaction.commit().await;
        result
    }

    async fn read(&self) -> Tables {
        self.0.lock().await.clone()
    }

    /// Adds to the total once for each id.
    async fn add_once(&self, amount: i64, id: &str) {
        self.execute(|tables| tables.inbox.insert(id.to_owned()).then(|| tables.add("total", amount))).await;
    }
}

impl Transaction {
    async fn commit(mut self) {
        point("before the commit").await;
        *self.committed = self.tables;
        drop(self.committed);
        point("after the commit").await;
    }
}

/// Returns a test with the amounts 1 and 2 in the queue `orders`.
fn orders<H: 'static>(
    start: impl AsyncFn(Broker, Database) -> Result<H> + Send + Sync + 'static,
) -> CrashTest<Database> {
    let order = |amount: &'static str| Message::new(amount).with_id(format!("order-{amount}"));
    CrashTest::new(async || Database::default(), start)
        .publish("orders", order("1"))
        .publish("orders", order("2"))
        .seeds(sized(5, 30))
}

/// Like `orders`, for a consumer with the default settings.
fn handled_by<F: Future<Output = Handled> + Send + 'static>(
    handler: impl Fn(Database, i64, Context) -> F + Copy + Send + Sync + 'static,
) -> CrashTest<Database> {
    orders(async move |broker: Broker, database: Database| -> Result<ConsumerHandle> {
        let handler = move |amount, context| handler(database.clone(), amount, context);
        QueueConsumer::new(broker.source("orders").await?, handler).start()
    })
}

async fn add_once(database: Database, amount: i64, context: Context) -> Handled {
    database.add_once(amount, context.message().id()).await;
    Ok(())
}

async fn add_blindly(database: Database, amount: i64, _: Context) -> Handled {
    database.execute(|tables| tables.add("total", amount)).await;
    Ok(())
}

async fn check_total(test: CrashTest<Database>) -> Result<Report, FailedRun> {
    test.try_check(async |database, _| assert_eq!(database.read().await.get("total"), 3, "the total")).await
}

#[track_caller]
fn assert_faults(result: Result<Report, FailedRun>, faults: &[&str]) -> FailedRun {
    let failure = result.unwrap_err();
    assert_eq!(failure.faults(), faults, "{failure}");
    failure
}

#[track_caller]
fn assert_cause(result: Result<Report, FailedRun>, text: &str) -> FailedRun {
    let failure = result.unwrap_err();
    assert!(failure.cause().contains(text), "expected `{text}`: {failure}");
    failure
}

const DUPLICATE: &str = r#"A duplicate of message 1 of "orders" arrives after its ack."#;
const CONCURRENT: &str = r#"Two instances of the service handle message 1 of "orders" at the same time."#;
const LATE: &str = r#"The broker delivers message 1 of "orders" after the others."#;
const CRASH_AFTER_COMMIT: &str = r#"The service crashes at the point "after the commit" in the call for message 1 of "orders", and starts again."#;
