//! The tables and rows of [formats 4 to 8](crate::support::stored), whose schema has version 1.

use std::time::Duration;

use windlass::Message;
use windlass::broker::{Once, Published};
use windlass::inbox::Inbox;
use windlass::source::Nack;

use crate::support::restart_cases::{assert_retry_properties, wait_in_place};
use crate::support::stored::{
    AT, BODY, DROPPED, INBOX_KEY, KEY_A, KEY_B, KEYED_OUTBOX_ROW, OUTBOX_ROWS, PRIORITY_9, PROPERTIES,
    SCHEDULE_EXPIRY, SCHEDULE_KEY, assert_dead_letter, assert_keyed_backlog, assert_limit_continues,
    assert_order, assert_relayed, assert_schedule_continues, dead_letter_properties, drop_a_delivery,
    fail_three_times, nack_next, order, publish_keyed_backlog, recent,
};
use crate::support::{receive, until};
use crate::{File, set_up};

const FORMAT_7: &str = include_str!("format-7.sql");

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

/// Returns a file that 0.1.3 has created, with the keyed queue `orders`.
fn keyed_file() -> File {
    keyed_file_from(include_str!("format-5.sql"))
}

fn keyed_file_from(script: &str) -> File {
    let file = File::new();
    file.execute(script);
    file.execute(
        "INSERT INTO windlass_queues (name, max_per_key) VALUES ('orders', 1), ('orders.dlq', NULL)",
    );
    file
}

