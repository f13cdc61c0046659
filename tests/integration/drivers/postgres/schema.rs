//! The schema, and the roles that use it.

use std::time::Duration;

use futures::future::join_all;
use windlass::clock::{SystemClock, within};
use windlass::postgres::SCHEMA;
use windlass::{Broker, ErrorKind};

use crate::support::{bounded, receive, until};
use crate::{connect, end_sessions, migrate, new_database, released};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_services_can_create_the_schema_at_once() {
    let (_, url) = new_database("concurrent").await;
    let mut brokers = Vec::new();
    for _ in 0..10 {
        brokers.push(windlass::open(&url).await.unwrap());
    }
    let create = async |(number, broker): (usize, &Broker)| {
        broker.create_queue("orders").await?;
        broker.create_queue(&format!("orders-{number}")).await?;
        broker.publish("orders", "a").await
    };
    for created in join_all(brokers.iter().enumerate().map(create)).await {
        created.unwrap();
    }
    let client = connect(&url).await;
    client.batch_execute(SCHEMA).await.unwrap();
    assert_eq!(client.query("SELECT FROM windlass.messages", &[]).await.unwrap().len(), 10);
}

#[tokio::test]
async fn a_service_needs_no_permission_to_create_tables() {
    let (service, owner) = new_database("service").await;
    let broker = windlass::open(&service).await.unwrap();
    let error = broker.create_queue("orders").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && error.to_string().contains("postgres::SCHEMA"), "{error}");

    let owner = connect(&owner).await;
    owner.batch_execute(SCHEMA).await.unwrap();
    let grants = "GRANT USAGE ON SCHEMA windlass TO service;
        GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA windlass TO service";
    owner.batch_execute(grants).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    broker.delete_queue("orders").await.unwrap();
}

#[tokio::test]
async fn the_owner_of_an_empty_schema_needs_no_permission_to_create_schemas() {
    let (service, owner) = new_database("tenant").await;
    connect(&owner).await.batch_execute("CREATE SCHEMA windlass AUTHORIZATION tenant").await.unwrap();
    let broker = windlass::open(&service).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    connect(&service).await.batch_execute(SCHEMA).await.unwrap();
}

#[tokio::test]
async fn creating_a_queue_does_not_migrate_what_a_released_process_has_just_created() {
    let (_, url) = new_database("raced").await;
    let (first, watching) = (connect(&url).await, connect(&url).await);
    let broker = windlass::open(&url).await.unwrap();
    first.batch_execute(&format!("BEGIN; {}", released::SCHEMA)).await.unwrap();
    let commit = async {
        let waits = "SELECT FROM pg_stat_activity WHERE datname = 'raced' AND wait_event = 'advisory'";
        until("the script waits", async || !watching.query(waits, &[]).await.unwrap().is_empty()).await;
        first.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(broker.create_queue("orders"), commit).0.unwrap();
    assert_eq!(broker.migrate().await.unwrap().unwrap().from, 1);
}

#[tokio::test]
async fn running_the_schema_again_blocks_nobody() {
    let (_, url) = new_database("again").await;
    let (publishing, migrating) = (migrate(&url).await, connect(&url).await);
    publishing.batch_execute("BEGIN; SELECT windlass.publish('orders', 'a')").await.unwrap();
    // Both transactions stay open.
    migrating.batch_execute(&format!("BEGIN; SET LOCAL lock_timeout = '2 s'; {SCHEMA}")).await.unwrap();
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("other").await.unwrap();
    broker.publish("orders", "b").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    publishing.batch_execute("SELECT 'windlass.messages_due'::regclass").await.unwrap();
}

/// The sessions of a pooler are old, and remember that the schema was missing.
#[tokio::test]
async fn an_old_session_sees_the_schema_that_another_one_has_just_created() {
    let (_, url) = new_database("cached").await;
    let (first, old, watching) = (connect(&url).await, connect(&url).await, connect(&url).await);
    old.batch_execute("CREATE SCHEMA other; SELECT to_regnamespace('windlass')").await.unwrap();
    first.batch_execute(&format!("BEGIN; {SCHEMA}")).await.unwrap();
    let commit = async {
        let waits = "SELECT FROM pg_stat_activity WHERE datname = 'cached' AND wait_event = 'advisory'";
        until("the script waits", async || !watching.query(waits, &[]).await.unwrap().is_empty()).await;
        first.batch_execute("COMMIT").await
    };
    tokio::try_join!(old.batch_execute(SCHEMA), commit).unwrap();
}

#[tokio::test]
async fn an_ack_waits_until_the_server_has_a_free_connection() {
    let (service, owner) = new_database("crowded").await;
    let owner = connect(&owner).await;
    owner.batch_execute("ALTER DATABASE crowded OWNER TO crowded").await.unwrap();
    let broker = windlass::open(&service).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    owner.batch_execute("ALTER ROLE crowded CONNECTION LIMIT 0").await.unwrap();
    assert!(end_sessions(&owner, "usename", "crowded").await);
    let mut acked = std::pin::pin!(source.ack(delivery.receipt));
    assert!(within(&SystemClock, Duration::from_millis(500), &mut acked).await.is_none());
    owner.batch_execute("ALTER ROLE crowded CONNECTION LIMIT -1").await.unwrap();
    bounded("the ack", acked).await.unwrap();
}
