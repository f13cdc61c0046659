//! A clock that was set back. The tests move the stored times forward instead.

use std::time::Duration;

use windlass::Message;

use crate::support::{Logs, log_to, receive, until};
use crate::{ids, set_up};

const STEP: &str = "UPDATE windlass_messages SET due_at = due_at + 86400000;
    UPDATE windlass_leases SET ends_at = ends_at + 86400000;
    UPDATE windlass_queues SET expires_at = expires_at + 86400000";

#[tokio::test]
async fn new_messages_do_not_overtake_and_only_long_delays_keep_their_time() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (file, broker) = set_up().await;
    for (id, seconds) in [("a", 0), ("soon", 1), ("b", 0), ("later", 3_600)] {
        broker
            .publish_after("orders", Message::new("").with_id(id), Duration::from_secs(seconds))
            .await
            .unwrap();
    }
    file.execute(STEP);
    let later = || file.select::<i64>("SELECT due_at FROM windlass_messages WHERE id = 'later'");
    let before = later();
    broker.publish("orders", Message::new("").with_id("c")).await.unwrap();
    until("the short delay ends", async || ids(&broker, "orders").await == ["a", "b", "c", "soon"]).await;
    assert_eq!(later(), before);
    assert_eq!(logs.count("the system clock was set back"), 1, "{}", logs.text());
}

#[tokio::test]
async fn the_lease_and_the_claim_of_a_crashed_process_end_in_time() {
    let (file, broker) = set_up().await;
    broker.publish("orders", "lamp").await.unwrap();
    file.execute(
        "INSERT INTO windlass_leases SELECT number, 1, due_at + 1000, 1 FROM windlass_messages;
        INSERT INTO windlass_queues (name, owner, lease, expires_at)
        SELECT 'shard', 'crashed', 1000, due_at + 1000 FROM windlass_messages",
    );
    file.execute(STEP);
    let restarted = file.open("lease_ms=1000").await;
    assert_eq!(receive(&restarted.source("orders").await.unwrap()).await.message.body(), "lamp");
    until("the name is free", async || restarted.claim("shard").await.is_ok()).await;
}

#[tokio::test]
async fn inserts_into_the_view_keep_their_order() {
    let (file, broker) = set_up().await;
    file.execute("INSERT INTO windlass_publish (queue, body, id) VALUES ('orders', '', '1')");
    file.execute(STEP);
    file.execute("INSERT INTO windlass_publish (queue, body, id) VALUES ('orders', '', '2')");
    assert_eq!(ids(&broker, "orders").await, ["1", "2"]);
}
