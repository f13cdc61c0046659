//! The limits for dead letters.

use windlass::source::Nack;
use windlass::{Broker, Message};

use crate::support::{receive, until};
use crate::{ids, set_up, set_up_with};

async fn dead_letter(broker: &Broker, ids: &[&str]) {
    let source = broker.source("orders").await.unwrap();
    for id in ids {
        broker.publish("orders", Message::new("").with_id(*id)).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    source.close().await.unwrap();
}

#[tokio::test]
async fn the_oldest_dead_letters_beyond_the_number_are_deleted_unless_they_are_in_flight() {
    let (file, broker) = set_up_with("dead_letter_max_messages=2").await;
    dead_letter(&broker, &["a"]).await;
    file.execute("INSERT INTO windlass_leases SELECT number, 1, 9000000000000, 1 FROM windlass_messages");
    dead_letter(&broker, &["b", "c", "d", "e"]).await;
    until("two are left", async || ids(&broker, "orders.dlq").await == ["d", "e"]).await;
    assert_eq!(broker.stats("orders.dlq").await.unwrap().in_flight, Some(1));
}

#[tokio::test]
async fn old_dead_letters_stay_unless_their_age_is_limited() {
    let (file, broker) = set_up().await;
    dead_letter(&broker, &["a", "b"]).await;
    file.execute(
        "UPDATE windlass_messages SET due_at = due_at - 3600000 * CASE id WHEN 'a' THEN 25 ELSE 23 END",
    );
    dead_letter(&broker, &["c"]).await;
    assert_eq!(ids(&broker, "orders.dlq").await, ["a", "b", "c"]);
    let _source = file.open("dead_letter_max_age_days=1").await.source("orders").await.unwrap();
    until("the oldest is deleted", async || ids(&broker, "orders.dlq").await == ["b", "c"]).await;
}
