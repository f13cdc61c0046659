//! What `open` does with the schema of each earlier release.

use futures::future::join_all;
use tokio_postgres::Client;
use windlass::ErrorKind;
use windlass::postgres::SCHEMA;

use crate::released::{self, SCHEMA_2, SCHEMA_3, SCHEMA_4, SCHEMA_5, SCHEMA_6};
use crate::support::{Logs, log_to, receive, until};
use crate::{assert_fails, connect, connector, end_sessions, new_database, upgrade};

const COMMAND: &str = "run `windlass migrate --url <URL>`";

const CATALOG: &str = "
SELECT concat_ws(' ', table_name, ordinal_position, column_name, data_type, collation_name, is_nullable, column_default)
FROM information_schema.columns WHERE table_schema = 'windlass'
UNION SELECT concat_ws(' ', relname, relkind, relpersistence, reloptions, relacl) FROM pg_class
WHERE relnamespace = 'windlass'::regnamespace
UNION SELECT conname || pg_get_constraintdef(oid) FROM pg_constraint WHERE connamespace = 'windlass'::regnamespace
UNION SELECT concat(pg_get_functiondef(oid), proacl) FROM pg_proc WHERE pronamespace = 'windlass'::regnamespace
UNION SELECT indexdef FROM pg_indexes WHERE schemaname = 'windlass'
UNION SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE tgrelid::regclass::text LIKE 'windlass.%' ORDER BY 1";

/// A message in each state. `stored.rs` has those of keyed queues.
const FILL: &str = r#"
INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq');
INSERT INTO windlass.messages (queue, id, body, properties, due_at, attempt, leased_until, delivery, unsettled) VALUES
    ('orders', 'leased', 'a', NULL, '2023-11-14Z', 1, '2100-01-01Z', 41, 1),
    ('orders', 'ready', '\x00ff', '{"headers":{"a":"b"}}', '2023-11-15Z', 1, '-infinity', 0, 0),
    ('orders', 'delayed', 'c', NULL, '2100-01-01Z', 3, '-infinity', 7, 0),
    ('orders.dlq', 'dead', 'd', NULL, '2023-11-16Z', 1, '-infinity', 9, 0)"#;

const ROWS: &str = "
SELECT (number, queue, id, body, properties, due_at, attempt, leased_until, delivery, unsettled)::text
FROM windlass.messages ORDER BY number";

