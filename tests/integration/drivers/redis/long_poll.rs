//! A source on a far server, whose fetch waits there while the queue has traffic.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use windlass::source::{Delivery, Prefetch};
use windlass::{Broker, MessageSource};

use crate::connections::make_busy;
use crate::support::{Direction, Proxy, Server, until};
use crate::traffic::{assert_cheap, start_waiting};
use crate::{ack_next, counts, group, plain, run, with_queue};

struct FarSource {
    server: Server,
    near: Broker,
    proxy: Proxy,
    source: Arc<dyn MessageSource>,
}

impl FarSource {
    async fn open() -> Self {
        let (server, near) = with_queue().await;
        let proxy = Proxy::at_distance(server.port(), Duration::from_millis(20));
        let far = windlass::open(&format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
        let source = far.source("orders").await.unwrap();
        make_busy(&server, &near, &source).await;
        Self { server, near, proxy, source }
    }

    /// Handles one message, and starts to wait for the next.
    async fn wait_after_traffic(&self) -> JoinHandle<Delivery> {
        let receiving = start_waiting(&self.server, &self.source).await;
        self.near.publish("orders", "first").await.unwrap();
        self.source.ack(receiving.await.unwrap().receipt).await.unwrap();
        start_waiting(&self.server, &self.source).await
    }

    /// Returns true if the server delivers a new message without a further request.
    async fn needs_no_request(&self) -> bool {
        let receiving = self.wait_after_traffic().await;
        self.proxy.stall(Direction::ToClient, true);
        self.near.publish("orders", "second").await.unwrap();
        let (_, in_flight, _) = counts(&self.near, &group("windlass")).await;
        self.proxy.stall(Direction::ToClient, false);
        self.source.ack(receiving.await.unwrap().receipt).await.unwrap();
        in_flight == 1
    }
}

#[tokio::test]
async fn a_message_arrives_without_a_further_round_trip() {
    let far = FarSource::open().await;
    // On a busy machine, the long poll can end before the message is published.
    until("the fetch waits on the server", async || far.needs_no_request().await).await;
}

#[tokio::test]
async fn an_ordered_source_leaves_no_fetch_on_the_server() {
    let far = FarSource::open().await;
    far.source.set_prefetch(Prefetch::default().with_ordered(true));
    // Ends a long poll from before that.
    far.source.release().await.unwrap();
    assert!(!far.needs_no_request().await);
}

#[tokio::test]
async fn a_message_that_arrives_during_the_close_stays_in_the_queue() {
    let far = FarSource::open().await;
    far.wait_after_traffic().await.abort();
    tokio::try_join!(far.source.close(), far.near.publish("orders", "lamp")).unwrap();
    assert_eq!(counts(&far.near, &group("windlass")).await, (1, 0, 0));
    let message = ack_next(&far.near.source("orders").await.unwrap()).await;
    assert_eq!((message.attempt(), message.unsettled_deliveries()), (1, 0));
}

#[tokio::test]
async fn a_far_source_becomes_idle_after_its_traffic() {
    let far = FarSource::open().await;
    far.wait_after_traffic().await.abort();
    assert_cheap("far", &far.server, &far.source).await;
}

#[tokio::test]
async fn a_release_ends_the_long_poll() {
    let far = FarSource::open().await;
    let redis = plain(&far.server).await;
    // On a busy machine, the long poll can end before the release.
    until("the blocked read gets a signal", async || {
        let receiving = far.wait_after_traffic().await;
        receiving.abort();
        assert!(receiving.await.unwrap_err().is_cancelled());
        far.source.release().await.unwrap();
        run::<bool>(&redis, "EXISTS {orders}.delayed.signal").await
    })
    .await;
}
