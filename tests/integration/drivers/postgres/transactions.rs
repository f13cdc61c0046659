//! Acks and publishes in the transaction of a handler.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;
use windlass::postgres::{Postgres, claim};
use windlass::source::{Delivery, Nack};
use windlass::transaction::{PublishExt, Row};
use windlass::{Context, ErrorKind, Message, MessageSource, Queue};

use crate::support::{receive, until_some};
use crate::{connect, set_up, shared_server, url};

/// A queue, its source, and the client of a handler.
struct Handling {
    broker: windlass::Broker,
    source: Arc<dyn MessageSource>,
    client: Client,
    queue: String,
}

const ACK: &str = "SELECT windlass.ack($1)";

impl Handling {
    async fn start(name: &str, lease: u64) -> Self {
        let (_, client, queue) = set_up(name).await;
        let settings =
            Postgres::from_url(&url(shared_server().await)).unwrap().lease(Duration::from_secs(lease));
        let broker = settings.connect().await.unwrap();
        let source = broker.source(&queue).await.unwrap();
        client.batch_execute(&format!("CREATE TABLE \"{queue}\" (effect text)")).await.unwrap();
        Self { broker, source, client, queue }
    }

    async fn receive(&self) -> (Delivery, String) {
        let delivery = until_some("a message arrives", async || self.source.receive().await.ok()).await;
        let claim = claim(&Context::new(delivery.message.clone(), CancellationToken::new())).unwrap();
        (delivery, claim)
    }

    fn insert(&self) -> String {
        format!("INSERT INTO \"{}\" VALUES ('done')", self.queue)
    }

    async fn effects(&self) -> usize {
        self.client.query(&format!("SELECT FROM \"{}\"", self.queue), &[]).await.unwrap().len()
    }

    /// Returns the number of rows that the queue has left.
    async fn rows(&self) -> usize {
        let rows = "SELECT FROM windlass.messages WHERE queue = $1";
        self.client.query(rows, &[&self.queue]).await.unwrap().len()
    }
}

#[tokio::test]
async fn the_writes_and_the_ack_of_a_handler_are_committed_together() {
    let mut handling = Handling::start("commit", 30).await;
    for settlement in ["ack", "extend and retry", "dead-letter", "requeue"] {
        handling.broker.publish(&handling.queue, "a").await.unwrap();
        let (Delivery { receipt, .. }, claim) = handling.receive().await;
        let insert = handling.insert();
        let transaction = handling.client.transaction().await.unwrap();
        transaction.execute(ACK, &[&claim]).await.unwrap();
        transaction.execute(&insert, &[]).await.unwrap();
        transaction.commit().await.unwrap();
        // The message is done, even if the handler fails after its commit.
        match settlement {
            "ack" => handling.source.ack(receipt).await.unwrap(),
            "dead-letter" => handling.source.nack(receipt, Nack::dead_letter("test")).await.unwrap(),
            "requeue" => handling.source.nack(receipt, Nack::requeue_now("test")).await.unwrap(),
            _ => {
                handling.source.extend(&receipt).await.unwrap();
                handling.source.nack(receipt, Nack::retry("test")).await.unwrap();
            }
        }
        assert_eq!(handling.rows().await, 0, "{settlement}");
    }
    assert_eq!(handling.effects().await, 4);
    assert_eq!(handling.broker.stats(&format!("{}.dlq", handling.queue)).await.unwrap().ready, 0);
}

#[tokio::test]
async fn a_rolled_back_handler_is_retried() {
    let mut handling = Handling::start("rollback", 30).await;
    handling.broker.publish(&handling.queue, "a").await.unwrap();
    for attempt in 1..=3 {
        let (Delivery { receipt, message }, claim) = handling.receive().await;
        assert_eq!((message.attempt(), message.unsettled_deliveries()), (attempt, 0));
        let insert = handling.insert();
        let transaction = handling.client.transaction().await.unwrap();
        transaction.execute(ACK, &[&claim]).await.unwrap();
        transaction.execute(&insert, &[]).await.unwrap();
        // The rollback takes place while the message is settled.
        drop(transaction);
        match attempt {
            1 => handling.source.nack(receipt, Nack::retry("test")).await.unwrap(),
            // The handler forgot its commit, and reports a success.
            _ => {
                let error = handling.source.ack(receipt).await.unwrap_err();
                assert!(
                    error.kind() == ErrorKind::Stale && error.to_string().contains("windlass.ack"),
                    "{error}"
                );
            }
        }
    }
    assert_eq!((handling.effects().await, handling.rows().await), (0, 1));
}

