//! The unacked messages of NATS, which can be running, waiting for a retry, or left by a killed process.

use std::time::Duration;

use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use windlass::source::Nack;

use crate::program::Program;
use crate::sites::{Site, numbered};
use crate::support::nats::Nats;
use crate::support::{Proxy, receive, until};

async fn with_five_messages() -> Site {
    let site = Site::nats().await;
    let broker = windlass::open(&format!("{}?lease_ms=5000", site.url)).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    site.fill("orders", numbered(5)).await;
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_retries_on_nats_are_listed_deleted_and_run() {
    let site = with_five_messages().await;
    let source = site.broker.source("orders").await.unwrap();
    for _ in 0..5 {
        let nack = Nack::retry_after(Duration::from_secs(3_600), "failed");
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    let repair = async {
        let status =
            site.status_until("orders", "they count as delayed", |status| status["delayed"] == 5).await;
        assert!(status["in_flight"] == 0 && status["stuck"].is_null(), "{status}");
        assert_eq!(site.program.json("messages list orders").await.as_array().unwrap().len(), 5);
        assert_eq!(site.program.json("messages delete orders --id 1 --yes").await["deleted"], 1);
        assert_eq!(site.program.json("messages run-now orders --id 3 --yes").await["made_ready"], 1);
    };
    let (delivery, ()) = tokio::join!(receive(&source), repair);
    assert_eq!((delivery.message.id(), delivery.message.attempt()), ("3", 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_of_a_killed_nats_consumer_have_no_consumer() {
    let site = with_five_messages().await;
    let proxy = Proxy::start(site.server.as_ref().unwrap().port());
    let broker = windlass::open(&format!("nats://127.0.0.1:{}", proxy.port())).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let _held = receive(&source).await;
    drop(proxy);
    let status =
        site.status_until("orders", "it stands out", |status| status["stuck"] == "no_consumer").await;
    assert_eq!(status["ready"], 5);
    assert_eq!(site.program.json("empty orders --yes").await["deleted"], 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_nats_stream_of_another_program_shows_its_stranded_messages_and_cannot_be_deleted() {
    let nats = Nats::start().await;
    let plain = nats.plain().await;
    plain.add_stream("JOBS", json!({ "subjects": ["jobs"], "retention": "workqueue" })).await;
    plain.add_consumer("JOBS", "app", json!({ "max_deliver": 1, "ack_wait": 100_000_000 })).await;
    plain.publish("jobs", "{}").await;
    let mut client = TcpStream::connect(nats.url().trim_start_matches("nats://")).await.unwrap();
    client
        .write_all(b"CONNECT {}\r\nSUB inbox 1\r\nPUB $JS.API.CONSUMER.MSG.NEXT.JOBS.app inbox 1\r\n2\r\n")
        .await
        .unwrap();

    let program = Program::new(&nats.url());
    until("it is stranded", async || {
        program.run("status JOBS --group app --json").await.notes.contains("max_deliver")
    })
    .await;
    assert_eq!(program.json("messages list JOBS --group app").await, json!([]));
    program.run("delete JOBS --group app --dry-run").await.expect(1, &["delete queue"]);
}
