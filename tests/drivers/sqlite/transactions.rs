//! Transactions of an application that publish and ack.

use std::sync::Arc;

use bytes::Bytes;
use rusqlite::types::Value;
use tokio::sync::mpsc;
use windlass::codec::Raw;
use windlass::source::{DeadLetter, SourceOptions};
use windlass::sqlite::{SCHEMA, claim};
use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::{Logs, bounded, log_to, receive, until};
use crate::{File, ids, set_up};

const ACK: &str = "INSERT INTO windlass_ack VALUES (?1)";

#[tokio::test]
async fn only_a_committed_transaction_publishes() {
    let file = File::new();
    file.execute(&format!("{SCHEMA}{SCHEMA} INSERT INTO windlass_queues (name) VALUES ('orders')"));
    let source = file.open("").await.source("orders").await.unwrap();
    let (delivery, ()) = tokio::join!(receive(&source), async {
        file.execute(
            "BEGIN; INSERT INTO windlass_publish (queue, body) VALUES ('orders', 'undone'); ROLLBACK;
            BEGIN;
            INSERT INTO windlass_publish (queue, body, delay_seconds) VALUES ('orders', 'later', 3600);
            INSERT INTO windlass_publish (queue, body, id, properties, delay_seconds)
            VALUES ('orders', 'lämp', 7, '{\"headers\": {\"tenant\": \"acme\"}}', NULL);
            COMMIT",
        );
    });
    let message = delivery.message;
    assert_eq!((message.id(), &**message.body()), ("7", "lämp".as_bytes()));
    assert_eq!(message.headers().get("tenant").unwrap().as_str(), Some("acme"));
    assert_eq!(file.select::<i64>("SELECT count(*) FROM windlass_messages WHERE delay = 3600000"), 1);
    assert_eq!(file.select::<i64>("SELECT count(*) FROM windlass_messages"), 2);
}

#[tokio::test]
async fn a_wrong_publish_fails_with_the_fix_even_if_conflicts_are_ignored() {
    let (file, _broker) = set_up().await;
    for (values, fix) in [
        ("'missing', 'a', 0", "`create_queue`"),
        ("NULL, 'a', 0", "`create_queue`"),
        ("'orders', NULL, 0", "pass a text or a blob"),
        ("'orders', 'a', '5 minutes'", "pass a number"),
    ] {
        let insert =
            format!("INSERT OR IGNORE INTO windlass_publish (queue, body, delay_seconds) VALUES ({values})");
        let text = file.connect().execute(&insert, []).unwrap_err().to_string();
        assert!(text.contains(fix), "{values}: {text}");
    }
}

#[tokio::test]
async fn values_of_any_type_arrive_also_from_a_database_in_utf_16() {
    let file = File::new();
    file.execute("PRAGMA encoding = 'UTF-16'; CREATE TABLE shipments (item)");
    let broker = file.open("").await;
    broker.create_queue("orders").await.unwrap();
    let insert = "INSERT INTO windlass_publish (queue, body, id, properties) VALUES ('orders', ?1, ?1, ?2)";
    file.connect().execute(insert, ("bad", "{")).unwrap();
    let source = broker.source("orders").await.unwrap();
    for (value, body, id) in [
        (Value::Text("ä".into()), "ä".as_bytes(), "ä"),
        (Value::Blob(vec![0, 255]), &[0, 255], "00ff"),
        (Value::Integer(7), b"7", "7"),
        (Value::Real(0.5), b"0.5", "0.5"),
    ] {
        file.connect().execute(insert, (value, Value::Null)).unwrap();
        let message = receive(&source).await.message;
        assert_eq!((&**message.body(), message.id()), (body, id));
    }
    until("the bad one is dead-lettered", async || ids(&broker, "orders.dlq").await == ["bad"]).await;
    let letter = DeadLetter::of(&broker.browse("orders.dlq", 1).await.unwrap()[0]).unwrap();
    assert!(letter.cause.to_string().contains("invalid_properties"));
}

#[tokio::test]
async fn text_that_is_not_utf_8_loses_no_byte() {
    let (file, broker) = set_up().await;
    file.execute(
        r#"INSERT INTO windlass_messages (queue, body, id, properties, due_at) VALUES
        ('orders', 'a', 'bad', '{"correlation_id": "caf' || CAST(x'e9' AS TEXT) || '"}', 0),
        ('orders', 'a', x'61fe', NULL, 0), ('orders', 'a', x'61ff', NULL, 0)"#,
    );
    let source = broker.source("orders").await.unwrap();
    for id in [r"a\xfe", r"a\xff"] {
        assert_eq!(receive(&source).await.message.id(), id);
    }
    until("the bad one is dead-lettered", async || ids(&broker, "orders.dlq").await == ["bad"]).await;
}

