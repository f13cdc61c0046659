//! `latest_only` in a file that SQL and earlier releases use, too.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use percent_encoding::percent_decode_str;
use rusqlite::Connection;

use crate::set_up;
use crate::support::keyed_cases::Trial;
use crate::support::latest_cases::{
    assert_rest, latest_tests, occupy_key, publish_marked, publish_marked_after,
};
use crate::support::latest_commits::{self, QUEUE, assert_each_key_runs_last, change_each_key};
use crate::support::sqlite::File;
use crate::support::{LIMIT, child, until};

latest_tests!(File::of_thread().open(""));

/// Publishes a message of the key `a`. `mark` is an SQL expression.
fn publish(file: &File, queue: &str, id: &str, mark: &str) {
    file.execute(&format!(
        "INSERT INTO windlass_publish (queue, body, id, properties)
        VALUES ('{queue}', '', '{id}', json_object('headers', json_object('windlass-key', 'a', 'windlass-latest', {mark})))"
    ));
}

#[tokio::test]
async fn sql_sets_the_mark_with_a_header() {
    let (file, broker) = set_up().await;
    let trial = Trial::new(&broker, Some(1)).await;
    for (marks, rest) in [
        (["true", "json('true')", "'true'"], &["a2"][..]),
        (["false", "json('false')", "NULL"], &["a1", "a2"][..]),
    ] {
        for mark in marks {
            let running = occupy_key(&trial).await;
            publish(&file, &trial.queue, "a1", mark);
            publish(&file, &trial.queue, "a2", mark);
            assert_rest(&trial, running, rest).await;
        }
    }
}

#[tokio::test]
async fn replacements_leave_no_growing_trace_while_no_consumer_runs() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    let trial = Trial::open(&broker, "keyed").await;
    let running = occupy_key(&trial).await;
    trial.source.close().await.unwrap();
    drop(running);
    for _ in 0..20 {
        file.execute(
            r#"INSERT OR ABORT INTO windlass_publish (queue, body, id, properties)
            VALUES ('keyed', '', 'a1', '{"headers": {"windlass-key": "a", "windlass-latest": true}}')"#,
        );
        publish_marked(&trial, &["a2"]).await;
    }
    assert!(file.select::<u32>("SELECT count(*) FROM windlass_notes") <= 2);
    Trial::open(&broker, "keyed").await.drain(&["a0", "a2"]).await;
}

#[tokio::test]
async fn delayed_publishes_with_sql_replace_each_other_and_leave_no_growing_trace() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    for number in 1..=20 {
        file.execute(&format!(
            r#"INSERT OR ABORT INTO windlass_publish (queue, body, id, properties, delay_seconds)
            VALUES ('keyed', '', 'a{number}', '{{"headers": {{"windlass-key": "a", "windlass-latest": true}}}}', 3600)"#
        ));
    }
    assert_eq!(file.select::<String>("SELECT group_concat(id) FROM windlass_messages"), "a20");
    assert_eq!(file.select::<u32>("SELECT count(*) FROM windlass_notes"), 1);
}

#[tokio::test]
async fn a_message_that_another_program_moves_replaces_no_delayed_one() {
    let (file, broker) = set_up().await;
    let trial = Trial::new(&broker, Some(1)).await;
    publish_marked_after(&trial, "a1", Duration::from_secs(3_600)).await;
    publish(&file, "orders", "a2", "true");
    file.execute(&format!("UPDATE windlass_messages SET queue = '{}' WHERE id = 'a2'", trial.queue));
    assert_eq!(file.select::<u32>("SELECT count(*) FROM windlass_messages"), 2);
}

#[tokio::test]
async fn numbers_that_are_rounded_to_one_key_replace_nothing() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    for digit in 1..=3 {
        file.execute(&format!(
            r#"INSERT INTO windlass_publish (queue, body, properties)
            VALUES ('keyed', '', '{{"headers": {{"windlass-key": 1844674407370955161{digit}, "windlass-latest": true}}}}')"#
        ));
    }
    assert_eq!(broker.stats("keyed").await.unwrap().ready, 3);
}

