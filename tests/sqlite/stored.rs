//! The tables and rows of schema version 1.

use std::time::Duration;

use windlass::source::Nack;

use crate::support::receive;
use crate::support::stored::{BODY, PROPERTIES, assert_order, nack_next, order};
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
