//! The limits for the age and the number of dead letters.

use tokio_postgres::Client;
use windlass::Message;
use windlass::source::Nack;

use crate::support::stored::{AT, dead_letter_properties};
use crate::support::{Logs, log_to, receive, until};
use crate::{connect, migrate, new_database, released, upgrade};

async fn until_left(client: &Client, queue: &str, ids: &[&str]) {
    let select = "SELECT id FROM windlass.messages WHERE queue = $1 ORDER BY due_at, number";
    until(&format!("{ids:?} are left"), async || {
        client
            .query(select, &[&queue])
            .await
            .unwrap()
            .iter()
            .map(|row| row.get::<_, &str>(0))
            .eq(ids.iter().copied())
    })
    .await;
}

#[tokio::test]
async fn the_oldest_dead_letters_go_first_with_a_new_or_a_migrated_schema_and_the_least_grants() {
    for (name, script, readable) in [
        ("limited", windlass::postgres::SCHEMA, ""),
        (
            "limited_old",
            released::SCHEMA,
            "(number, queue, body, id, properties, due_at, attempt, leased_until, delivery, unsettled)",
        ),
    ] {
        let (user, url) = new_database(name).await;
        let client = connect(&url).await;
        let fill = format!(
            "{script}; INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq');
            GRANT USAGE ON SCHEMA windlass TO {name}; GRANT SELECT ON windlass.queues TO {name};
            GRANT SELECT {readable}, UPDATE, DELETE ON windlass.messages TO {name};
            INSERT INTO windlass.messages (queue, body, id) SELECT 'orders.dlq', 'a', generate_series(1, 2500);
            INSERT INTO windlass.messages (queue, body, id) VALUES ('orders', 'a', 'new')"
        );
        client.batch_execute(&fill).await.unwrap();
        upgrade(&url).await.unwrap();
        let broker = windlass::open(&format!("{user}?dead_letter_max_messages=2")).await.unwrap();
        let source = broker.source("orders").await.unwrap();
        until_left(&client, "orders.dlq", &["2499", "2500"]).await;
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
        until_left(&client, "orders.dlq", &["2500", "new"]).await;
    }
}

#[tokio::test]
async fn the_age_counts_from_the_death_and_a_dead_letter_in_flight_stays() {
    let (_, url) = new_database("aged").await;
    let (client, logs) = (migrate(&url).await, Logs::default());
    let _logging = log_to(logs.clone());
    let fill = "INSERT INTO windlass.messages (queue, body, id, due_at, leased_until) VALUES
        ('orders', 'a', 'late', now() - interval '9 days', '-infinity'),
        ('orders.dlq', 'a', 'in flight', now() - interval '4 days', now() + interval '1 h'),
        ('orders.dlq', 'a', 'old', now() - interval '49 h', '-infinity'),
        ('orders.dlq', 'a', 'young', now() - interval '47 h', '-infinity')";
    client.batch_execute(fill).await.unwrap();
    windlass::open(&url).await.unwrap().source("orders").await.unwrap().close().await.unwrap();
    until_left(&client, "orders.dlq", &["in flight", "old", "young"]).await;

    let limited = format!("{url}?dead_letter_max_age_days=2&dead_letter_max_messages=10");
    let broker = windlass::open(&limited).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    until_left(&client, "orders.dlq", &["in flight", "young", "late"]).await;
    until("the log has the deletion", async || logs.count("(1 exceeded `dead_letter_max_age_days`)") == 1)
        .await;
    source.close().await.unwrap();
    until_left(&client, "orders.dlq", &["in flight", "young", "late"]).await;
}

#[tokio::test]
async fn the_dead_letters_of_a_topic_have_the_same_limits() {
    let (_, url) = new_database("limited_topic").await;
    let client = migrate(&url).await;
    let broker = windlass::open(&format!("{url}?dead_letter_max_messages=1")).await.unwrap();
    let subscriber = broker.subscribe("news").await.unwrap();
    for id in ["a", "b"] {
        broker.broadcast("news", Message::new("{}").with_id(id)).await.unwrap();
        subscriber.nack(receive(&subscriber).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    until_left(&client, "news.dlq", &["b"]).await;
}

#[tokio::test]
async fn a_dead_letter_that_was_moved_keeps_its_age() {
    let (_, url) = new_database("moved").await;
    let client = migrate(&url).await;
    let insert = "INSERT INTO windlass.messages (queue, body, id, properties) VALUES
        ('orders.dlq', 'a', 'young', '{\"headers\": {\"a\": \"\\u0000\"}}'), ('orders.dlq', 'a', 'old', $1::text::json)";
    client.execute(insert, &[&dead_letter_properties("orders", 3, AT)]).await.unwrap();
    let broker = windlass::open(&format!("{url}?dead_letter_max_age_days=30")).await.unwrap();
    let _source = broker.source("orders").await.unwrap();
    until_left(&client, "orders.dlq", &["young"]).await;
}
