//! What `open` does with the file of each earlier release.

use std::time::Duration;

use futures::future::join_all;
use windlass::connection::Settings;
use windlass::sqlite::SCHEMA;
use windlass::{Connector, ErrorKind};

use crate::support::sqlite::File;
use crate::support::{Logs, log_to, receive};
use crate::{assert_fails, ids};

const COMMAND: &str = "run `windlass migrate --url <URL>`";

const FORMAT_4: &str = include_str!("format-4.sql");
const FORMAT_5: &str = include_str!("format-5.sql");
const FORMAT_6: &str = include_str!("format-6.sql");
const FORMAT_7: &str = include_str!("format-7.sql");

/// A message in each state. `stored.rs` has those of keyed queues.
const FILL: &str = r#"
INSERT INTO windlass_queues (name) VALUES ('orders'), ('orders.dlq');
INSERT INTO windlass_messages (queue, id, body, properties, due_at, delay, attempt) VALUES
    ('orders', 'leased', 'a', NULL, 1700000000000, 0, 1),
    ('orders', 'ready', x'00ff', '{"headers":{"a":"b"}}', 1700000000001, 0, 1),
    ('orders', 'delayed', 'c', NULL, 4102444800000, 2402444800000, 3),
    ('orders.dlq', 'dead', 'd', NULL, 1700000000002, 0, 1);
INSERT INTO windlass_leases VALUES (1, 41, strftime('%s') * 1000 + 30000, 1)"#;

const ROWS: &str = "
SELECT group_concat(concat_ws(' ', number, queue, id, hex(body), properties, due_at, delay, attempt, delivery, ends_at))
FROM windlass_messages LEFT JOIN windlass_leases USING (number)";

/// The text of a table depends on its history, so this has its columns instead.
const CATALOG: &str = "
SELECT concat_ws(' ', owner.name, cid, field.name, field.type, \"notnull\", dflt_value, pk)
FROM sqlite_schema AS owner, pragma_table_info(owner.name) AS field WHERE owner.name != 'windlass_inbox'
UNION SELECT sql FROM sqlite_schema WHERE type != 'table' AND sql IS NOT NULL AND tbl_name != 'windlass_inbox'
UNION SELECT 'version ' || version FROM windlass_schema";

/// Describes the schema without its comments.
fn catalog(file: &File) -> Vec<String> {
    let connection = file.connect();
    let mut select = connection.prepare(CATALOG).unwrap();
    let texts = select.query_map([], |row| row.get::<_, String>(0)).unwrap().map(Result::unwrap);
    texts.map(|text| text.lines().map(|line| line.split("--").next().unwrap()).collect()).collect()
}

fn create(script: &str) -> File {
    let file = File::new();
    file.execute(&format!("PRAGMA journal_mode = WAL; {script}; {FILL}"));
    file
}

/// Returns the script of a file that has never had a keyed queue.
fn without_keys(script: &str) -> &str {
    script.split("-- The first keyed queue adds").next().unwrap()
}

async fn assert_each_state_continues(file: &File) {
    let broker = file.open("").await;
    let stats = broker.stats("orders").await.unwrap();
    assert_eq!((stats.ready, stats.delayed, stats.in_flight), (1, Some(1), Some(1)));
    assert_eq!(ids(&broker, "orders.dlq").await, ["dead"]);
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!((delivery.message.id(), &**delivery.message.body()), ("ready", &b"\x00\xff"[..]));
    source.ack(delivery.receipt).await.unwrap();
    file.execute("INSERT INTO windlass_ack VALUES ('1.41')");
    assert_eq!(file.select::<String>("SELECT group_concat(id) FROM windlass_messages"), "delayed,dead");
}

#[tokio::test]
async fn three_replicas_bring_each_format_to_the_schema_of_a_new_file_with_all_messages() {
    let (plain, keyed) = (File::new(), File::new());
    plain.open("").await.create_queue("orders").await.unwrap();
    keyed.open("").await.create_keyed_queue("orders", 1).await.unwrap();
    for (script, new) in [
        (SCHEMA, &plain),
        (FORMAT_4, &plain),
        (without_keys(FORMAT_5), &plain),
        (without_keys(FORMAT_6), &plain),
        (without_keys(FORMAT_7), &plain),
        (FORMAT_5, &keyed),
        (FORMAT_6, &keyed),
        (FORMAT_7, &keyed),
    ] {
        let file = create(script);
        let rows: String = file.select(ROWS);
        join_all([""; 3].map(|parameters| file.open(parameters))).await;
        assert_eq!(catalog(&file), catalog(new));
        assert_eq!(file.select::<String>(ROWS), rows);
        assert_each_state_continues(&file).await;
    }
}

#[tokio::test]
async fn a_file_of_format_6_opens_although_it_cannot_be_migrated() {
    let file = create(FORMAT_6);
    let (before, logs) = (catalog(&file), Logs::default());
    let _logging = log_to(logs.clone());
    assert_eq!(ids(&file.open("mode=ro").await, "orders").await, ["ready"]);
    let writer = file.connect();
    writer.execute_batch("BEGIN IMMEDIATE").unwrap();
    let broker = file.open("").await;
    drop(writer);
    broker.publish("orders", "a").await.unwrap();
    assert_eq!((logs.count(COMMAND), catalog(&file)), (1, before), "{}", logs.text());
}

#[tokio::test]
async fn an_older_file_that_may_not_be_migrated_gets_the_command() {
    let file = create(FORMAT_4);
    let connector = Connector::new(Settings::new(file.url()));
    assert_fails(windlass::open(&format!("{}?mode=ro", file.url())).await, ErrorKind::Unsupported, COMMAND);
    assert_fails(connector.clone().auto_migrate(false).connect().await, ErrorKind::Unsupported, COMMAND);
    for has_changed in [true, false] {
        let migration = connector.clone().migrate(Duration::ZERO).await.unwrap().unwrap();
        assert_eq!((migration.from, migration.to, migration.has_changed), (1, 1, has_changed));
    }
    assert_eq!(ids(&file.open("mode=ro").await, "orders").await, ["ready"]);
}

#[tokio::test]
async fn a_migration_that_stops_in_the_middle_changes_nothing() {
    let file = create(FORMAT_4);
    file.execute("ALTER TABLE windlass_messages ADD message_key");
    let before = catalog(&file);
    assert_fails(windlass::open(&file.url()).await, ErrorKind::Unsupported, COMMAND);
    assert_eq!(catalog(&file), before);
    file.execute("ALTER TABLE windlass_messages DROP message_key");
    assert_each_state_continues(&file).await;
}
