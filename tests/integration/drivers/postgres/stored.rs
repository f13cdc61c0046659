//! The schema and rows of [formats 2 to 8](crate::support::stored).

use std::time::Duration;

use tokio_postgres::Client;
use windlass::broker::{Once, Published};
use windlass::inbox::Inbox;
use windlass::postgres::SCHEMA;
use windlass::source::Nack;
use windlass::{Broker, Message};

use crate::released::{SCHEMA as FORMAT_2, SCHEMA_4 as FORMAT_5, SCHEMA_5 as FORMAT_6, SCHEMA_6 as FORMAT_7};
use crate::support::restart_cases::{assert_retry_properties, wait_in_place};
use crate::support::stored::{
    AT, BODY, DROPPED, INBOX_KEY, KEY_A, KEY_B, KEYED_OUTBOX_ROW, OUTBOX_ROWS, PRIORITY_9, PROPERTIES,
    SCHEDULE_EXPIRY, SCHEDULE_KEY, assert_dead_letter, assert_keyed_backlog, assert_limit_continues,
    assert_order, assert_relayed, assert_schedule_continues, cause, dead_letter_properties, dead_lettered_at,
    drop_a_delivery, fail_three_times, nack_next, order, publish_keyed_backlog, retry_properties,
};
use crate::support::{receive, until};
use crate::{connect, shared_server, url};

/// Version 3 of the schema, and the inbox.
const FORMAT_4: &str = include_str!("format-4.sql");

/// Describes each column, constraint and function. Triggers stand in for the foreign key, and `due_at` has a later default.
const CATALOG: &str = "
SELECT concat_ws(' ', table_name, column_name, data_type, is_nullable, identity_generation,
    replace(column_default, 'clock_timestamp', 'now'))
FROM information_schema.columns WHERE table_schema = 'windlass'
UNION SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE connamespace = 'windlass'::regnamespace AND contype <> 'f'
UNION SELECT concat_ws(' ', proname, pg_get_function_arguments(oid), pg_get_function_result(oid))
FROM pg_proc WHERE pronamespace = 'windlass'::regnamespace";

/// Creates a database with these scripts and the queue `orders`, without windlass.
async fn create(name: &str, scripts: &[&str]) -> (String, Client) {
    let server = shared_server().await;
    connect(&url(server)).await.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
    let url = format!("postgres://postgres@127.0.0.1:{}/{name}", server.port());
    let client = connect(&url).await;
    for script in scripts {
        client.batch_execute(script).await.unwrap();
    }
    client.batch_execute("INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq')").await.unwrap();
    (url, client)
}

/// Also opens the database, which migrates it.
async fn database(name: &str, scripts: &[&str]) -> (Broker, Client) {
    let (url, client) = create(name, scripts).await;
    (windlass::open(&url).await.unwrap(), client)
}

/// Returns the state and the properties of the only message.
async fn row(client: &Client) -> (String, String) {
    let select = "SELECT concat_ws(' ', queue, id, body, attempt, unsettled, leased_until, due_at > now()),
        properties::text FROM windlass.messages";
    let row = client.query_one(select, &[]).await.unwrap();
    (row.get(0), row.get(1))
}

