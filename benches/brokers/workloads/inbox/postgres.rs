//! The transactions on PostgreSQL, with 16 connections and prepared statements.

use std::cell::RefCell;

use futures::future::join_all;
use tokio_postgres::Client;
use windlass::inbox::Inbox;

use super::{ACCOUNTS, Shop, account, new_key};
use crate::drivers::postgres::connect;
use crate::meter::{Measurement, Meter};
use crate::stage::Stage;

const CONNECTIONS: usize = 16;

const INSERT: &str = "INSERT INTO orders (account, item, cents) VALUES ($1, 'lamp', 250)";
const UPDATE: &str = "UPDATE accounts SET balance = balance - 250 WHERE id = $1";

pub(super) struct Database {
    /// Has no delay line, and fires no triggers.
    admin: Client,
    port: u16,
}

impl Database {
    pub(super) async fn create(stage: &Stage<'_>) -> Self {
        let host = stage.host.expect("PostgreSQL has a server");
        let (admin, _) = connect(host.server.port()).await;
        let tables = format!(
            "DROP TABLE IF EXISTS orders, accounts, windlass_inbox;
            CREATE TABLE orders (id bigserial PRIMARY KEY, account int8, item text, cents int8);
            CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8);
            INSERT INTO accounts SELECT generate_series(0, {ACCOUNTS}), 0;
            SET session_replication_role = replica"
        );
        admin.batch_execute(&tables).await.unwrap();
        admin.batch_execute(Inbox::POSTGRES_SCHEMA).await.unwrap();
        let port = if stage.round_trip.is_zero() { host.server.port() } else { host.line.port() };
        Self { admin, port }
    }
}

impl Shop for Database {
    async fn add_ids(&self, count: usize) {
        // It is much faster to build the index afterwards. Random inserts would leave its pages 70 % full.
        let load = format!(
            "ALTER TABLE windlass_inbox DROP CONSTRAINT windlass_inbox_pkey;
            INSERT INTO windlass_inbox
            SELECT md5(n::text)::uuid, now() + interval '1 day' + n * interval '0.25 s' FROM generate_series(1, {count}) n;
            ALTER TABLE windlass_inbox ADD PRIMARY KEY (key) WITH (fillfactor = 70)"
        );
        for statement in [&load, "VACUUM ANALYZE", "CHECKPOINT"] {
            self.admin.batch_execute(statement).await.unwrap();
        }
    }

    async fn add_expired_ids(&self, count: usize) {
        let insert = format!(
            "INSERT INTO windlass_inbox SELECT gen_random_uuid(), clock_timestamp() FROM generate_series(1, {count})"
        );
        self.admin.batch_execute(&insert).await.unwrap();
    }

    async fn order(&self, count: usize, has_inbox: bool) -> Measurement {
        let connections = join_all((0..CONNECTIONS).map(async |_| {
            let (client, _) = connect(self.port).await;
            let statements = [Inbox::POSTGRES, INSERT, UPDATE].map(|sql| client.prepare(sql));
            let statements = futures::future::try_join_all(statements).await.unwrap();
            (client, statements)
        }));
        let (connections, orders, meter) = (connections.await, RefCell::new(0..count), Meter::start());
        let next = || orders.borrow_mut().next().map(account);
        join_all(connections.into_iter().map(async |(mut client, statements)| {
            let [inbox, insert, update] = &statements[..] else { unreachable!() };
            while let Some(account) = next() {
                let transaction = client.transaction().await.unwrap();
                if has_inbox {
                    assert_eq!(transaction.execute(inbox, &[&new_key()]).await.unwrap(), 1);
                }
                transaction.execute(insert, &[&account]).await.unwrap();
                assert_eq!(transaction.execute(update, &[&account]).await.unwrap(), 1);
                transaction.commit().await.unwrap();
            }
        }))
        .await;
        meter.read(count)
    }
}
