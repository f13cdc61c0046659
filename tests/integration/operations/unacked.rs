//! The unacked messages of NATS, which can be running, waiting for a retry, or left by a killed process.

use std::time::Duration;

use windlass::source::Nack;

use crate::sites::{Site, numbered};
use crate::support::{Proxy, receive};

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
