//! The limits for dead letters.

use windlass::dead_letters::DeadLetters;
use windlass::source::{Nack, SourceOptions};
use windlass::{Broker, Message};

use crate::support::stored::{AT, dead_letter_properties};
use crate::support::{Logs, log_to, receive, until};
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
    let insert =
        "INSERT INTO windlass_publish (queue, body, id, properties) VALUES ('orders.dlq', '', ?1, ?2)";
    file.connect().execute(insert, ("moved", dead_letter_properties("orders", 3, AT))).unwrap();
    file.connect().execute(insert, ("odd", "{")).unwrap();
    dead_letter(&broker, &["young"]).await;
    // As after a start without the time.
    file.execute("UPDATE windlass_messages SET due_at = 1000 WHERE id != 'moved'");
    dead_letter(&broker, &["new"]).await;
    assert_eq!(ids(&broker, "orders.dlq").await, ["odd", "young", "moved", "new"]);
    let _source = file.open("dead_letter_max_age_days=1").await.source("orders").await.unwrap();
    until("the old ones are deleted", async || ids(&broker, "orders.dlq").await == ["young", "new"]).await;
}

#[tokio::test]
async fn the_newest_dead_letters_stay_also_after_a_purge_has_moved_others() {
    let (file, broker) = set_up().await;
    let insert = "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT 2500)
        INSERT INTO windlass_publish (queue, body, id, properties) SELECT 'orders.dlq', '', n, ?1 FROM numbers";
    file.connect().execute(insert, [dead_letter_properties("orders", 3, AT)]).unwrap();
    assert_eq!(DeadLetters::new(&broker, "orders").id("2499").purge().await.unwrap().done, 1);
    let _source = file.open("dead_letter_max_messages=2").await.source("orders").await.unwrap();
    until("two are left", async || ids(&broker, "orders.dlq").await.len() == 2).await;
    assert_eq!(ids(&broker, "orders.dlq").await, ["2498", "2500"]);
}

#[tokio::test]
async fn a_chosen_queue_with_an_ordinary_name_is_not_limited() {
    let ((_file, broker), logs) = (set_up_with("dead_letter_max_messages=1").await, Logs::default());
    let _guard = log_to(logs.clone());
    broker.create_queue("slow").await.unwrap();
    for id in ["a", "b"] {
        broker.publish("slow", Message::new("").with_id(id)).await.unwrap();
    }
    let options = SourceOptions::default().with_dead_letter_queue("slow");
    broker.source_with("orders", &options).await.unwrap().close().await.unwrap();
    assert_eq!(ids(&broker, "slow").await, ["a", "b"]);
    assert_eq!(logs.count("names end with `.dlq`"), 1);
}