#[tokio::test]
async fn an_open_transaction_keeps_its_message_and_holds_up_no_other() {
    let handling = Handling::start("open", 4).await;
    handling.broker.publish(&handling.queue, Message::new("").with_id("locked")).await.unwrap();
    let (locked, claim) = handling.receive().await;
    let (url, insert) = (url(shared_server().await), handling.insert());
    let mut handler = connect(&url).await;
    let transaction = handler.transaction().await.unwrap();
    transaction.execute(ACK, &[&claim]).await.unwrap();
    transaction.execute(&insert, &[]).await.unwrap();

    // The lease cannot be renewed, and yet no other consumer gets the message.
    let other = handling.broker.source(&handling.queue).await.unwrap();
    let expired = "SELECT FROM windlass.messages WHERE queue = $1 AND leased_until < now()";
    until_some("the lease ends", async || {
        handling.source.extend(&locked.receipt).await.unwrap();
        handling.client.query_opt(expired, &[&handling.queue]).await.unwrap()
    })
    .await;
    for id in ["ack", "retry", "dead-letter", "requeue"] {
        handling.broker.publish(&handling.queue, Message::new("").with_id(id)).await.unwrap();
        let delivery = receive(&other).await;
        assert_eq!(delivery.message.id(), id);
        match id {
            "ack" => other.ack(delivery.receipt).await.unwrap(),
            "retry" => {
                other.nack(delivery.receipt, Nack::retry_after(Duration::from_secs(60), "")).await.unwrap()
            }
            "dead-letter" => other.nack(delivery.receipt, Nack::dead_letter("")).await.unwrap(),
            _ => {
                other.nack(delivery.receipt, Nack::requeue_now("")).await.unwrap();
                other.ack(receive(&other).await.receipt).await.unwrap();
            }
        }
    }
    other.close().await.unwrap();

    // The handler reports a success, and its transaction is never committed.
    let error = handling.source.ack(locked.receipt).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Stale && error.to_string().contains("open transaction"), "{error}");
    drop(transaction);
    drop(handler);
    let (again, _) = handling.receive().await;
    assert_eq!((again.message.id(), again.message.attempt()), ("locked", 1));
    assert_eq!(handling.effects().await, 0);
}

#[tokio::test]
async fn a_stale_claim_makes_the_transaction_fail() {
    let mut handling = Handling::start("stale-claim", 30).await;
    handling.broker.publish(&handling.queue, "a").await.unwrap();
    let (first, old) = handling.receive().await;
    handling.source.nack(first.receipt, Nack::requeue_now("test")).await.unwrap();
    let (_second, _) = handling.receive().await;
    let transaction = handling.client.transaction().await.unwrap();
    let error = transaction.execute(ACK, &[&old]).await.unwrap_err();
    assert!(error.as_db_error().unwrap().message().contains("stale"), "{error:?}");
    drop(transaction);
    assert_eq!(handling.rows().await, 1);
}