async fn texts(client: &Client, select: &str) -> Vec<String> {
    client.query(select, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

async fn version(client: &Client) -> i32 {
    client.query_one("SELECT windlass.schema_version()", &[]).await.unwrap().get(0)
}

/// Returns the URLs of a service that may only publish and consume, and of the owner.
async fn create(name: &str, script: &str) -> (String, String, Client) {
    let (service, owner) = new_database(name).await;
    let client = connect(&owner).await;
    client.batch_execute(&format!("{script}; {FILL}")).await.unwrap();
    (service, owner, client)
}

async fn grant(client: &Client, role: &str) {
    let grants = format!(
        "GRANT USAGE ON SCHEMA windlass TO {role}; GRANT SELECT ON windlass.queues TO {role};
        GRANT SELECT, INSERT, UPDATE, DELETE ON windlass.messages TO {role}"
    );
    client.batch_execute(&grants).await.unwrap();
}

async fn assert_each_state_continues(url: &str, client: &Client) {
    let broker = windlass::open(url).await.unwrap();
    let stats = broker.stats("orders").await.unwrap();
    assert_eq!((stats.ready, stats.delayed, stats.in_flight), (1, Some(1), Some(1)));
    assert_eq!(broker.browse("orders.dlq", 5).await.unwrap()[0].id(), "dead");
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!((delivery.message.id(), &**delivery.message.body()), ("ready", &b"\x00\xff"[..]));
    source.ack(delivery.receipt).await.unwrap();
    client.batch_execute("SELECT windlass.ack('1.41')").await.unwrap();
    assert_eq!(texts(client, "SELECT id FROM windlass.messages ORDER BY number").await, ["delayed", "dead"]);
}

#[tokio::test]
async fn three_replicas_bring_each_version_to_the_schema_of_a_new_database_with_all_messages() {
    let new = texts(&create("opened_new", SCHEMA).await.2, CATALOG).await;
    for (version, script) in (1..).zip([released::SCHEMA, SCHEMA_2, SCHEMA_3, SCHEMA_4, SCHEMA_5, SCHEMA_6]) {
        let (_, url, client) = create(&format!("opened_{version}"), script).await;
        let rows = texts(&client, ROWS).await;
        for opened in join_all([&*url; 3].map(windlass::open)).await {
            opened.unwrap();
        }
        assert_eq!(texts(&client, CATALOG).await, new, "version {version}");
        assert_eq!(texts(&client, ROWS).await, rows, "version {version}");
        assert_each_state_continues(&url, &client).await;
    }
}

#[tokio::test]
async fn all_migrations_can_run_again_to_repair_a_schema() {
    let (_, url, client) = create("repaired", SCHEMA).await;
    let whole = texts(&client, CATALOG).await;
    client.batch_execute("DROP TRIGGER windlass_move ON windlass.messages").await.unwrap();
    assert_each_state_continues(&url, &client).await;
    assert_eq!(texts(&client, CATALOG).await, whole);
}

#[tokio::test]
async fn a_service_that_may_not_migrate_starts_on_version_5_with_one_warning() {
    let (service, _, client) = create("unprivileged", SCHEMA_5).await;
    grant(&client, "unprivileged").await;
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    assert_each_state_continues(&service, &client).await;
    assert_eq!((logs.count(COMMAND), version(&client).await), (1, 5), "{}", logs.text());
}

#[tokio::test]
async fn a_service_that_may_not_read_the_catalog_starts() {
    let (service, _, client) = create("no_catalog", SCHEMA).await;
    grant(&client, "no_catalog").await;
    client.batch_execute("REVOKE SELECT ON pg_catalog.pg_proc FROM PUBLIC").await.unwrap();
    assert_each_state_continues(&service, &client).await;
}

#[tokio::test]
async fn a_service_that_may_not_migrate_an_older_schema_gets_the_command() {
    let (service, owner, client) = create("refused", SCHEMA_4).await;
    grant(&client, "refused").await;
    let error = assert_fails(windlass::open(&service).await, ErrorKind::Unsupported, COMMAND);
    assert!(!error.is_transient() && error.to_string().contains("does not own it"), "{error}");
    assert_fails(connector(&owner).auto_migrate(false).connect().await, ErrorKind::Unsupported, COMMAND);
    let read_only =
        format!("{owner}?target_session_attrs=read-only&options=-c%20default_transaction_read_only%3Don");
    assert_fails(windlass::open(&read_only).await, ErrorKind::Unsupported, "read-only");
    assert_eq!(upgrade(&owner).await.unwrap().from, 4);
    assert_each_state_continues(&service, &client).await;
}

#[tokio::test]
async fn an_open_transaction_stops_a_migration_and_only_a_service_that_needs_it() {
    const PUBLISH: &str = "BEGIN; SELECT windlass.publish('orders', 'a')";
    let (_, url, client) = create("busy_4", SCHEMA_4).await;
    client.batch_execute(PUBLISH).await.unwrap();
    let error = assert_fails(windlass::open(&url).await, ErrorKind::Unsupported, COMMAND);
    assert!(error.is_transient() && error.to_string().contains("open transactions"), "{error}");
    assert_eq!(version(&client).await, 4);

    let (_, url, client) = create("busy_5", SCHEMA_5).await;
    client.batch_execute(PUBLISH).await.unwrap();
    windlass::open(&url).await.unwrap();
    client.batch_execute("COMMIT").await.unwrap();
    assert_eq!(version(&client).await, 5);
    windlass::open(&url).await.unwrap();
    assert_eq!(version(&client).await, 6);
}

#[tokio::test]
async fn a_migration_that_is_killed_after_it_has_altered_the_tables_leaves_a_database_that_opens() {
    const STALL: &str = "
        CREATE FUNCTION stall() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(600); END';
        CREATE EVENT TRIGGER stall ON ddl_command_end WHEN TAG IN ('CREATE TRIGGER') EXECUTE FUNCTION stall()";
    const STALLED: &str = "SELECT FROM pg_stat_activity WHERE datname = 'killed' AND wait_event = 'PgSleep'";
    let (_, url, client) = create("killed", SCHEMA_3).await;
    client.batch_execute(STALL).await.unwrap();
    let kill = async {
        until("it stalls", async || !client.query(STALLED, &[]).await.unwrap().is_empty()).await;
        assert!(end_sessions(&client, "application_name", "killed").await);
    };
    let named = format!("{url}?application_name=killed");
    tokio::join!(upgrade(&named), kill).0.unwrap_err();
    assert_eq!(version(&client).await, 3);
    client.batch_execute("DROP EVENT TRIGGER stall").await.unwrap();
    assert_each_state_continues(&url, &client).await;
    assert_eq!(version(&client).await, 6);
}
