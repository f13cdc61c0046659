//! The migration of a database that is busy, large, backed up and replicated.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use tokio_postgres::Client;
use windlass::ErrorKind;

use crate::migration::consume_as_released;
use crate::released::SCHEMA_3;
use crate::support::keyed_cases::Trial;
use crate::support::until;
use crate::{assert_fails, connect, connector, new_database, released, upgrade};

async fn create(name: &str, schema: &str) -> (String, Client) {
    let (_, url) = new_database(name).await;
    let client = connect(&url).await;
    client.batch_execute(schema).await.unwrap();
    client.batch_execute("INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq')").await.unwrap();
    (url, client)
}

#[tokio::test]
async fn a_migration_succeeds_while_the_transactions_of_handlers_always_overlap() {
    const ACK: &str = "DELETE FROM windlass.messages WHERE false; SELECT pg_sleep(0.4 + random() / 5)";
    for (name, schema) in [("busy_2", released::SCHEMA_2), ("busy_3", SCHEMA_3)] {
        let (url, _) = create(name, schema).await;
        let commits = Cell::new(0);
        let handle = async |_| {
            let client = connect(&url).await;
            loop {
                client.batch_execute(&format!("{ACK}; SELECT windlass.publish('orders', '')")).await.unwrap();
                commits.set(commits.get() + 1);
            }
        };
        let consume = async {
            let client = connect(&url).await;
            loop {
                if consume_as_released(&client, None).await.unwrap().is_none() {
                    client.batch_execute("SELECT pg_sleep(0.02)").await.unwrap();
                }
            }
        };
        let migrate = async {
            until("all handlers run", async || commits.get() > 16).await;
            upgrade(&url).await.unwrap()
        };
        tokio::select! {
            _ = join_all((0..16).map(handle)) => unreachable!(),
            () = consume => unreachable!(),
            migration = migrate => assert_eq!(migration.to, 6),
        }
    }
}

#[tokio::test]
async fn the_lock_wait_is_an_option() {
    let (url, client) = create("lock_wait", SCHEMA_3).await;
    client.batch_execute("BEGIN; SELECT windlass.publish('orders', '')").await.unwrap();
    assert_fails(connector(&url).migrate(Duration::from_millis(70)).await, ErrorKind::Refused, "70 ms");
    let slow = client.batch_execute("SELECT pg_sleep(2.5); COMMIT");
    let (migration, committed) = tokio::join!(connector(&url).migrate(Duration::from_secs(60)), slow);
    committed.unwrap();
    assert_eq!(migration.unwrap().unwrap().from, 3);
}

#[tokio::test]
async fn new_tables_take_over_the_read_grants_and_the_remaining_steps_are_named() {
    let (url, client) = create("backed_up", released::SCHEMA_2).await;
    let before = "GRANT SELECT ON ALL TABLES IN SCHEMA windlass TO backed_up;
        CREATE PUBLICATION replica FOR TABLE windlass.queues, windlass.messages";
    client.batch_execute(before).await.unwrap();
    assert_fails(windlass::open(&url).await, ErrorKind::Unsupported, "subscribers must be migrated first");
    let steps = upgrade(&url).await.unwrap().remaining_steps;
    let unreadable = "SELECT FROM pg_class WHERE relnamespace = 'windlass'::regnamespace AND relkind = 'r'
        AND NOT has_table_privilege('backed_up', oid, 'SELECT')";
    assert!(client.query(unreadable, &[]).await.unwrap().is_empty());
    client.batch_execute(steps[1].split('`').nth(1).unwrap()).await.unwrap();
    assert_eq!(upgrade(&url).await.unwrap().remaining_steps, [""; 0]);
}

#[tokio::test]
async fn a_large_table_gets_its_index_without_a_lock_while_a_source_stays_open() {
    let (url, client) = create("large_table", SCHEMA_3).await;
    let fill = "INSERT INTO windlass.messages (queue, body) SELECT 'orders.dlq', repeat('x', 1500)::bytea
        FROM generate_series(1, 6000)";
    client.batch_execute(fill).await.unwrap();
    let broker = windlass::open(&url).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.expect([]).await;
    client.batch_execute(windlass::postgres::SCHEMA).await.unwrap();
    assert_fails(broker.convert_queue("orders", Some(1)).await, ErrorKind::Unsupported, "windlass migrate");
    assert!(upgrade(&url).await.unwrap().has_changed);
    broker.convert_queue("orders", Some(1)).await.unwrap();
    trial.publish(&["a1", "a2"]).await;
    let stored = "SELECT FROM windlass.messages WHERE stored_at BETWEEN now() - interval '1 h' AND now()";
    assert_eq!(client.query(stored, &[]).await.unwrap().len(), 2);
    trial.drain(&["a1", "a2"]).await;
}