#[tokio::test]
async fn a_claim_needs_a_message_from_postgresql() {
    let error = claim(&Context::new(Message::new(""), CancellationToken::new())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}

#[tokio::test]
async fn a_message_is_published_when_its_transaction_is_committed() {
    let (broker, mut client, queue) = set_up("outbox").await;
    for commits in [false, true] {
        let transaction = client.transaction().await.unwrap();
        let publish = "SELECT windlass.publish($1, $2, properties => $3)";
        let properties = r#"{"headers": {"tenant": "acme"}}"#;
        transaction.execute(publish, &[&queue, &&b"order"[..], &properties]).await.unwrap();
        assert_eq!(broker.stats(&queue).await.unwrap().ready, 0);
        match commits {
            true => transaction.commit().await.unwrap(),
            false => transaction.rollback().await.unwrap(),
        }
        assert_eq!(broker.stats(&queue).await.unwrap().ready, u64::from(commits));
    }
    let message = &broker.browse(&queue, 10).await.unwrap()[0];
    assert_eq!(
        (&message.body()[..], message.headers().get("tenant").unwrap().as_str()),
        (&b"order"[..], Some("acme"))
    );
}

#[tokio::test]
async fn sql_publishes_a_message_with_a_delay() {
    let (broker, client, queue) = set_up("later").await;
    let publish = "SELECT windlass.publish($1, $2, delay_seconds => 60)";
    client.execute(publish, &[&queue, &&b"order"[..]]).await.unwrap();
    let stats = broker.stats(&queue).await.unwrap();
    assert_eq!((stats.ready, stats.delayed), (0, Some(1)));
}

#[tokio::test]
async fn a_handler_that_locks_its_message_for_longer_than_the_lease_is_retried_with_the_next_attempt() {
    let handling = Handling::start("long", 1).await;
    handling.broker.publish(&handling.queue, "a").await.unwrap();
    let (Delivery { receipt, .. }, claim) = handling.receive().await;
    let mut handler = connect(&url(shared_server().await)).await;
    let transaction = handler.transaction().await.unwrap();
    transaction.execute(ACK, &[&claim]).await.unwrap();
    let has_lease = async |comparison| {
        let query =
            format!("SELECT FROM windlass.messages WHERE queue = $1 AND leased_until {comparison} now()");
        handling.client.query_opt(&query, &[&handling.queue]).await.unwrap()
    };
    until_some("the lease ends", async || {
        handling.source.extend(&receipt).await.unwrap();
        has_lease("<").await
    })
    .await;
    transaction.rollback().await.unwrap();

    // Another consumer fetches between the rollback and the retry.
    let other = handling.broker.source(&handling.queue).await.unwrap();
    let (again, ()) = tokio::join!(receive(&other), async {
        until_some("the other consumer has fetched", || has_lease(">")).await;
        handling.source.nack(receipt, Nack::retry("test")).await.unwrap();
        handling.source.close().await.unwrap();
    });
    assert_eq!((again.message.attempt(), again.message.unsettled_deliveries()), (2, 0));
}

#[tokio::test]
async fn a_typed_message_commits_with_its_kind_key_delay_and_priority() {
    let (broker, mut client, queue) = set_up("typed").await;
    let jobs = Queue::<u32>::new("").with_kind("mail").named(queue.clone());
    let transaction = client.transaction().await.unwrap();
    transaction.publish(jobs.row(&0).unwrap().with_priority(9)).await.unwrap();
    transaction.rollback().await.unwrap();

    let transaction = client.transaction().await.unwrap();
    transaction.publish(Row::new(&queue, "1").unwrap()).await.unwrap();
    transaction.publish(jobs.row(&2).unwrap().with_key("ada").with_priority(5)).await.unwrap();
    transaction.publish_after(jobs.row(&3).unwrap().with_priority(9), Duration::MAX).await.unwrap();
    assert_eq!(broker.stats(&queue).await.unwrap().ready, 0);
    transaction.commit().await.unwrap();
    let stats = broker.stats(&queue).await.unwrap();
    assert_eq!((stats.ready, stats.delayed), (2, Some(1)));

    let message = receive(&broker.source(&queue).await.unwrap()).await.message;
    assert_eq!((&message.body()[..], message.kind()), (&b"2"[..], Some("mail")));
    assert_eq!((message.key().as_deref(), message.priority()), (Some("ada"), Some(5)));

    let transaction = client.transaction().await.unwrap();
    let error = transaction.publish(Row::new("missing", "1").unwrap()).await.unwrap_err();
    assert!(error.as_db_error().unwrap().message().contains("missing"), "{error:?}");
}
