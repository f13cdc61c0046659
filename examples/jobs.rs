//! A job service on SQLite: jobs that commit with your data, priorities, a schedule, and a policy for each kind of job.
//!
//! ```sh
//! cargo run --example jobs --features schedule,sqlite
//! ```
//!
//! Start it in several terminals: each job and each tick still runs once. `tests/repository/examples/jobs.rs` tests it.

#![allow(clippy::print_stdout)]

use std::time::Duration;

use rusqlite::Connection;
use windlass::consumer::RetryPolicy;
use windlass::router::Route;
use windlass::transaction::PublishExt;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Queue, QueueConsumer, Router, Schedule};

pub(crate) const JOBS: &str = "jobs";
const IMPORT: Queue<String> = Queue::new(JOBS).with_kind("import");
const CONFIRM: Queue<String> = Queue::new(JOBS).with_kind("confirm");
const REMIND: Queue<String> = Queue::new(JOBS).with_kind("remind");
const REPORT: Queue<()> = Queue::new(JOBS).with_kind("report");

pub(crate) const TABLE: &str = "CREATE TABLE IF NOT EXISTS users (mail TEXT NOT NULL)";

/// Stores a user with their jobs. If the process dies before the commit, there is neither.
pub(crate) fn sign_up(database: &mut Connection, mail: String) -> anyhow::Result<()> {
    let transaction = database.transaction()?;
    transaction.execute("INSERT INTO users VALUES (?1)", [&mail])?;
    transaction.publish(IMPORT.row(&mail)?)?;
    // The user waits for this one, so it overtakes all imports.
    transaction.publish(CONFIRM.row(&mail)?.with_priority(9))?;
    transaction.publish_after(REMIND.row(&mail)?, Duration::from_secs(15))?;
    Ok(transaction.commit()?)
}

async fn import(mail: String, _: Context) -> Result<(), HandlerError> {
    println!("imported the contacts of {mail}");
    Ok(())
}

async fn confirm(mail: String, _: Context) -> Result<(), HandlerError> {
    println!("sent a code to {mail}");
    Ok(())
}

async fn remind(mail: String, _: Context) -> Result<(), HandlerError> {
    println!("reminded {mail}");
    Ok(())
}

async fn report((): (), context: Context) -> Result<(), HandlerError> {
    let tick = context.message().tick().ok_or_else(|| HandlerError::terminal("a report needs a tick"))?;
    println!("wrote the report for {}", humantime::format_rfc3339(tick));
    Ok(())
}

pub(crate) async fn serve(broker: &Broker) -> windlass::Result<ConsumerHandle> {
    // A code that comes late is useless, whereas an import may take its time.
    let quickly = RetryPolicy::delays([1, 5].map(Duration::from_secs));
    let router = Router::new()
        .route_for(&CONFIRM, Route::new(confirm).retry_policy(quickly))
        .route_for(&IMPORT, Route::new(import).timeout(Duration::from_hours(1)))
        .route_for(&REMIND, remind)
        .route_for(&REPORT, report);

    // Every ten seconds. `0 3 * * *` would be each night at three.
    let reports = Schedule::cron("report", "*/10 * * * * *").time_zone("Europe/Berlin");
    let reports = reports.start(broker, JOBS, REPORT.message(&())?).await?;

    let consumer = QueueConsumer::new(broker.source(JOBS).await?, router);
    consumer.timeout(Duration::from_secs(30)).schedule(reports).start()
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = windlass::open("sqlite://jobs.db").await?;
    broker.create_queue(JOBS).await?;

    let mut database = Connection::open("jobs.db")?;
    database.execute_batch(TABLE)?;
    for mail in ["ada@example.com", "grace@example.com"] {
        sign_up(&mut database, mail.into())?;
    }

    println!("Press Ctrl-C to stop.");
    windlass::run([serve(&broker).await?]).await?;
    Ok(broker.close().await?)
}
