//! Publishes in a transaction of rusqlite.

use std::time::Duration;

use windlass::outbox::Outbox;
use windlass::transaction::{PublishExt, Row};
use windlass::{ErrorKind, Message, Queue};

use crate::set_up;
use crate::support::receive;

const MAILS: Queue<u32> = Queue::new("orders").with_kind("mail");

#[tokio::test]
async fn a_typed_message_commits_with_its_kind_key_delay_and_priority() {
    let (file, broker) = set_up().await;
    let mut database = rusqlite::Connection::open(file.path()).unwrap();
    let transaction = database.transaction().unwrap();
    transaction.publish(MAILS.row(&0).unwrap().with_priority(9)).unwrap();
    transaction.rollback().unwrap();

    let transaction = database.transaction().unwrap();
    transaction.publish(Row::new("orders", "1").unwrap()).unwrap();
    transaction.publish(MAILS.row(&2).unwrap().with_key("ada").with_priority(5)).unwrap();
    transaction.publish_after(MAILS.row(&3).unwrap().with_priority(9), Duration::MAX).unwrap();
    let error = transaction.publish(Row::new("missing", "4").unwrap()).unwrap_err();
    assert!(error.to_string().contains("queue"), "{error}");
    transaction.commit().unwrap();
    let stats = broker.stats("orders").await.unwrap();
    assert_eq!((stats.ready, stats.delayed), (2, Some(1)));

    let message = receive(&broker.source("orders").await.unwrap()).await.message;
    assert_eq!((&message.body()[..], message.kind()), (&b"2"[..], Some("mail")));
    assert_eq!((message.key().as_deref(), message.priority()), (Some("ada"), Some(5)));
}

#[test]
fn a_key_means_the_same_on_a_row_of_an_outbox_as_on_its_message() {
    let (outbox, message) = (Outbox::new("outbox"), Message::new("lamp"));
    let early = outbox.row("parcels", message.clone().with_key(7).with_priority(5)).unwrap();
    let late = outbox.row("parcels", message).unwrap().with_key(7).with_priority(5);
    let read = |row: Row| serde_json::from_str::<serde_json::Value>(row.properties()).unwrap();
    assert_eq!(read(early), read(late));
}

#[test]
fn a_row_refuses_what_a_database_would_ignore() {
    let refusal = |message| Row::new("orders", message).unwrap_err().kind();
    assert_eq!(refusal(Message::new("").with_expiration(Duration::from_secs(1))), ErrorKind::Unsupported);
    assert_eq!(refusal(Message::new("").with_header("windlass-priority", "high")), ErrorKind::Invalid);
}
