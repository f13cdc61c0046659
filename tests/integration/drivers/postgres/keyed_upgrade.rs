//! Keyed queues on the schema of 0.1.4, and during the migration of version 4.

use std::cell::{Cell, RefCell};

use futures::future::join_all;
use tokio::sync::OnceCell;
use tokio_postgres::Client;
use windlass::{Broker, Message};

use crate::keyed::fill;
use crate::released::{SCHEMA_4, SCHEMA_5};
use crate::support::keyed_cases::keyed_tests;
use crate::support::{receive, until};
use crate::{connect, connector, new_database, upgrade};

const KEYS: usize = 20;
const BACKLOG: usize = 1_000;

keyed_tests!(without_a_migration());

async fn without_a_migration() -> Broker {
    static URL: OnceCell<String> = OnceCell::const_new();
    let create = async || {
        let (_, url) = new_database("unmigrated").await;
        connect(&url).await.batch_execute(SCHEMA_5).await.unwrap();
        url
    };
    connector(URL.get_or_init(create).await).auto_migrate(false).connect().await.unwrap()
}

/// Creates a keyed backlog on version 4, and gives the role `name` only the grants that 0.1.3 documents.
async fn create_backlog(name: &str, url: &str) -> Client {
    let setup = format!(
        "{SCHEMA_4};
        INSERT INTO windlass.queues (name, max_per_key) VALUES ('orders', 1), ('orders.dlq', NULL);
        REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass FROM PUBLIC;
        ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
        GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA windlass TO {name};
        GRANT USAGE ON SCHEMA windlass TO {name};
        GRANT SELECT ON windlass.queues TO {name};
        GRANT SELECT, INSERT, UPDATE, DELETE ON windlass.messages TO {name}"
    );
    let owner = connect(url).await;
    owner.batch_execute(&setup).await.unwrap();
    fill(&owner, "orders", BACKLOG, KEYS).await;
    owner
}

#[tokio::test]
async fn a_busy_keyed_queue_keeps_its_order_and_its_grants_throughout_a_migration() {
    let (user, url) = new_database("keyed_traffic").await;
    // These stand for running services of the last release, so they open before there is a schema to refuse.
    let services = join_all((0..4).map(async |_| windlass::open(&user).await.unwrap())).await;
    let owner = create_backlog("keyed_traffic", &url).await;
    let (published, is_over) = (Cell::new(BACKLOG), Cell::new(false));
    let handled = RefCell::new(Vec::new());
    let publish = async {
        while !is_over.get() {
            let id = published.replace(published.get() + 1);
            let message = Message::new("").with_id(id.to_string()).with_key(id % KEYS);
            services[3].publish("orders", message).await.unwrap();
        }
    };
    let consume = async |number: usize| {
        let source = services[number].source("orders").await.unwrap();
        let work = async |_| {
            loop {
                let delivery = receive(&source).await;
                handled.borrow_mut().push(delivery.message.id().parse::<usize>().unwrap());
                source.ack(delivery.receipt).await.unwrap();
            }
        };
        join_all((0..KEYS).map(work)).await;
    };
    let migrate = async {
        until("messages pass", async || handled.borrow().len() > 100).await;
        let migration = upgrade(&url).await.unwrap();
        assert_eq!((migration.from, migration.to), (4, 6));
        let before = handled.borrow().len();
        until("more messages pass", async || handled.borrow().len() > before + 100).await;
        is_over.set(true);
    };
    let finish = async {
        tokio::join!(publish, migrate);
        let is_empty =
            async || owner.query("SELECT FROM windlass.messages LIMIT 1", &[]).await.unwrap().is_empty();
        until("all messages are acked", is_empty).await;
    };
    tokio::select! {
        _ = join_all((0..3).map(consume)) => unreachable!(),
        () = finish => {}
    }
    let mut expected = Vec::from_iter(0..published.get());
    expected.sort_by_key(|id| id % KEYS);
    handled.borrow_mut().sort_by_key(|id| id % KEYS);
    assert_eq!(handled.take(), expected);
}

#[tokio::test]
async fn calls_that_wait_for_a_migration_leave_no_key_without_its_turn() {
    assert_waiting_calls_free_their_keys("keyed_waiting", "READ COMMITTED").await;
    assert_waiting_calls_free_their_keys("keyed_repeatable", "REPEATABLE READ").await;
}

/// The calls have begun with the code of version 4, and meet the notes of version 5.
async fn assert_waiting_calls_free_their_keys(database: &str, isolation_of_ack: &str) {
    const PROMOTE: &str = "SELECT windlass.promote('orders', false)";
    const WAITING: &str =
        "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    let (_, url) = new_database(database).await;
    let owner = create_backlog(database, &url).await;
    owner.batch_execute(PROMOTE).await.unwrap();
    let migrator = connect(&url).await;
    migrator.batch_execute(&format!("BEGIN; {}", windlass::postgres::SCHEMA)).await.unwrap();

    let ack = format!(
        "BEGIN ISOLATION LEVEL {isolation_of_ack}; SELECT 1; DELETE FROM windlass.messages WHERE turn = 0; COMMIT"
    );
    let statements = [ack.as_str()].into_iter().chain([PROMOTE; 5]);
    let calls = join_all(
        statements.map(async |statement| connect(&url).await.batch_execute(statement).await.unwrap()),
    );
    let commit = async {
        until("all calls wait", async || owner.query(WAITING, &[]).await.unwrap().len() == 6).await;
        migrator.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(calls, commit);
    owner.batch_execute(PROMOTE).await.unwrap();
    assert_eq!(owner.query("SELECT FROM windlass.messages WHERE turn = 0", &[]).await.unwrap().len(), KEYS);
}