/// Returns the only column of each row.
fn texts(file: &File, select: &str) -> Vec<String> {
    let connection = file.connect();
    let mut select = connection.prepare(select).unwrap();
    select.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

#[tokio::test]
async fn new_and_migrated_files_have_the_columns_indexes_and_triggers_of_format_5() {
    // A released process names indexes in its statements, and would add a renamed trigger a second time.
    const NAMES: &str = "SELECT concat_ws(' ', type, name, tbl_name) FROM sqlite_schema";
    let released = keyed_file();
    for file in [File::new(), released_file()] {
        let broker = file.open("").await;
        broker.migrate().await.unwrap();
        broker.create_keyed_queue("bookings", 1).await.unwrap();
        let current = columns(&file);
        for column in columns(&released).lines() {
            assert!(current.lines().any(|line| line == column), "`{column}` is missing from:\n{current}");
        }
        let current = texts(&file, NAMES);
        for name in texts(&released, NAMES) {
            assert!(current.contains(&name), "`{name}` is missing from {current:#?}");
        }
    }
}

#[tokio::test]
async fn a_keyed_queue_of_formats_5_to_7_keeps_its_order() {
    for file in [include_str!("format-5.sql"), include_str!("format-6.sql"), FORMAT_7].map(keyed_file_from) {
        // The triggers add the notes.
        file.execute(&format!(
            "INSERT INTO windlass_messages VALUES
                (1, 'orders', 1700000000000, 0, 2, 'a1', '{KEY_A}', x'', 1700000000000, 'a', 0),
                (2, 'orders', 159380000060000, 157680000060000, 1, 'a3', '{KEY_A}', x'', 1700000000000, 'a', 2),
                (3, 'orders', 159380000000000, 157680000000000, 1, 'a2', '{KEY_A}', x'', 1700000000000, 'a', 1),
                (4, 'orders', 159380000000000, 157680000000000, 1, 'b1', '{KEY_B}', x'', 1700000000000, 'b', 1);
            INSERT INTO windlass_leases VALUES (1, 99, 1700000030000, 1)"
        ));
        let broker = file.open("").await;
        assert_keyed_backlog(&broker, "orders").await;
    }
}

#[tokio::test]
async fn an_interrupted_conversion_of_format_5_is_finished() {
    let file = keyed_file();
    file.execute(&format!(
        "UPDATE windlass_queues SET max_per_key = NULL;
        INSERT INTO windlass_messages VALUES
            (1, 'orders', 1700000000000, 0, 2, 'a1', '{KEY_A}', x'', NULL, NULL, NULL),
            (2, 'orders', 1700000000000, 0, 1, 'a2', '{KEY_A}', x'', NULL, NULL, NULL),
            (3, 'orders', 159380000000000, 157680000000000, 1, 'a3', '{KEY_A}', x'', 1700000000000, 'a', 1),
            (4, 'orders', 159380000000000, 157680000000000, 1, 'b1', '{KEY_B}', x'', 1700000000000, 'b', 1);
        INSERT INTO windlass_leases VALUES (1, 99, 1700000030000, 1);
        UPDATE windlass_queues SET max_per_key = 1, converting = 2 WHERE name = 'orders'"
    ));
    assert_keyed_backlog(&file.open("").await, "orders").await;
}

#[tokio::test]
async fn a_keyed_queue_is_written_as_in_format_5() {
    // In minutes, so 2,628,000,000 are the 5,000 years of a parked message.
    const ROWS: &str = "SELECT concat_ws(' ', id, message_key, turn, delay / 60000, (due_at - stored_at) / 60000, properties)
        FROM windlass_messages ORDER BY number";
    const NOTES: &str = "SELECT concat_ws(' ', queue, id, (note.due_at - stored_at) / 60000)
        FROM windlass_notes AS note JOIN windlass_messages USING (queue, number, message_key) ORDER BY number";
    let long = "k".repeat(600);
    for file in [File::new(), keyed_file()] {
        let broker = file.open("").await;
        broker.create_keyed_queue("orders", 1).await.unwrap();
        publish_keyed_backlog(&broker, "orders").await;
        let queues =
            "SELECT concat_ws(' ', name, max_per_key, converting) FROM windlass_queues ORDER BY name";
        assert_eq!(texts(&file, queues), ["orders 1", "orders.dlq"]);
        assert_eq!(
            texts(&file, ROWS),
            [
                format!("a1 a 1 2628000000 2628000000 {KEY_A}"),
                format!("a2 a 1 2628000000 2628000000 {KEY_A}"),
                format!("a3 a 2 2628000060 2628000060 {KEY_A}"),
                format!("row parcels/a 1 2628000000 2628000000 {KEYED_OUTBOX_ROW}"),
                format!(r#"long {long} 1 2628000000 2628000000 {{"headers":{{"windlass-key":"{long}"}}}}"#),
            ]
        );
        assert_eq!(texts(&file, NOTES), ["orders a1 0", "orders a3 60", "orders row 0", "orders long 0"]);

        let _unsettled = receive(&broker.source("orders").await.unwrap()).await;
        let active = "SELECT id FROM windlass_messages WHERE turn = 0 AND delay = 0 ORDER BY number";
        assert_eq!(texts(&file, active), ["a1", "row", "long"]);
    }
}

#[tokio::test]
async fn a_shared_limit_is_read_and_written_as_in_format_5() {
    let file = keyed_file();
    assert_limit_continues(
        &file.open("").await,
        async |slot| file.execute(&format!("INSERT INTO windlass_limits VALUES ('payments', {slot})")),
        async || file.select("SELECT last_slot FROM windlass_limits WHERE name = 'payments'"),
    )
    .await;
}

#[tokio::test]
async fn settlements_are_added_to_the_counters_of_format_5() {
    let file = keyed_file();
    file.execute("INSERT INTO windlass_progress VALUES ('orders', 70, 20, 10, 1700000000000)");
    let broker = file.open("").await;
    let _source = fail_three_times(&broker, "orders").await;
    let counters = "SELECT concat_ws(' ', queue, settled, retried, dead_lettered) FROM windlass_progress";
    until("the settlements are counted", async || texts(&file, counters) == ["orders 73 22 11"]).await;
    recent(file.select::<i64>("SELECT updated_at / 1000 FROM windlass_progress").unsigned_abs());
}

#[tokio::test]
async fn a_dropped_message_is_marked_as_in_format_5() {
    let (file, broker) = set_up().await;
    drop_a_delivery(&broker).await;
    assert_eq!(file.select::<String>("SELECT properties FROM windlass_messages"), DROPPED);
}

/// Returns a file that 0.2.0 has created, with the queue `orders`.
fn file_of_format_7() -> File {
    let file = File::new();
    file.execute(FORMAT_7);
    file.execute("INSERT INTO windlass_queues (name) VALUES ('orders'), ('orders.dlq')");
    file
}

#[tokio::test]
async fn a_priority_is_read_and_written_as_in_format_7() {
    let file = file_of_format_7();
    file.execute(&format!(
        "INSERT INTO windlass_publish (queue, id, body, properties) VALUES
            ('orders', 'plain', '', NULL), ('orders', 'stored', '', '{PRIORITY_9}')"
    ));
    let broker = file.open("").await;
    broker.publish("orders", Message::new("").with_id("new").with_priority(9)).await.unwrap();
    assert_eq!(
        file.select::<String>("SELECT properties FROM windlass_messages WHERE id = 'new'"),
        PRIORITY_9
    );
    assert_eq!(crate::ids(&broker, "orders").await, ["stored", "new", "plain"]);
}

#[tokio::test]
async fn a_schedule_of_format_7_continues() {
    let file = file_of_format_7();
    file.execute(&format!(
        "INSERT INTO windlass_keys VALUES ('orders', '{SCHEDULE_KEY}', {SCHEDULE_EXPIRY})"
    ));
    assert_schedule_continues(&file.open("").await).await;
}

#[tokio::test]
async fn a_retry_in_place_is_stored_as_in_format_8_while_it_waits() {
    let (file, broker) = set_up().await;
    let _running = wait_in_place(&broker).await;
    until("it is stored", async || file.select::<u32>("SELECT attempt FROM windlass_messages") == 2).await;
    assert_retry_properties(&file.select::<String>("SELECT properties FROM windlass_messages"));
}
