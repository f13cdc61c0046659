//! The tables and rows of [format 4](crate::support::stored), whose schema has version 1.

use std::time::Duration;

use windlass::broker::{Once, Published};
use windlass::inbox::Inbox;
use windlass::source::Nack;

use crate::support::receive;
use crate::support::stored::{
    AT, BODY, INBOX_KEY, OUTBOX_ROWS, PROPERTIES, assert_dead_letter, assert_order, assert_relayed,
    dead_letter_properties, nack_next, order,
};
use crate::{File, set_up};

const VERSION_1: &str = "
CREATE TABLE windlass_schema (version INTEGER PRIMARY KEY);
CREATE TABLE windlass_queues (name TEXT NOT NULL PRIMARY KEY, owner TEXT, lease INTEGER, expires_at INTEGER, topic TEXT);
CREATE TABLE windlass_messages (
    number INTEGER PRIMARY KEY AUTOINCREMENT, queue TEXT NOT NULL, due_at INTEGER NOT NULL,
    delay INTEGER NOT NULL DEFAULT 0, attempt INTEGER NOT NULL DEFAULT 1, id TEXT NOT NULL, properties TEXT, body BLOB NOT NULL
);
CREATE INDEX windlass_messages_due ON windlass_messages (queue, due_at);
CREATE TABLE windlass_leases (number INTEGER PRIMARY KEY, delivery INTEGER, ends_at INTEGER NOT NULL, unsettled INTEGER NOT NULL);
INSERT INTO windlass_schema VALUES (1);
INSERT INTO windlass_queues (name) VALUES ('orders');";

#[tokio::test]
async fn a_row_of_version_1_is_read() {
    let file = File::new();
    file.execute(&format!("{VERSION_1} INSERT INTO windlass_leases VALUES (1, 99, 1700000030000, 2)"));
    let insert = "INSERT INTO windlass_messages VALUES (1, 'orders', 1700000000000, 0, 3, ?1, ?2, ?3)";
    file.connect().execute(insert, (order().id(), PROPERTIES, BODY)).unwrap();
    let message = receive(&file.open("").await.source("orders").await.unwrap()).await.message;
    assert_order(&message, (3, 2));
}

#[tokio::test]
async fn a_retry_is_stored_as_in_version_1() {
    let (file, broker) = set_up().await;
    broker.publish("orders", order()).await.unwrap();
    assert_eq!(file.select::<String>("SELECT properties FROM windlass_messages"), PROPERTIES);
    nack_next(&broker, "orders", Nack::retry_after(Duration::from_secs(60), "test")).await;
    let row = "SELECT queue || ' ' || typeof(body) || ' ' || attempt || ' ' || delay || ' ' ||
        (due_at / 1000 - strftime('%s') BETWEEN 0 AND 61) FROM windlass_messages";
    assert_eq!(file.select::<String>(row), "orders blob 2 60001 1");
}

/// Returns a file that 0.1.2 has created, with an inbox and the queue `orders`.
fn released_file() -> File {
    let file = File::new();
    file.execute(include_str!("format-4.sql"));
    file.execute("INSERT INTO windlass_queues (name) VALUES ('orders'), ('orders.dlq')");
    file
}

/// Describes each column of each table and view.
fn columns(file: &File) -> String {
    file.select(
        "SELECT group_concat(concat_ws(' ', owner.name, field.name, field.type, field.pk), char(10))
        FROM sqlite_schema AS owner, pragma_table_info(owner.name) AS field",
    )
}

#[tokio::test]
async fn a_new_file_has_the_columns_and_the_version_of_format_4() {
    let (file, _broker) = set_up().await;
    file.execute(Inbox::SQLITE_SCHEMA);
    let current = columns(&file);
    for column in columns(&released_file()).lines() {
        assert!(current.lines().any(|line| line == column), "`{column}` is missing from:\n{current}");
    }
    assert_eq!(
        file.select::<i64>("SELECT max(version) FROM windlass_schema"),
        1,
        "0.1.2 refuses a later one"
    );
}

#[tokio::test]
async fn keys_of_format_4_still_stop_duplicates() {
    let file = released_file();
    file.execute("INSERT INTO windlass_keys VALUES ('orders', 'order-7', 4102444800000)");
    file.execute(&format!("INSERT INTO windlass_inbox VALUES ('{INBOX_KEY}', 4102444800000)"));
    let broker = file.open("").await;
    let published =
        broker.publish_once("orders", order(), Once::new("order-7", Duration::from_secs(60))).await;
    assert_eq!(published.unwrap(), Published::Duplicate);
    let key = Inbox::new("billing").message_key("orders", &order()).unwrap();
    assert_eq!(file.connect().execute(Inbox::SQLITE, [key]), Ok(0));
}

#[tokio::test]
async fn outbox_rows_and_dead_letters_of_format_4_are_read() {
    let file = released_file();
    let insert = "INSERT INTO windlass_publish (queue, body, properties) VALUES (?1, ?2, ?3)";
    for properties in OUTBOX_ROWS {
        file.connect().execute(insert, ("orders", BODY, properties)).unwrap();
    }
    file.connect().execute(insert, ("orders.dlq", BODY, dead_letter_properties("orders", 3, AT))).unwrap();
    let broker = file.open("").await;
    assert_relayed(&broker).await;
    assert_dead_letter(&broker.browse("orders.dlq", 1).await.unwrap()[0], "orders");
}