#[tokio::test]
async fn a_kind_outside_the_headers_is_dead_lettered_and_logged() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (file, broker) = set_up().await;
    file.execute(
        r#"INSERT INTO windlass_publish (queue, body, id, properties) VALUES ('orders', 'a', 'a', '{"kind": "a"}')"#,
    );
    broker.publish("orders", "b").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(ids(&broker, "orders.dlq").await, ["a"]);
    let [warning] = &logs.dead_letters()[..] else { panic!("{}", logs.text()) };
    assert!(
        warning.starts_with(
            r#"queue="orders" dead_letter_queue="orders.dlq" id="a" attempt=1 cause=invalid_properties: "#
        ),
        "{warning}"
    );
}

#[tokio::test]
async fn the_statement_of_the_guide_sets_a_kind() {
    let (file, broker) = set_up().await;
    let mut guide = include_str!("../../../docs/reference/sqlite.md").lines();
    let insert = guide.find(|line| line.starts_with("INSERT") && line.contains("windlass-kind")).unwrap();
    file.connect().execute(insert, ("orders", "lamp")).unwrap();
    let message = receive(&broker.source("orders").await.unwrap()).await.message;
    assert_eq!((message.kind(), &message.body()[..]), (Some("order.created"), &b"lamp"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claimed_message_is_retried_until_its_handler_commits() {
    let (file, broker) = set_up().await;
    file.execute("CREATE TABLE effects (attempt)");
    broker.publish("orders", "lamp").await.unwrap();
    let file = Arc::new(file);
    let database = Arc::clone(&file);
    let handle = move |_: Bytes, context: Context| {
        let connection = database.connect();
        connection.execute_batch("BEGIN").unwrap();
        connection.execute(ACK, [claim(&context).unwrap()]).unwrap();
        connection.execute("INSERT INTO effects VALUES (?1)", [context.attempt()]).unwrap();
        connection.execute_batch(if context.attempt() == 1 { "ROLLBACK" } else { "COMMIT" }).unwrap();
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let consumer =
        QueueConsumer::with_codec(broker.source("orders").await.unwrap(), Raw, handle).start().unwrap();
    until("the message is gone", async || file.select::<i64>("SELECT count(*) FROM windlass_messages") == 0)
        .await;
    assert_eq!(consumer.stop().await.stats.acked, 1);
    assert_eq!(file.select::<String>("SELECT group_concat(attempt) FROM effects"), "2");
}

#[tokio::test]
async fn only_the_claim_of_the_current_delivery_acks_and_only_once() {
    let (file, broker) = set_up().await;
    broker.publish("orders", "lamp").await.unwrap();
    let (claims, mut claimed) = mpsc::unbounded_channel();
    let mut start = async || {
        let claims = claims.clone();
        let handle = move |_: Bytes, context: Context| {
            claims.send(claim(&context).unwrap()).unwrap();
            std::future::pending::<Result<(), HandlerError>>()
        };
        let source = file.open("").await.source("orders").await.unwrap();
        let consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(1).start().unwrap();
        (bounded("a claim", claimed.recv()).await.unwrap(), consumer)
    };
    let (stale, _first) = start().await;
    file.execute("UPDATE windlass_leases SET ends_at = 1");
    let (current, _second) = start().await;
    let is_accepted = [&stale, "1", "", &current, &current].map(|claim| {
        let Err(error) = file.connect().execute(ACK, [claim]) else { return true };
        assert!(error.to_string().contains("acked or delivered again"), "{claim}: {error}");
        false
    });
    assert_eq!(is_accepted, [false, false, false, true, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claimed_message_is_discarded_whether_or_not_its_handler_has_committed() {
    let (file, broker) = set_up().await;
    for end in ["ROLLBACK", "COMMIT"] {
        broker.publish("orders", end).await.unwrap();
    }
    let file = Arc::new(file);
    let database = Arc::clone(&file);
    let handle = move |end: Bytes, context: Context| {
        let connection = database.connect();
        connection.execute_batch("BEGIN").unwrap();
        connection.execute(ACK, [claim(&context).unwrap()]).unwrap();
        connection.execute_batch(str::from_utf8(&end).unwrap()).unwrap();
        std::future::ready(Err::<(), _>(HandlerError::terminal("declined")))
    };
    let options = SourceOptions::default().with_discard_dead_letters(true);
    let source = broker.source_with("orders", &options).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, Raw, handle).start().unwrap();
    until("both have ended", async || consumer.stats().dead_lettered + consumer.stats().not_settled >= 2)
        .await;
    assert_eq!(consumer.stop().await.stats.dead_lettered, 2);
    assert_eq!(file.select::<i64>("SELECT count(*) FROM windlass_messages"), 0);
}
