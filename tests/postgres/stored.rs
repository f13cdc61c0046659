//! The schema and rows of [format 2](crate::support::stored).

use std::time::Duration;

use tokio_postgres::Client;
use windlass::Broker;
use windlass::postgres::SCHEMA;
use windlass::source::Nack;

use crate::released::SCHEMA as FORMAT_2;
use crate::support::receive;
use crate::support::stored::{
    AT, BODY, PROPERTIES, assert_dead_letter, assert_order, cause, dead_letter_properties, dead_lettered_at,
    nack_next, order, retry_properties,
};
use crate::{connect, shared_server, url};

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
async fn the_schema_contains_that_of_format_2() {
    let catalog = async |name, script| -> Vec<String> {
        let (_, client) = database(name, &[script]).await;
        client.query(CATALOG, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
    };
    let current = catalog("catalog_current", SCHEMA).await;
    for line in catalog("catalog_released", FORMAT_2).await {
        assert!(current.contains(&line), "`{line}` is missing from {current:#?}");
    }
}

#[tokio::test]
async fn rows_of_format_2_are_read_whichever_version_created_the_schema() {
    for (name, scripts) in
        [("old", &[FORMAT_2][..]), ("upgraded", &[FORMAT_2, SCHEMA]), ("shared", &[SCHEMA, FORMAT_2])]
    {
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
