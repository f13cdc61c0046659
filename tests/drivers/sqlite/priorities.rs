//! Priorities in a file that SQL and the last release use, too.

use std::time::Duration;

use windlass::clock::{Clock, SystemClock};
use windlass::connection::Settings;
use windlass::source::Nack;
use windlass::{Connector, ErrorKind, Message};

use crate::support::cases::cases;
use crate::support::priority_cases::{Backlog, jobs_of, keyed_priority_tests, priority_tests};
use crate::support::receive;
use crate::support::sqlite::File;
use crate::{assert_fails, ids, set_up};

const RELEASED_SCHEMA: &str = include_str!("format-6.sql");

priority_tests!(File::of_thread().open(""));

mod keyed {
    use super::*;

    keyed_priority_tests!(File::of_thread().open(""));
}

mod own_order {
    use super::*;

    cases! {
        priority_cases,
        tokio::test,
        [
            all_levels_are_listed_and_delivered_in_their_order: File::of_thread().open(""),
            dead_letters_do_not_sort_whatever_their_queue_is_called: File::of_thread().open(""),
            a_redrive_reaches_each_dead_letter_once_while_urgent_ones_fail_again: File::of_thread().open(""),
        ]
    }
}

fn publish(file: &File, id: &str, properties: &str, priority: &str) -> rusqlite::Result<usize> {
    let insert = format!(
        "INSERT INTO windlass_publish (queue, body, id, properties, priority) VALUES ('orders', '', ?1, {properties}, {priority})"
    );
    file.connect().execute(&insert, [id])
}