#[tokio::test]
async fn invalid_properties_with_the_name_of_the_mark_are_dead_lettered() {
    let (file, broker) = set_up().await;
    let trial = Trial::new(&broker, Some(1)).await;
    file.execute(&format!(
        r#"INSERT INTO windlass_publish (queue, body, properties) VALUES ('orders', '', '{{"windlass-latest"');
        UPDATE windlass_messages SET queue = '{}'"#,
        trial.queue
    ));
    trial.expect([]).await;
    until("the message is a dead letter", async || trial.counts().await == [0, 0, 0]).await;
}

/// The dead letter of an earlier release is such an update, and its redrive publishes the stored properties.
#[tokio::test]
async fn the_file_removes_the_mark_from_a_message_that_another_program_moves() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    let trial = Trial::open(&broker, "keyed").await;
    let running = occupy_key(&trial).await;
    publish(&file, "orders", "a1", "true");
    publish(&file, "orders", "a2", "true");
    publish_marked(&trial, &["a3"]).await;
    file.execute(
        "UPDATE windlass_messages SET queue = 'keyed.dlq' WHERE id = 'a1';
        INSERT INTO windlass_publish (queue, body, id, properties)
        SELECT 'keyed', body, id, properties FROM windlass_messages WHERE queue = 'keyed.dlq';
        UPDATE windlass_messages SET queue = 'keyed' WHERE id = 'a2'",
    );
    until("the moved message is due", async || trial.counts().await == [3, 0, 1]).await;
    assert_rest(&trial, running, &["a3", "a1", "a2"]).await;
}

#[tokio::test]
async fn a_file_of_format_5_gets_the_feature_when_it_is_opened() {
    let file = File::new();
    file.execute(include_str!("format-5.sql"));
    file.execute("INSERT INTO windlass_queues (name, max_per_key) VALUES ('keyed', 1), ('keyed.dlq', NULL)");
    let broker = file.open("").await;
    let trial = Trial::open(&broker, "keyed").await;
    let running = occupy_key(&trial).await;
    publish(&file, "keyed", "a1", "true");
    publish_marked(&trial, &["a2"]).await;
    publish(&file, "keyed", "a3", "true");
    assert_rest(&trial, running, &["a3"]).await;
}

#[tokio::test]
async fn each_key_runs_after_its_last_commit_despite_rollbacks_and_kills() {
    let (file, broker) = set_up().await;
    broker.create_keyed_queue(QUEUE, 1).await.unwrap();
    file.execute("CREATE TABLE changes (item INTEGER); CREATE INDEX changes_item ON changes (item)");
    let publishers = std::array::from_fn(|_| Arc::new(Mutex::new(file.connect())));
    let changes = change_each_key(&publishers, async |connection, key, is_committed| {
        let end = if is_committed { "COMMIT" } else { "ROLLBACK" };
        let change = format!(
            "BEGIN IMMEDIATE;
            INSERT INTO windlass_publish (queue, body, properties)
            VALUES ('{QUEUE}', '', json_object('headers', json_object('windlass-key', {key}, 'windlass-latest', true)));
            INSERT INTO changes VALUES ({key});
            {end}"
        );
        let connection = Arc::clone(connection);
        tokio::task::spawn_blocking(move || connection.lock().unwrap().execute_batch(&change))
            .await
            .unwrap()
            .unwrap();
    });
    assert_each_key_runs_last(&broker, &file.url(), changes).await;
}

#[tokio::test]
#[ignore = "started by the test of the last commits"]
async fn child_that_reads_versions() {
    let [url] = child::arguments().try_into().unwrap();
    let path = percent_decode_str(url.strip_prefix("sqlite://").unwrap()).decode_utf8().unwrap();
    let connection = Connection::open(&*path).unwrap();
    connection.busy_timeout(LIMIT).unwrap();
    latest_commits::consume_as_child(&format!("{url}?lease_ms=1000"), async |key| {
        connection.query_row("SELECT count(*) FROM changes WHERE item = ?1", [key], |row| row.get(0)).unwrap()
    })
    .await;
}
