//! Publishing, settling and inspecting messages.

use std::time::Duration;

use windlass::source::{Cause, DeadLetter, Nack};
use windlass::{ErrorKind, Message};

use crate::support::{Logs, log_to, receive, until, until_some};
use crate::{connect, set_up, shared_server, start_server, url};

#[tokio::test]
async fn a_row_needs_only_a_queue_and_a_body() {
    let (broker, client, queue) = set_up("plain").await;
    let insert =
        format!(r#"INSERT INTO windlass.messages (queue, body) VALUES ('{queue}', '{{"count": 2}}')"#);
    client.batch_execute(&insert).await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!(&delivery.message.body()[..], br#"{"count": 2}"#);
    assert_eq!((delivery.message.id().len(), delivery.message.attempt()), (36, 1));
    source.nack(delivery.receipt, Nack::retry("test")).await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!(delivery.message.attempt(), 2);
    source.ack(delivery.receipt).await.unwrap();
    assert_eq!(broker.stats(&queue).await.unwrap().in_flight, Some(0));
}

#[tokio::test]
async fn a_row_with_invalid_properties_is_dead_lettered() {
    let (broker, client, queue) = set_up("invalid").await;
    let publish = "SELECT windlass.publish($1, 'a', properties => '{\"header\": {}}')";
    client.execute(publish, &[&queue]).await.unwrap();
    broker.publish(&queue, "b").await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    assert_eq!(&receive(&source).await.message.body()[..], b"b");
    let letters = format!("{queue}.dlq");
    let letter =
        until_some("the message is dead-lettered", async || broker.browse(&letters, 1).await.unwrap().pop())
            .await;
    assert_eq!(DeadLetter::of(&letter).unwrap().cause.code(), "invalid_properties");
}

#[tokio::test]
async fn a_kind_outside_the_headers_is_dead_lettered_with_a_warning() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (broker, client, queue) = set_up("misplaced").await;
    let publish = r#"SELECT windlass.publish($1, 'a', id => 'a', properties => '{"kind": "a"}')"#;
    client.execute(publish, &[&queue]).await.unwrap();
    broker.publish(&queue, "b").await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(broker.stats(&format!("{queue}.dlq")).await.unwrap().ready, 1);
    let [warning] = &logs.dead_letters()[..] else { panic!("{}", logs.text()) };
    let fields = format!(
        r#"queue="{queue}" dead_letter_queue="{queue}.dlq" id="a" attempt=1 cause=invalid_properties: "#
    );
    assert!(warning.starts_with(&fields) && warning.contains("`kind` is unknown"), "{warning}");
}

#[tokio::test]
async fn the_statement_of_the_guide_sets_a_kind() {
    let (broker, client, queue) = set_up("kind").await;
    let blocks = include_str!("../../../../docs/reference/postgres.md").split("```");
    let publish =
        blocks.filter_map(|block| block.strip_prefix("sql\n")).find(|sql| sql.contains("windlass-kind"));
    client.batch_execute(&publish.unwrap().replace("'orders'", &format!("'{queue}'"))).await.unwrap();
    let message = receive(&broker.source(&queue).await.unwrap()).await.message;
    assert_eq!((message.kind(), &message.body()[..]), (Some("order.created"), &br#"{"item": "lamp"}"#[..]));
}

#[tokio::test]
async fn texts_with_a_nul_character_arrive_unchanged() {
    let (broker, _, queue) = set_up("nul").await;
    broker.publish(&queue, Message::new("").with_header("text", "a\0b")).await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    let delivery = receive(&source).await;
    let cause = Cause::new("test").with_detail("c\0d");
    source.nack(delivery.receipt, Nack::dead_letter(cause.clone())).await.unwrap();
    let letter = &broker.browse(&format!("{queue}.dlq"), 1).await.unwrap()[0];
    assert_eq!(letter.headers().get("text").unwrap().as_str(), Some("a\0b"));
    assert_eq!(DeadLetter::of(letter).unwrap().cause, cause);
}

#[tokio::test]
async fn a_message_can_have_the_longest_delay() {
    let (broker, _, queue) = set_up("longest-delay").await;
    broker.publish_after(&queue, "{}", Duration::MAX).await.unwrap();
    assert_eq!(broker.stats(&queue).await.unwrap().delayed, Some(1));
}

#[tokio::test]
async fn a_late_settlement_changes_nothing() {
    let (broker, client, queue) = set_up("late").await;
    let late = broker.source(&queue).await.unwrap();
    for settlement in ["ack", "retry", "dead-letter", "requeue", "extend"] {
        broker.publish(&queue, Message::new("").with_id(settlement)).await.unwrap();
        let receipt = receive(&late).await.receipt;
        // The lease ends earlier than its consumer expects.
        let expire = "UPDATE windlass.messages SET leased_until = now() WHERE queue = $1";
        client.execute(expire, &[&queue]).await.unwrap();
        // A new source asks for messages at once.
        let source = broker.source(&queue).await.unwrap();
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.unsettled_deliveries(), 1);
        let row = async || -> String {
            let row = "SELECT message::text FROM windlass.messages AS message WHERE queue = $1";
            client.query_one(row, &[&queue]).await.unwrap().get(0)
        };
        let before = row().await;
        let settled = match settlement {
            "ack" => late.ack(receipt).await,
            "retry" => late.nack(receipt, Nack::retry("")).await,
            "dead-letter" => late.nack(receipt, Nack::dead_letter("")).await,
            "requeue" => late.nack(receipt, Nack::requeue_now("")).await,
            _ => late.extend(&receipt).await,
        };
        assert_eq!(settled.unwrap_err().kind(), ErrorKind::Stale, "{settlement}");
        assert_eq!(row().await, before, "{settlement}");
        source.ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn a_message_can_be_extended_and_retried_in_one_batch() {
    let (broker, _, queue) = set_up("batch").await;
    broker.publish(&queue, "").await.unwrap();
    broker.publish(&queue, "").await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    let (first, second) = (receive(&source).await, receive(&source).await);
    // While this one is sent, the next batch grows.
    drop(source.extend(&first.receipt));
    let extended = source.extend(&second.receipt);
    source.nack(second.receipt, Nack::retry("test")).await.unwrap();
    extended.await.unwrap();
    assert_eq!(receive(&source).await.message.attempt(), 2);
}

#[tokio::test]
async fn requeued_messages_keep_their_place_and_their_counts() {
    let (broker, _, queue) = set_up("requeued").await;
    for id in ["a", "b"] {
        broker.publish(&queue, Message::new("").with_id(id)).await.unwrap();
    }
    for _ in 0..3 {
        let source = broker.source(&queue).await.unwrap();
        let message = receive(&source).await.message;
        assert_eq!((message.id(), message.attempt(), message.unsettled_deliveries()), ("a", 1, 0));
        source.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_late_ack_does_not_delete_a_message_of_new_tables() {
    let server = start_server().await;
    let (broker, client) = (windlass::open(&url(&server)).await.unwrap(), connect(&url(&server)).await);
    broker.create_queue("orders").await.unwrap();
    let (old, new) = (broker.source("orders").await.unwrap(), broker.source("orders").await.unwrap());
    broker.publish("orders", "old").await.unwrap();
    let late = receive(&old).await;
    client.batch_execute("DROP SCHEMA windlass CASCADE").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "new").await.unwrap();
    let delivery = receive(&new).await;
    assert_eq!(old.ack(late.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    new.ack(delivery.receipt).await.unwrap();
}

#[tokio::test]
async fn a_cause_can_have_characters_that_the_database_lacks() {
    let port = shared_server().await.port();
    let create = "CREATE DATABASE latin ENCODING 'LATIN1' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'";
    connect(&url(shared_server().await)).await.batch_execute(create).await.unwrap();
    let broker = windlass::open(&format!("postgres://postgres@127.0.0.1:{port}/latin")).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let cause = Cause::new("test").with_detail("unknown city “Łódź” 😀");
    let receipt = receive(&source).await.receipt;
    source.nack(receipt, Nack::dead_letter(cause.clone())).await.unwrap();
    let letter = &broker.browse("orders.dlq", 1).await.unwrap()[0];
    assert_eq!(DeadLetter::of(letter).unwrap().cause, cause);
}

#[tokio::test]
async fn an_ack_does_not_depend_on_the_default_isolation() {
    let server = start_server().await;
    let url = url(&server);
    let strict = format!("{url}?options=-c%20default_transaction_isolation%3Dserializable");
    let broker = windlass::open(&strict).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    let (locking, watching) = (connect(&url).await, connect(&url).await);
    locking.batch_execute("BEGIN; LOCK TABLE windlass.messages").await.unwrap();
    let acked = tokio::spawn(source.ack(delivery.receipt));
    let waits = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%DELETE%'";
    until("the ack waits", async || !watching.query(waits, &[]).await.unwrap().is_empty()).await;
    // A renewal of the lease does the same.
    let renew = "UPDATE windlass.messages SET leased_until = leased_until + interval '1 s'; COMMIT";
    locking.batch_execute(renew).await.unwrap();
    acked.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_row_can_have_null_as_its_properties() {
    let (broker, client, queue) = set_up("null").await;
    let insert = "INSERT INTO windlass.messages (queue, body, properties) VALUES ($1, 'a', 'null')";
    client.execute(insert, &[&queue]).await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "a");
}
