//! Sources that share a connection, and busy ones that leave it.

use std::sync::Arc;

use futures::future::{join_all, try_join_all};
use windlass::{Broker, MessageSource};

use crate::steps::{ack_next, ack_when_ready};
use crate::support::nats::Nats;
use crate::support::{Direction, Proxy, bounded, receive, until};

/// The size of a message that is too large for a shared connection.
const LARGE: usize = 900_000;

/// A server, with one broker that reaches it directly and one that goes through a proxy.
struct Setup {
    nats: Nats,
    direct: Broker,
    proxy: Proxy,
    proxied: Broker,
}

impl Setup {
    async fn start(config: &str) -> Self {
        let nats = Nats::with_config(config, &[]).await;
        let (direct, proxy) = (nats.broker().await, Proxy::start(nats.server.port()));
        let url = format!("nats://127.0.0.1:{}?connection_name=proxied", proxy.port());
        Self { nats, direct, proxy, proxied: windlass::open(&url).await.unwrap() }
    }

    /// Creates the queues `0`, `1` and so on, and opens all their sources at once.
    async fn sources(&self, count: usize) -> Vec<Arc<dyn MessageSource>> {
        let open = async |number: usize| {
            self.direct.create_queue(&number.to_string()).await?;
            self.proxied.source(&number.to_string()).await
        };
        try_join_all((0..count).map(open)).await.unwrap()
    }

    /// Checks that each source gets the message for its queue.
    async fn assert_each_receives(&self, sources: &[Arc<dyn MessageSource>]) {
        join_all(sources.iter().map(async |source| {
            let queue = source.queue_name();
            self.direct.publish(queue, queue.to_owned()).await.unwrap();
            assert_eq!(ack_when_ready(source).await.body(), queue);
        }))
        .await;
    }

    /// Waits until the proxy has this many connections, including the one for publishing.
    async fn until_open(&self, count: usize) {
        self.proxy.until(|counts| counts.open() == count).await;
    }

    /// Returns the number of bytes that each connection through the proxy has received, oldest connection first.
    async fn received_bytes(&self) -> Vec<usize> {
        let found = self.nats.monitor("connz").await;
        let proxied =
            found["connections"].as_array().unwrap().iter().filter(|each| each["name"] == "proxied");
        proxied.map(|each| each["out_bytes"].as_u64().unwrap() as usize).collect()
    }
}

#[tokio::test]
async fn eight_sources_share_a_connection_which_ends_with_the_last_one() {
    let setup = Setup::start("").await;
    let mut sources = setup.sources(16).await;
    setup.assert_each_receives(&sources).await;
    assert_eq!(setup.proxy.counts().accepted, 3);

    sources[0].close().await.unwrap();
    sources[0] = setup.proxied.source("0").await.unwrap();
    setup.assert_each_receives(&sources).await;
    assert_eq!(setup.proxy.counts().accepted, 3);

    for source in &sources[1..] {
        source.close().await.unwrap();
    }
    setup.until_open(2).await;
    setup.assert_each_receives(&sources[..1]).await;
    drop(sources);
    setup.until_open(1).await;
}

#[tokio::test]
async fn sources_reconnect_together() {
    let setup = Setup::start("").await;
    let sources = setup.sources(4).await;
    setup.proxy.cut().await;
    setup.assert_each_receives(&sources).await;
    assert_eq!(setup.proxy.counts().open(), 1);
}

#[tokio::test]
async fn a_source_that_closes_during_a_pull_leaves_its_message_to_a_neighbour() {
    let setup = Setup::start("").await;
    let (closing, plain) = (setup.sources(1).await.remove(0), setup.nats.plain().await);
    let neighbour = setup.proxied.source("0").await.unwrap();
    setup.direct.publish("0", "lamp").await.unwrap();
    setup.proxy.stall(Direction::ToClient, true);
    let is_sent = async || plain.consumer("0", "windlass").await["num_ack_pending"] == 1;
    tokio::select! {
        received = closing.receive() => panic!("the link is stalled: {received:?}"),
        () = until("the message is on its way", is_sent) => {}
    }
    let (closed, ()) = tokio::join!(closing.close(), async { setup.proxy.stall(Direction::ToClient, false) });
    closed.unwrap();
    assert_eq!(ack_next(&neighbour).await.body(), "lamp");
    assert_eq!(setup.proxy.counts().accepted, 2);
}

#[tokio::test]
async fn a_large_message_takes_another_connection_and_costs_no_attempt() {
    let setup = Setup::start("").await;
    let sources = setup.sources(2).await;
    setup.direct.publish("0", "small").await.unwrap();
    let small = receive(&sources[0]).await;
    setup.direct.publish("0", vec![0; LARGE]).await.unwrap();
    assert_eq!(ack_next(&sources[0]).await.attempt(), 1);
    sources[0].ack(small.receipt).await.unwrap();
    setup.assert_each_receives(&sources).await;

    let [_, shared, own] = setup.received_bytes().await[..] else { panic!("no third connection") };
    assert!(shared < LARGE / 10 && own > LARGE, "{shared} and {own} bytes");
}

#[tokio::test]
async fn a_busy_source_without_neighbours_keeps_its_connection_to_itself() {
    let setup = Setup::start("").await;
    let busy = setup.sources(1).await.remove(0);
    setup.direct.publish("0", vec![0; LARGE]).await.unwrap();
    ack_next(&busy).await;
    assert_eq!(setup.proxy.counts().accepted, 2);
    let _later = setup.proxied.source("0").await.unwrap();
    assert_eq!(setup.proxy.counts().accepted, 3);
}

#[tokio::test]
async fn busy_sources_go_on_if_the_server_allows_no_further_connection() {
    let setup = Setup::start("max_connections: 3").await;
    let sources = setup.sources(3).await;
    join_all(sources.iter().map(async |source| {
        for number in 0..3 {
            setup.direct.publish(source.queue_name(), vec![number; LARGE]).await.unwrap();
        }
        for number in 0..3 {
            let message = ack_next(source).await;
            assert_eq!((message.body()[0], message.attempt()), (number, 1));
        }
    }))
    .await;
    // Each source has tried once.
    assert_eq!(setup.proxy.counts().accepted, 2 + 3);
}

#[tokio::test]
async fn a_source_outlives_the_runtime_of_an_earlier_one() {
    let setup = Setup::start("").await;
    setup.direct.create_queue("0").await.unwrap();
    let broker = setup.proxied.clone();
    let open_elsewhere = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(broker.source("0")).unwrap()
    };
    let _earlier = tokio::task::spawn_blocking(open_elsewhere).await.unwrap();
    let sources = bounded("a source opens", setup.sources(1)).await;
    setup.assert_each_receives(&sources).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_source_that_has_become_idle_shares_a_connection_again() {
    let setup = Setup::start("").await;
    let sources = setup.sources(2).await;
    setup.direct.publish("0", vec![0; LARGE]).await.unwrap();
    ack_next(&sources[0]).await;
    assert_eq!(setup.proxy.counts().open(), 3);
    tokio::select! {
        received = sources[0].receive() => panic!("the queue is empty: {received:?}"),
        () = setup.until_open(2) => {}
    }
    setup.assert_each_receives(&sources).await;
}
