//! The transactions on SQLite, with one connection, a write-ahead log and prepared statements.

use rusqlite::Connection;
use windlass::inbox::Inbox;

use super::{ACCOUNTS, Shop, account, new_key};
use crate::meter::{Measurement, Meter};
use crate::stage::Stage;

const INSERT: &str = "INSERT INTO orders (account, item, cents) VALUES (?1, 'lamp', 250)";
const UPDATE: &str = "UPDATE accounts SET balance = balance - 250 WHERE id = ?1";

pub(super) struct Database(Connection);

impl Database {
    pub(super) fn create(stage: &Stage<'_>) -> Self {
        let url = stage.host.expect("SQLite has a folder").server.url(0, "shop");
        let connection = Connection::open(url.trim_start_matches("sqlite://")).unwrap();
        let tables = format!(
            "PRAGMA journal_mode = WAL;
            CREATE TABLE orders (id INTEGER PRIMARY KEY, account INTEGER, item TEXT, cents INTEGER);
            CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER);
            INSERT INTO accounts {} SELECT n, 0 FROM numbers",
            numbers(ACCOUNTS as usize)
        );
        connection.execute_batch(&tables).unwrap();
        connection.execute_batch(Inbox::SQLITE_SCHEMA).unwrap();
        Self(connection)
    }

    /// Inserts ids without the trigger that deletes expired ones. `columns` can use the number `n` of the row.
    fn insert(&self, count: usize, columns: &str) {
        let script = format!(
            "DROP TRIGGER windlass_inbox_remove_expired;
            INSERT INTO windlass_inbox {} SELECT {columns} FROM numbers;
            {}
            PRAGMA wal_checkpoint(TRUNCATE)",
            numbers(count),
            Inbox::SQLITE_SCHEMA
        );
        self.0.execute_batch(&script).unwrap();
    }
}

/// Returns the clause for a table `numbers` with this many rows.
fn numbers(count: usize) -> String {
    format!("WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers LIMIT {count})")
}

impl Shop for Database {
    async fn add_ids(&self, count: usize) {
        // The keys are spread over their whole range, but ascend, because random inserts would take minutes.
        let key = format!("printf('%08x', n * 4294967296 / {count}) || lower(hex(randomblob(12)))");
        self.insert(count, &format!("{key}, (unixepoch() + 86400) * 1000 + n * 250"));
    }

    async fn add_expired_ids(&self, count: usize) {
        self.insert(count, "lower(hex(randomblob(16))), n");
    }

    async fn order(&self, count: usize, has_inbox: bool) -> Measurement {
        let [mut begin, mut insert, mut update, mut commit] =
            ["BEGIN IMMEDIATE", INSERT, UPDATE, "COMMIT"].map(|sql| self.0.prepare(sql).unwrap());
        let meter = Meter::start();
        for account in (0..count).map(account) {
            begin.execute([]).unwrap();
            if has_inbox {
                // As in the manual.
                assert_eq!(self.0.prepare_cached(Inbox::SQLITE).unwrap().execute([new_key()]).unwrap(), 1);
            }
            insert.execute([account]).unwrap();
            assert_eq!(update.execute([account]).unwrap(), 1);
            commit.execute([]).unwrap();
        }
        meter.read(count)
    }
}