fn header(value: &str) -> String {
    format!(r#"'{{"headers": {{"windlass-priority": {value}}}}}'"#)
}

#[tokio::test]
async fn the_column_and_the_header_of_the_view_have_the_same_effect() {
    for max_per_key in [None, Some(1)] {
        let (file, broker) = set_up().await;
        broker.convert_queue("orders", max_per_key).await.unwrap();
        let others =
            r#"'{"content_type": "text/plain", "headers": {"windlass-key": "a", "windlass-priority": 1}}'"#;
        for (id, properties, priority) in [
            ("plain", "NULL", "NULL"),
            ("outbox", r#"'{"headers": {"windlass-to-queue": "parcels"}}'"#, "200"),
            ("zero", &header("9"), "0"),
            ("column", "NULL", "3"),
            ("number", &header("4"), "NULL"),
            ("text", &header(r#""5""#), "NULL"),
            ("no headers", r#"'{"headers": null}'"#, "'6'"),
            ("both", others, "255"),
        ] {
            publish(&file, id, properties, priority).unwrap();
        }
        file.execute(
            "INSERT INTO windlass_publish_once (queue, key, window_seconds, body, id, priority)
            VALUES ('orders', 'key', 60, '', 'once', 7)",
        );
        let listed = broker.browse("orders", 10).await.unwrap();
        let both = listed.iter().find(|message| message.id() == "both").unwrap();
        assert_eq!((both.content_type(), both.key().as_deref()), (Some("text/plain"), Some("a")));
        let mut backlog = Backlog::new(&broker).await;
        backlog.queue = "orders".into();
        let urgent =
            [("both", 255), ("once", 7), ("no headers", 6), ("text", 5), ("number", 4), ("column", 3)];
        let others = [("plain", None), ("outbox", Some(200)), ("zero", Some(0))];
        backlog.drain(&[&urgent.map(|(id, priority)| (id, Some(priority)))[..], &others].concat()).await;
        assert_eq!(file.select::<i64>("SELECT count(*) FROM windlass_priorities"), 0);
    }
}

#[tokio::test]
async fn the_view_refuses_an_invalid_priority_and_keeps_invalid_properties() {
    let (file, broker) = set_up().await;
    for value in ["256", "-1", "1.5", "'high'", "''"] {
        let error = publish(&file, "column", "NULL", value).unwrap_err().to_string();
        assert!(error.contains("from 0 to 255"), "{value}: {error}");
    }
    for value in ["256", "-1", "1.5", r#""high""#, r#""""#, "true", "null", "[1]"] {
        let error = publish(&file, "header", &header(value), "NULL").unwrap_err().to_string();
        assert!(error.contains("from 0 to 255"), "{value}: {error}");
    }
    assert!(ids(&broker, "orders").await.is_empty());
    for properties in ["{no json", "[]", r#"{"headers": 7}"#] {
        publish(&file, "invalid", &format!("'{properties}'"), "5").unwrap();
        assert_eq!(
            file.select::<String>("SELECT properties FROM windlass_messages ORDER BY number DESC"),
            properties
        );
    }
}

#[tokio::test]
async fn a_message_keeps_its_priority_when_its_lease_expires() {
    let (file, broker) = set_up().await;
    let backlog = Backlog::new(&broker).await;
    backlog.publish(&[("plain", None), ("again", Some(5)), ("urgent", Some(9))]).await;
    file.execute(
        "INSERT INTO windlass_leases SELECT number, 1, 1, 1 FROM windlass_messages WHERE id = 'again'",
    );
    backlog.drain(&[("urgent", Some(9)), ("again", Some(5)), ("plain", None)]).await;
}

#[tokio::test]
async fn a_subscriber_gets_the_urgent_message_first() {
    let (_file, broker) = set_up().await;
    let subscriber = broker.subscribe("news").await.unwrap();
    broker.broadcast("news", Message::new("plain")).await.unwrap();
    broker.broadcast("news", Message::new("urgent").with_priority(1)).await.unwrap();
    assert_eq!(receive(&subscriber).await.message.body(), "urgent");
}

/// Publishes `count` messages with SQL. The other values can use their `number`.
fn fill(file: &File, count: usize, properties: &str, delay_seconds: u32, priority: &str) {
    file.execute(&format!(
        "WITH RECURSIVE numbers(number) AS (SELECT 1 UNION ALL SELECT number + 1 FROM numbers WHERE number < {count})
        INSERT INTO windlass_publish (queue, body, properties, delay_seconds, priority)
        SELECT 'orders', '', {properties}, {delay_seconds}, {priority} FROM numbers"
    ));
}

#[tokio::test]
async fn an_urgent_key_passes_more_keys_than_one_fetch_looks_at() {
    let (file, broker) = set_up().await;
    broker.convert_queue("orders", Some(1)).await.unwrap();
    fill(&file, 2_100, "json_object('headers', json_object('windlass-key', number))", 0, "NULL");
    broker.publish("orders", Message::new("urgent").with_key("new").with_priority(1)).await.unwrap();
    assert_eq!(receive(&broker.source("orders").await.unwrap()).await.message.body(), "urgent");
}

#[tokio::test]
#[ignore = "compares elapsed times"]
async fn the_time_of_a_fetch_does_not_grow_with_the_backlog() {
    let mut times = Vec::new();
    for count in [1_000, 300_000] {
        let (file, broker) = set_up().await;
        fill(&file, count, "NULL", 0, "NULL");
        fill(&file, count, "NULL", 3_600, "1 + number % 5");
        let mut shortest = Duration::MAX;
        for _ in 0..20 {
            broker.publish("orders", Message::new("urgent").with_priority(1)).await.unwrap();
            let source = broker.source("orders").await.unwrap();
            let start = SystemClock.now();
            let delivery = receive(&source).await;
            shortest = shortest.min(SystemClock.now() - start);
            assert_eq!(delivery.message.body(), "urgent");
            source.ack(delivery.receipt).await.unwrap();
            source.close().await.unwrap();
        }
        times.push(shortest);
    }
    assert!(times[1] < 3 * times[0], "{times:?}");
}

#[tokio::test]
async fn the_statements_of_the_last_release_keep_the_priorities_right() {
    let (file, broker) = set_up().await;
    for (id, priority) in [("plain", 0), ("retried", 5), ("postponed", 9), ("dead", 9), ("acked", 9)] {
        broker.publish("orders", Message::new("").with_id(id).with_priority(priority)).await.unwrap();
    }
    file.execute(RELEASED_SCHEMA);
    file.execute(
        "INSERT INTO windlass_publish (queue, body, id) VALUES ('orders.dlq', '', 'earlier');
        UPDATE windlass_messages SET queue = 'orders', due_at = due_at - 1, attempt = 2 WHERE id = 'retried';
        UPDATE windlass_messages SET queue = 'orders', due_at = due_at + 3600000, delay = 3600000 WHERE id = 'postponed';
        UPDATE windlass_messages SET due_at = 1 WHERE id = 'earlier';
        UPDATE windlass_messages SET queue = 'orders.dlq' WHERE id = 'dead';
        DELETE FROM windlass_messages WHERE id = 'acked'",
    );
    assert_eq!(ids(&broker, "orders").await, ["retried", "plain"]);
    assert_eq!(
        jobs_of(&broker.browse("orders.dlq", 10).await.unwrap()),
        [("earlier", None), ("dead", Some(9))]
    );
    assert_eq!(file.select::<i64>("SELECT count(*) FROM windlass_priorities"), 2);
}

#[tokio::test]
async fn a_file_that_is_not_migrated_refuses_only_priorities() {
    let file = File::new();
    file.execute(&format!(
        "{RELEASED_SCHEMA}; INSERT INTO windlass_queues (name) VALUES ('orders'), ('orders.dlq')"
    ));
    let connector = Connector::new(Settings::new(file.url()));
    let broker = connector.clone().auto_migrate(false).connect().await.unwrap();
    let urgent = Message::new("").with_id("urgent").with_priority(9);
    assert_fails(broker.publish("orders", urgent.clone()).await, ErrorKind::Unsupported, "windlass migrate");
    broker.publish("orders", Message::new("").with_id("plain")).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    source.close().await.unwrap();

    connector.migrate(Duration::ZERO).await.unwrap();
    broker.publish("orders", urgent).await.unwrap();
    assert_eq!(ids(&broker, "orders").await, ["urgent", "plain"]);
}
