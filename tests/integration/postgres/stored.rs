//! The schema and rows of [formats 2 and 4](crate::support::stored).

use std::time::Duration;

use tokio_postgres::Client;
use windlass::Broker;
use windlass::broker::{Once, Published};
use windlass::inbox::Inbox;
use windlass::postgres::SCHEMA;
use windlass::source::Nack;

use crate::released::SCHEMA as FORMAT_2;
use crate::support::receive;
use crate::support::stored::{
    AT, BODY, INBOX_KEY, OUTBOX_ROWS, PROPERTIES, assert_dead_letter, assert_order, assert_relayed, cause,
    dead_letter_properties, dead_lettered_at, nack_next, order, retry_properties,
};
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
async fn database(name: &str, scripts: &[&str]) -> (Broker, Client) {
    let server = shared_server().await;
    connect(&url(server)).await.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
    let url = format!("postgres://postgres@127.0.0.1:{}/{name}", server.port());
    let client = connect(&url).await;
    for script in scripts {
        client.batch_execute(script).await.unwrap();
    }
    client.batch_execute("INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq')").await.unwrap();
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
async fn the_schema_contains_those_of_formats_2_and_4() {
    let catalog = async |name, script| -> Vec<String> {
        let (_, client) = database(name, &[script]).await;
        client.query(CATALOG, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
    };
    let current = catalog("catalog_current", SCHEMA).await;
    for line in [catalog("catalog_2", FORMAT_2).await, catalog("catalog_4", FORMAT_4).await].concat() {
        assert!(current.contains(&line), "`{line}` is missing from {current:#?}");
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
