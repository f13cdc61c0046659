//! The work of the server for a fetch by priority, behind large backlogs and an old snapshot.

use std::sync::Arc;

use tokio_postgres::Client;
use windlass::{Broker, Message, MessageSource};

use crate::idle::{FETCHES, calls, counting_server};
use crate::support::receive;
use crate::work::{hold_snapshot, pages};
use crate::{connect, url};

/// Adds 10,000 messages, of which few share a page. The interval `wait` leads to their time.
async fn fill(owner: &Client, priority: u8, wait: &str) {
    let insert = format!(
        r#"INSERT INTO windlass.messages (queue, body, id, properties, due_at)
        SELECT 'orders', repeat('a', 300)::bytea, 'crowd', '{{"headers":{{"windlass-priority":{priority}}}}}',
            now() + interval '{wait}' FROM generate_series(1, 10000)"#
    );
    owner.batch_execute(&insert).await.unwrap();
}

async fn receive_until(source: &Arc<dyn MessageSource>, id: &str) {
    for _ in 0..100 {
        let delivery = receive(source).await;
        source.ack(delivery.receipt).await.unwrap();
        if delivery.message.id() == id {
            return;
        }
    }
    panic!("the message {id} did not pass the backlog");
}

/// Returns the pages that a fetch reads while urgent messages pass the backlog.
async fn pages_per_fetch(owner: &Client, broker: &Broker, source: &Arc<dyn MessageSource>) -> i64 {
    let overtake = async || {
        broker.publish("orders", Message::new("").with_id("urgent").with_priority(9)).await.unwrap();
        receive_until(source, "urgent").await;
    };
    overtake().await;
    overtake().await;
    pages(owner, "").await;
    for _ in 0..5 {
        overtake().await;
    }
    let fetches = calls(owner, FETCHES).await;
    pages(owner, FETCHES).await / fetches
}

async fn open(broker: &Broker) -> Arc<dyn MessageSource> {
    let source = broker.source("orders").await.unwrap();
    source.set_prefetch(windlass::source::Prefetch::default().with_messages(2));
    source
}

#[tokio::test]
async fn a_fetch_reads_no_backlog_of_low_delayed_or_dead_rows() {
    let (server, owner, broker) = counting_server().await;
    owner.batch_execute("ALTER TABLE windlass.messages SET (autovacuum_enabled = false)").await.unwrap();
    for (priority, wait) in [(0, "-1 h"), (1, "-1 h"), (9, "1 day"), (200, "1 day")] {
        fill(&owner, priority, wait).await;
    }
    let source = open(&broker).await;
    for statistics in ["", "ANALYZE windlass.messages"] {
        owner.batch_execute(statistics).await.unwrap();
        let pages = pages_per_fetch(&owner, &broker, &source).await;
        assert!(pages < 100, "{pages} pages after {statistics:?}");
    }
    source.close().await.unwrap();

    let (_report, late) = (hold_snapshot(&server).await, connect(&url(&server)).await);
    // These two are before all dead rows of their priority: one with a long handler, and one that commits late.
    let early = |id, leased_until| {
        format!(
            r#"INSERT INTO windlass.messages (queue, body, id, properties, due_at, leased_until)
            VALUES ('orders', '', '{id}', '{{"headers":{{"windlass-priority":9}}}}', now() - interval '30 min', '{leased_until}')"#
        )
    };
    owner.batch_execute(&early("slow", "infinity")).await.unwrap();
    late.batch_execute(&format!("BEGIN; {}", early("late", "-infinity"))).await.unwrap();
    for priority in [5, 9, 100] {
        fill(&owner, priority, "-1 min").await;
    }
    let ack = "DELETE FROM windlass.messages WHERE due_at BETWEEN now() - interval '20 min' AND now()";
    owner.batch_execute(ack).await.unwrap();
    let source = open(&broker).await;
    broker.publish("orders", Message::new("").with_id("first").with_priority(9)).await.unwrap();
    receive_until(&source, "first").await;
    // Each of the 255 priorities costs one search in the index. The dead rows have more than 3,000 pages.
    let pages = pages_per_fetch(&owner, &broker, &source).await;
    assert!(pages < 1_200, "{pages} pages behind an old snapshot");

    owner
        .batch_execute("UPDATE windlass.messages SET leased_until = '-infinity' WHERE id = 'slow'")
        .await
        .unwrap();
    receive_until(&source, "slow").await;
    late.batch_execute("COMMIT").await.unwrap();
    crate::support::until("the late message passes the backlog", async || {
        let delivery = receive(&source).await;
        source.ack(delivery.receipt).await.unwrap();
        delivery.message.id() == "late"
    })
    .await;
    let low = r#"SELECT FROM windlass.messages WHERE properties::text LIKE '%:1}}' LIMIT 1"#;
    owner.query_one(low, &[]).await.unwrap();
}
