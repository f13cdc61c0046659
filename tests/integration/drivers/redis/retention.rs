//! The limits for dead letters.

use redis::aio::MultiplexedConnection;
use windlass::Broker;
use windlass::source::{Nack, SourceOptions};

use crate::permissions::rules;
use crate::support::{Logs, Server, log_to, receive, until};
use crate::{group, plain, run, url, with_queue};

async fn limited(server: &Server, limit: &str) -> Broker {
    windlass::open(&format!("{}?dead_letter_max_{limit}", url(server))).await.unwrap()
}

/// Adds entries whose bodies are the numbers from 1 to `count`.
async fn fill(redis: &MultiplexedConnection, key: &str, count: u32) {
    let script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'body', i) end";
    redis::cmd("EVAL").arg(script).arg(1).arg(key).arg(count).exec_async(&mut redis.clone()).await.unwrap();
}

async fn bodies(redis: &MultiplexedConnection, key: &str) -> Vec<String> {
    let entries: Vec<(String, Vec<(String, String)>)> = run(redis, &format!("XRANGE {key} - +")).await;
    entries
        .into_iter()
        .flat_map(|(_, fields)| fields)
        .filter(|(name, _)| name == "body")
        .map(|(_, body)| body)
        .collect()
}

/// Opens and closes a source, which waits for its trim.
async fn trim(broker: &Broker, queue: &str, options: &SourceOptions) {
    broker.source_with(queue, options).await.unwrap().close().await.unwrap();
}

#[tokio::test]
async fn the_newest_dead_letters_stay_with_the_rules_of_a_consumer() {
    let ((server, owner), logs) = (with_queue().await, Logs::default());
    let (redis, _guard) = (plain(&server).await, log_to(logs.clone()));
    run::<()>(&redis, &format!("ACL SETUSER worker on >secret {} {}", rules("all tasks"), rules("consume")))
        .await;
    fill(&redis, "{orders}.dlq", 1_502).await;
    let url = format!("redis://worker:secret@127.0.0.1:{}?dead_letter_max_messages=2", server.port());
    let source = windlass::open(&url).await.unwrap().source("orders").await.unwrap();
    until("the backlog is deleted", async || bodies(&redis, "{orders}.dlq").await == ["1501", "1502"]).await;
    for body in ["a", "b", "c"] {
        owner.publish("orders", body).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    until("the limit holds", async || bodies(&redis, "{orders}.dlq").await == ["b", "c"]).await;
    source.close().await.unwrap();
    let counts = ["1000", "503"]
        .map(|count| logs.count(&format!("the oldest {count} exceeded `dead_letter_max_messages`")));
    assert_eq!((counts, logs.count("deleted dead letters")), ([1, 1], 2), "{}", logs.text());
}

#[tokio::test]
async fn the_age_counts_from_the_death_also_after_a_requeue() {
    let (server, owner) = with_queue().await;
    let (redis, broker) = (plain(&server).await, limited(&server, "age_days=1").await);
    run::<()>(&redis, "XADD {orders}.dlq 1-1 body old").await;
    let record = r#"{"headers":{"windlass-dead-lettered-at":{"$timestamp":1700000000}}}"#;
    run::<()>(&redis, &format!("XADD {{orders}}.dlq * body requeued properties {record}")).await;
    run::<()>(&redis, "XADD orders 1-1 body published-long-ago").await;
    let source = owner.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(bodies(&redis, "{orders}.dlq").await.len(), 3);
    trim(&broker, "orders", &SourceOptions::default()).await;
    until("two are deleted", async || bodies(&redis, "{orders}.dlq").await == ["published-long-ago"]).await;
}

#[tokio::test]
async fn dead_letters_in_flight_stay_and_their_reader_deletes_none() {
    let (server, _) = with_queue().await;
    let (redis, broker) = (plain(&server).await, limited(&server, "messages=2").await);
    fill(&redis, "{orders}.dlq", 205).await;
    trim(&broker, "orders.dlq", &SourceOptions::default()).await;
    assert_eq!(bodies(&redis, "{orders}.dlq").await.len(), 205);
    run::<redis::Value>(&redis, "XREADGROUP GROUP windlass 30000 COUNT 150 STREAMS {orders}.dlq >").await;
    let _source = broker.source("orders").await.unwrap();
    let kept = Vec::from_iter((1..=150).chain([204, 205]).map(|number| number.to_string()));
    until("the others are deleted", async || bodies(&redis, "{orders}.dlq").await == kept).await;
}

#[tokio::test]
async fn each_group_limits_its_own_dead_letters() {
    let (server, _) = with_queue().await;
    let (redis, broker) = (plain(&server).await, limited(&server, "messages=1").await);
    trim(&broker, "orders", &group("billing")).await;
    fill(&redis, "{orders}.dlq", 3).await;
    fill(&redis, "{orders}.dlq@billing", 3).await;
    let _source = broker.source_with("orders", &group("billing")).await.unwrap();
    until("two are deleted", async || bodies(&redis, "{orders}.dlq@billing").await == ["3"]).await;
    assert_eq!(bodies(&redis, "{orders}.dlq").await.len(), 3);
}

#[tokio::test]
async fn other_groups_and_the_streams_of_other_programs_lose_nothing() {
    let ((server, _), logs) = (with_queue().await, Logs::default());
    let (redis, _guard) = (plain(&server).await, log_to(logs.clone()));
    let broker = limited(&server, "messages=1").await;
    fill(&redis, "failed.dlq", 3).await;
    let _chosen = broker
        .source_with("orders", &SourceOptions::default().with_dead_letter_queue("failed.dlq"))
        .await
        .unwrap();
    until("it warns", async || logs.count("do not apply, because another application") == 1).await;
    assert_eq!(bodies(&redis, "failed.dlq").await.len(), 3);

    fill(&redis, "{orders}.dlq", 4).await;
    run::<()>(&redis, "XGROUP CREATE {orders}.dlq alerts 0").await;
    for read in ["NOACK STREAMS", "STREAMS"] {
        run::<redis::Value>(&redis, &format!("XREADGROUP GROUP alerts one COUNT 1 {read} {{orders}}.dlq >"))
            .await;
    }
    let _source = broker.source("orders").await.unwrap();
    until("it warns", async || logs.count("another consumer group has not acked them") == 1).await;
    assert_eq!(bodies(&redis, "{orders}.dlq").await, ["2", "3", "4"]);
}

#[tokio::test]
async fn a_failed_trim_fails_no_settlement() {
    let ((server, _), logs) = (with_queue().await, Logs::default());
    let (redis, _guard) = (plain(&server).await, log_to(logs.clone()));
    run::<()>(&redis, "RPUSH {orders}.dlq.trim wrong-type").await;
    let broker = limited(&server, "messages=1").await;
    let source = broker.source("orders").await.unwrap();
    until("it warns", async || logs.count("failed to delete the dead letters") == 1).await;
    for body in ["a", "b"] {
        broker.publish("orders", body).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    source.close().await.unwrap();
    assert_eq!(bodies(&redis, "{orders}.dlq").await, ["a", "b"]);
}
