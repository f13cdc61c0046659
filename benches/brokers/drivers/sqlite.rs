//! SQLite, and rusqlite on the tables of windlass. Each turn has a new file.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use futures::future::LocalBoxFuture;
use rusqlite::{Connection, Transaction, TransactionBehavior};
use tokio::sync::Notify;
use uuid::Uuid;
use windlass::clock::{Clock, SystemClock, within};

use super::{Address, Driver, Plain, Server};
use crate::tally::Tally;
use crate::traffic::{Traffic, body};

pub(super) const DRIVER: Driver = Driver {
    name: "sqlite",
    start: Some(|_| Box::pin(Folder::create())),
    connect: Some(|address, queue| Box::pin(Tables::connect(address, queue))),
    peers: &["apalis-sqlite"],
    max_rate: 300_000,
};

/// Writes the same columns as windlass.
const INSERT: &str = "INSERT INTO windlass_messages (queue, due_at, id, body) VALUES (?1, ?2, ?3, ?4)";

const READY: &str = "
SELECT number, body FROM windlass_messages LEFT JOIN windlass_leases USING (number)
WHERE queue = ?1 AND due_at <= ?2 AND coalesce(ends_at, 0) <= ?2 ORDER BY due_at, number LIMIT 100";

const LEASE: &str = "INSERT OR REPLACE INTO windlass_leases VALUES (?1, 1, ?2 + 30000, 1)";

/// A trigger deletes the lease.
const DELETE: &str = "DELETE FROM windlass_messages WHERE number = ?1";

/// The interval at which windlass looks for the commits of other connections.
const POLL_INTERVAL: Duration = Duration::from_millis(15);

/// Wakes a client that listens in the process of the publisher.
static PUBLISHED: Notify = Notify::const_new();

/// Holds the files. It is in the target folder, because `/tmp` may be in memory.
struct Folder(PathBuf);

impl Folder {
    async fn create() -> Box<dyn Server> {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("brokers-{}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        Box::new(Self(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

impl Server for Folder {
    fn port(&self) -> u16 {
        0
    }

    fn url(&self, _: u16, queue: &str) -> String {
        format!("sqlite://{}/{queue}.db", self.0.display())
    }

    fn clean_up(&self) {
        for file in fs::read_dir(&self.0).unwrap() {
            fs::remove_file(file.unwrap().path()).unwrap();
        }
    }
}

/// A connection whose calls block the caller, so it pays for no other thread.
struct Tables {
    connection: Connection,
    queue: String,
}

impl Tables {
    async fn connect(address: Address, queue: String) -> Box<dyn Plain> {
        let connection = Connection::open(address.file().unwrap()).unwrap();
        // As in windlass, a checkpoint follows 8 MiB of the log. The default is half of that.
        connection.execute_batch("PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 2048").unwrap();
        Box::new(Self { connection, queue })
    }

    /// As in windlass, only a publish waits for the disk.
    fn become_consumer(&self) {
        self.connection.execute_batch("PRAGMA synchronous = NORMAL").unwrap();
    }

    fn write<T>(&self, work: impl FnOnce(i64) -> rusqlite::Result<T>) -> T {
        let transaction =
            Transaction::new_unchecked(&self.connection, TransactionBehavior::Immediate).unwrap();
        let now = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
        let output = work(now).unwrap();
        transaction.commit().unwrap();
        output
    }

    fn insert(&self, mut numbers: Range<usize>) {
        self.write(|now| {
            let mut insert = self.connection.prepare_cached(INSERT)?;
            numbers.try_for_each(|number| {
                insert.execute((&self.queue, now, Uuid::new_v4().to_string(), body(number))).map(drop)
            })
        });
    }

    /// Leases up to 100 messages in one transaction, and deletes them in another. Returns their number.
    fn take_batch(&self, tally: &Tally) -> usize {
        let rows: Vec<(i64, Vec<u8>)> = self.write(|now| {
            let mut ready = self.connection.prepare_cached(READY)?;
            let rows = ready.query_map((&self.queue, now), |row| row.try_into())?;
            let (rows, mut lease) =
                (rows.collect::<Result<Vec<_>, _>>()?, self.connection.prepare_cached(LEASE)?);
            rows.iter().try_for_each(|(number, _)| lease.execute((number, now)).map(drop))?;
            Ok(rows)
        });
        rows.iter().for_each(|(_, body)| tally.add(body));
        if !rows.is_empty() {
            self.write(|_| {
                let mut delete = self.connection.prepare_cached(DELETE)?;
                rows.iter().try_for_each(|(number, _)| delete.execute([number]).map(drop))
            });
        }
        rows.len()
    }

    /// Returns a number that changes with each commit of another connection.
    fn version(&self) -> i64 {
        let mut select = self.connection.prepare_cached("PRAGMA data_version").unwrap();
        select.query_row([], |row| row.get(0)).unwrap()
    }
}

impl Plain for Tables {
    fn max_batch(&self) -> usize {
        usize::MAX
    }

    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async { self.insert(numbers) })
    }

    fn publish_and_wake(&self, number: usize) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            self.insert(number..number + 1);
            PUBLISHED.notify_one();
        })
    }

    fn drain(&self, _: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            self.become_consumer();
            while tally.missing() > 0 {
                assert_ne!(self.take_batch(tally), 0, "messages are missing");
            }
        })
    }

    fn listen(&self, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            self.become_consumer();
            loop {
                let version = self.version();
                self.take_batch(tally);
                while self.version() == version {
                    within(&SystemClock, POLL_INTERVAL, PUBLISHED.notified()).await;
                }
            }
        })
    }
}
