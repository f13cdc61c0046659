//! Keyed queues in a file that SQL and earlier releases use, too.

use std::cell::Cell;

use windlass::Message;
use windlass::source::Nack;

use crate::support::keyed_cases::{Trial, keyed_tests};
use crate::support::sqlite::File;
use crate::support::{receive, until};
use crate::{ids, set_up};

keyed_tests!(File::of_thread().open(""));

const RELEASED_SCHEMA: &str = include_str!("format-4.sql");

fn publish(file: &File, id: &str) {
    file.execute(&format!(
        "INSERT INTO windlass_publish (queue, body, id, properties)
        VALUES ('keyed', '', '{id}', json_object('headers', json_object('windlass-key', 'a')))"
    ));
}

#[tokio::test]
async fn a_backlog_from_before_keyed_queues_is_converted() {
    let file = File::new();
    file.execute(RELEASED_SCHEMA);
    file.execute("INSERT INTO windlass_queues (name) VALUES ('keyed'), ('keyed.dlq')");
    publish(&file, "a1");
    publish(&file, "a2");
    let broker = file.open("").await;
    let trial = Trial::open(&broker, "keyed").await;
    broker.convert_queue("keyed", Some(1)).await.unwrap();
    publish(&file, "a3");
    trial.drain(&["a1", "a2", "a3"]).await;
}

#[tokio::test]
async fn no_change_by_another_program_breaks_the_order_or_blocks_a_key() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    ["a1", "a2", "a3"].into_iter().for_each(|id| publish(&file, id));
    file.execute("INSERT INTO windlass_publish (queue, body, properties) VALUES ('keyed', '', '{no json')");
    let trial = Trial::open(&broker, "keyed").await;
    let _first = trial.expect(["a1"]).await;
    // The release takes these messages for delayed ones, and can run them now.
    file.execute("UPDATE windlass_messages SET due_at = 1, delay = 0 WHERE id = 'a3'");
    trial.expect([]).await;
    file.execute("UPDATE windlass_messages SET queue = 'orders' WHERE id = 'a2'");
    assert_eq!(ids(&broker, "orders").await, ["a2"]);
    file.execute("UPDATE windlass_messages SET queue = 'keyed' WHERE id = 'a2'");
    file.execute("DELETE FROM windlass_messages WHERE id = 'a1'");
    trial.drain(&["a3", "a2"]).await;
}

#[tokio::test]
async fn a_consumer_finishes_a_conversion_that_was_killed() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    let trial = Trial::open(&broker, "keyed").await;
    trial.publish(&["a1", "a2"]).await;
    file.execute("UPDATE windlass_queues SET max_per_key = NULL, converting = 1000 WHERE name = 'keyed'");
    let held = trial.expect(["a1", "a2"]).await;
    file.execute("UPDATE windlass_queues SET max_per_key = 1, converting = 1000 WHERE name = 'keyed'");
    trial.expect([]).await;
    trial.source.release_with(held.into()).await.unwrap();
    trial.drain(&["a1", "a2"]).await;
}

#[tokio::test]
async fn a_retry_keeps_the_time_at_which_its_message_was_stored() {
    let (file, broker) = set_up().await;
    file.execute("INSERT INTO windlass_messages (queue, due_at, delay, id, body) VALUES ('orders', 1500, 500, 'old', '')");
    let trial = Trial::open(&broker, "orders").await;
    for _ in 0..2 {
        let [receipt] = trial.expect(["old"]).await;
        trial.source.nack(receipt, Nack::retry_after(Default::default(), "test")).await.unwrap();
    }
    assert_eq!(file.select::<i64>("SELECT stored_at FROM windlass_messages"), 1_000);
}

#[tokio::test]
async fn a_clock_that_was_set_back_neither_blocks_nor_reorders_a_key() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    publish(&file, "a1");
    for table in ["windlass_messages", "windlass_notes"] {
        file.execute(&format!("UPDATE {table} SET due_at = due_at + 86400000"));
    }
    publish(&file, "a2");
    Trial::open(&broker, "keyed").await.drain(&["a1", "a2"]).await;
}

#[tokio::test]
async fn a_message_that_gets_its_turn_during_a_count_is_counted() {
    let (_file, broker) = set_up().await;
    let trial = Trial::new(&broker, Some(1)).await;
    trial.publish(&["a1"; 100]).await;
    let unsettled = Cell::new(100);
    let consume = async {
        while unsettled.get() > 0 {
            let delivery = receive(&trial.source).await;
            unsettled.set(unsettled.get() - 1);
            trial.ack(delivery.receipt).await;
        }
    };
    let count = async {
        while unsettled.get() > 0 {
            let stats = broker.stats(&trial.queue).await.unwrap();
            assert!(stats.ready + stats.in_flight.unwrap() >= unsettled.get(), "{stats:?}, {unsettled:?}");
        }
    };
    tokio::join!(consume, count);
}

#[tokio::test]
async fn a_large_message_gets_its_turn_without_being_written_again() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    let body = vec![7; 1_000_000];
    broker
        .publish("keyed", Message::new(body.clone()).with_key("a").with_header("kind", "scan"))
        .await
        .unwrap();
    let source = broker.source("keyed").await.unwrap();
    let connection = file.connect();
    let checkpoint = |mode: &str| -> (i64, i64) {
        let pragma = format!("PRAGMA wal_checkpoint({mode})");
        connection.query_row(&pragma, [], |row| Ok((row.get(0)?, row.get(1)?))).unwrap()
    };
    until("the log is empty", async || checkpoint("TRUNCATE") == (0, 0)).await;

    let delivery = receive(&source).await;
    assert_eq!((delivery.message.body(), delivery.message.key()), (&body.into(), Some("a".into())));
    let (_, pages) = checkpoint("PASSIVE");
    assert!(pages < 50, "{pages} pages");
}