#[tokio::test]
async fn the_schema_contains_those_of_formats_2_4_5_and_7() {
    let catalog = async |name, script| -> Vec<String> {
        let (_, client) = create(name, &[script]).await;
        client.query(CATALOG, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
    };
    let current = catalog("catalog_current", SCHEMA).await;
    for (name, script) in
        [("catalog_2", FORMAT_2), ("catalog_4", FORMAT_4), ("catalog_5", FORMAT_5), ("catalog_7", FORMAT_7)]
    {
        for line in catalog(name, script).await {
            // No process since 0.1.4 calls this function.
            let is_removed = line.starts_with("reserve ");
            assert!(is_removed || current.contains(&line), "`{line}` is missing from {current:#?}");
        }
    }
}

#[tokio::test]
async fn rows_of_format_2_are_read_whichever_version_created_the_schema() {
    for (name, scripts) in [
        ("old", &[FORMAT_2][..]),
        ("upgraded", &[FORMAT_2, SCHEMA]),
        ("shared", &[SCHEMA, FORMAT_2]),
        ("old_4", &[FORMAT_4]),
        ("upgraded_4", &[FORMAT_4, SCHEMA]),
        ("shared_4", &[SCHEMA, FORMAT_4]),
        ("old_5", &[FORMAT_5]),
        ("upgraded_5", &[FORMAT_5, SCHEMA]),
        ("shared_5", &[SCHEMA, FORMAT_5]),
    ] {
        let (broker, client) = database(&format!("stored_{name}"), scripts).await;
        let insert = r"INSERT INTO windlass.messages (queue, body, id, properties, attempt, leased_until, delivery, unsettled)
            VALUES ('orders', '\x00ff', 'order-7', $1::text::json, 2, '2023-11-14 22:13:20Z', 41, 1)";
        client.execute(insert, &[&PROPERTIES]).await.unwrap();
        let source = broker.source("orders").await.unwrap();
        assert_order(&receive(&source).await.message, (2, 1));
        client.batch_execute("SELECT windlass.ack('1.42')").await.unwrap();

        let publish = "SELECT windlass.publish('orders.dlq', $1, 'order-7', $2)";
        client.execute(publish, &[&BODY, &dead_letter_properties("orders", 3, AT)]).await.unwrap();
        assert_dead_letter(&broker.browse("orders.dlq", 1).await.unwrap()[0], "orders");
    }
}

#[tokio::test]
async fn messages_retries_and_dead_letters_are_written_as_in_format_2() {
    let (broker, client) = database("stored_written", &[FORMAT_2]).await;
    broker.publish("orders", order()).await.unwrap();
    assert_eq!(row(&client).await, (r"orders order-7 \x00ff 1 0 -infinity f".into(), PROPERTIES.into()));

    nack_next(&broker, "orders", Nack::retry_after(Duration::from_secs(3_600), "test")).await;
    assert_eq!(row(&client).await, (r"orders order-7 \x00ff 2 0 -infinity t".into(), retry_properties()));

    client.batch_execute("UPDATE windlass.messages SET due_at = now()").await.unwrap();
    nack_next(&broker, "orders", Nack::dead_letter(cause())).await;
    let (state, properties) = row(&client).await;
    assert_eq!(state, r"orders.dlq order-7 \x00ff 1 0 -infinity f");
    assert_eq!(properties, dead_letter_properties("orders", 2, dead_lettered_at(&properties)));
}

#[tokio::test]
async fn keys_of_format_4_still_stop_duplicates() {
    let (broker, client) = database("stored_keys", &[FORMAT_4]).await;
    client
        .batch_execute("INSERT INTO windlass.keys VALUES ('orders', 'order-7', '2100-01-01')")
        .await
        .unwrap();
    client
        .batch_execute(&format!("INSERT INTO windlass_inbox VALUES ('{INBOX_KEY}', '2100-01-01')"))
        .await
        .unwrap();
    let published =
        broker.publish_once("orders", order(), Once::new("order-7", Duration::from_secs(60))).await;
    assert_eq!(published.unwrap(), Published::Duplicate);
    let key = Inbox::new("billing").message_key("orders", &order()).unwrap();
    assert_eq!(client.execute(Inbox::POSTGRES, &[&key]).await.unwrap(), 0);
}

#[tokio::test]
async fn outbox_rows_of_format_4_are_relayed() {
    let (broker, client) = database("stored_outbox", &[FORMAT_4]).await;
    for properties in OUTBOX_ROWS {
        client
            .execute("SELECT windlass.publish('orders', $1, NULL, $2)", &[&BODY, &properties])
            .await
            .unwrap();
    }
    assert_relayed(&broker).await;
}

/// Returns the only column of each row.
async fn texts(client: &Client, select: &str) -> Vec<String> {
    client.query(select, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

/// Restores the rows of the keyed queue `orders`, and checks its order after the migration.
async fn assert_restored_backlog(name: &str, rows: &str) {
    for (format, script) in [(5, FORMAT_5), (6, FORMAT_6), (7, FORMAT_7)] {
        let (url, client) = create(&format!("{name}_{format}"), &[script]).await;
        // Triggers would rewrite the rows.
        let restore =
            format!("SET session_replication_role = replica; {rows}; RESET session_replication_role");
        client.batch_execute(&restore).await.unwrap();
        assert_keyed_backlog(&windlass::open(&url).await.unwrap(), "orders").await;
    }
}

#[tokio::test]
async fn a_keyed_queue_of_format_5_keeps_its_order() {
    let rows = format!(
        "UPDATE windlass.queues SET max_per_key = 1 WHERE name = 'orders';
        INSERT INTO windlass.messages (queue, body, id, properties, due_at, message_key, turn) VALUES
            ('orders', '', 'a1', '{KEY_A}', '2023-11-14 22:13Z', 'a', 0),
            ('orders', '', 'a3', '{KEY_A}', '7020-07-20 22:14Z', 'a', 2),
            ('orders', '', 'a2', '{KEY_A}', '7020-07-20 22:13Z', 'a', 1),
            ('orders', '', 'b1', '{KEY_B}', '7020-07-20 22:13Z', 'b', 1);
        UPDATE windlass.messages SET attempt = 2, leased_until = '2023-11-14 22:14Z', delivery = 41, unsettled = 1
        WHERE id = 'a1';
        INSERT INTO windlass.notes VALUES ('orders', '2023-11-14 22:14Z', 2, 'a'), ('orders', '2023-11-14 22:13Z', 4, 'b')"
    );
    assert_restored_backlog("stored_keyed", &rows).await;
}

#[tokio::test]
async fn an_interrupted_conversion_of_format_5_is_finished() {
    let rows = format!(
        "UPDATE windlass.queues SET max_per_key = 1, is_converting = true WHERE name = 'orders';
        INSERT INTO windlass.messages (queue, body, id, properties, due_at, message_key, turn) VALUES
            ('orders', '', 'a1', '{KEY_A}', '2023-11-14 22:13Z', NULL, NULL),
            ('orders', '', 'a2', '{KEY_A}', '2023-11-14 22:13Z', NULL, NULL),
            ('orders', '', 'a3', '{KEY_A}', '7020-07-20 22:13Z', 'a', 1),
            ('orders', '', 'b1', '{KEY_B}', '7020-07-20 22:13Z', 'b', 1);
        UPDATE windlass.messages SET attempt = 2, leased_until = '2023-11-14 22:14Z', delivery = 41, unsettled = 1
        WHERE id = 'a1';
        INSERT INTO windlass.notes VALUES
            ('orders', '-infinity', 2, NULL), ('orders', '2023-11-14 22:15Z', 3, 'a'), ('orders', '2023-11-14 22:15Z', 4, 'b')"
    );
    assert_restored_backlog("stored_converting", &rows).await;
}

#[tokio::test]
async fn a_keyed_queue_is_written_as_in_format_5() {
    // In hours, so 43,800,000 are the 5,000 years of a parked message.
    const ROWS: &str = "
        SELECT concat_ws(' ', id, message_key, turn, (extract(epoch FROM due_at - stored_at) / 3600)::int, properties)
        FROM windlass.messages ORDER BY number";
    const NOTES: &str = "
        SELECT concat_ws(' ', queue, id, (extract(epoch FROM notes.due_at - stored_at) / 3600)::int)
        FROM windlass.notes JOIN windlass.messages USING (queue, number, message_key) ORDER BY number";
    let long = "k".repeat(600);
    let hashed = "k".repeat(64) + "2d330bc98435ecd7cb32a036c14399b2ca5136f8e6f0bd5ccd2062cd04f2f944";
    for (name, script) in [("stored_parked_5", FORMAT_5), ("stored_parked", SCHEMA)] {
        let (broker, client) = database(name, &[script]).await;
        broker.create_keyed_queue("keyed", 1).await.unwrap();
        publish_keyed_backlog(&broker, "keyed").await;
        let queue =
            "SELECT concat_ws(' ', max_per_key, is_converting) FROM windlass.queues WHERE name = 'keyed'";
        assert_eq!(texts(&client, queue).await, ["1 f"]);
        assert_eq!(
            texts(&client, ROWS).await,
            [
                format!("a1 a 1 43800000 {KEY_A}"),
                format!("a2 a 1 43800000 {KEY_A}"),
                format!("a3 a 2 43800001 {KEY_A}"),
                format!("row parcels/a 1 43800000 {KEYED_OUTBOX_ROW}"),
                format!(r#"long {hashed} 1 43800000 {{"headers":{{"windlass-key":"{long}"}}}}"#),
            ]
        );
        assert_eq!(
            texts(&client, NOTES).await,
            ["keyed a1 0", "keyed a2 0", "keyed a3 1", "keyed row 0", "keyed long 0"]
        );

        let _unsettled = receive(&broker.source("keyed").await.unwrap()).await;
        let active = "SELECT id FROM windlass.messages WHERE turn = 0 AND due_at <= now() ORDER BY number";
        assert_eq!(texts(&client, active).await, ["a1", "row", "long"]);
    }
}

#[tokio::test]
async fn a_shared_limit_is_read_and_written_as_in_format_5() {
    const STORE: &str = "INSERT INTO windlass.limits VALUES ('payments', $1)";
    const LOAD: &str = "SELECT last_slot FROM windlass.limits WHERE name = 'payments'";
    for (name, script) in [("stored_limit_5", FORMAT_5), ("stored_limit", SCHEMA)] {
        let (broker, client) = database(name, &[script]).await;
        assert_limit_continues(
            &broker,
            async |slot| assert_eq!(client.execute(STORE, &[&slot]).await.unwrap(), 1),
            async || client.query_one(LOAD, &[]).await.unwrap().get(0),
        )
        .await;
    }
}

#[tokio::test]
async fn settlements_are_added_to_the_counters_of_format_5() {
    const STORE: &str = "INSERT INTO windlass.progress VALUES ('orders', 70, 20, 10, '2023-11-14 22:13Z')";
    const LOAD: &str = "SELECT concat_ws(' ', queue, settled, retried, dead_lettered) FROM windlass.progress
        WHERE updated_at > now() - interval '10 min'";
    for (name, script) in [("stored_progress_5", FORMAT_5), ("stored_progress", SCHEMA)] {
        let (broker, client) = database(name, &[script, STORE]).await;
        let _source = fail_three_times(&broker, "orders").await;
        until("the settlements are counted", async || texts(&client, LOAD).await == ["orders 73 22 11"])
            .await;
    }
}

#[tokio::test]
async fn a_dropped_message_is_marked_as_in_format_5() {
    let (broker, client) = database("stored_dropped", &[FORMAT_5]).await;
    drop_a_delivery(&broker).await;
    assert_eq!(row(&client).await.1, DROPPED);
}

#[tokio::test]
async fn a_priority_is_read_and_written_as_in_format_7() {
    let (url, client) = create("stored_priority", &[FORMAT_7]).await;
    let publish =
        "SELECT windlass.publish('orders', '', 'plain'), windlass.publish('orders', '', 'stored', $1)";
    client.execute(publish, &[&PRIORITY_9]).await.unwrap();
    let broker = windlass::open(&url).await.unwrap();
    broker.publish("orders", Message::new("").with_id("new").with_priority(9)).await.unwrap();
    assert_eq!(
        texts(&client, "SELECT properties::text FROM windlass.messages WHERE id = 'new'").await,
        [PRIORITY_9]
    );
    let messages = broker.browse("orders", 3).await.unwrap();
    assert_eq!(Vec::from_iter(messages.iter().map(Message::id)), ["stored", "new", "plain"]);
}

#[tokio::test]
async fn a_schedule_of_format_7_continues() {
    let (url, client) = create("stored_schedule", &[FORMAT_7]).await;
    let store = format!(
        "INSERT INTO windlass.keys VALUES ('orders', '{SCHEDULE_KEY}', to_timestamp({SCHEDULE_EXPIRY} / 1000.0))"
    );
    client.batch_execute(&store).await.unwrap();
    assert_schedule_continues(&windlass::open(&url).await.unwrap()).await;
}

#[tokio::test]
async fn a_retry_in_place_is_stored_as_in_format_8_while_it_waits() {
    let (broker, client) = database("stored_in_place", &[FORMAT_7]).await;
    let _running = wait_in_place(&broker).await;
    let attempts = async || texts(&client, "SELECT attempt::text FROM windlass.messages").await;
    until("it is stored", async || attempts().await == ["2"]).await;
    assert_retry_properties(&row(&client).await.1);
}
