//! The conformance suite.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use windlass::conformance::Harness;
use windlass::message::HeaderValue;
use windlass::source::Capabilities;
use windlass::{Broker, Message, MessageSource, Result};

use crate::support::rabbit::Node;
use crate::support::{Direction, Proxy, until_some};
use crate::url;

/// A queue whose sources connect through a proxy that can cut them off.
struct OnAmqp10 {
    queue: String,
    proxy: Proxy,
    sources: Broker,
    publisher: Broker,
}

impl Harness for OnAmqp10 {
    async fn set_up(case: &'static str) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let queue = format!("{case}-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let node = Node::shared().await;
        let publisher = windlass::open(&url(&node.uri())).await?;
        publisher.create_queue(&queue).await?;
        let proxy = Proxy::start(node.amqp_port());
        let sources = windlass::open(&url(&node.uri_at(proxy.port()))).await?;
        Ok(Self { queue, proxy, sources, publisher })
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_retries_overtake(true)
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        self.sources.source(&self.queue).await
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.publisher.publish(&self.queue, message).await
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        // The broker moves them in the background.
        let letters = async || self.publisher.browse(&format!("{}.dlq", self.queue), 1_000).await.ok();
        Ok(until_some("a dead letter", async || letters().await.filter(|letters| !letters.is_empty())).await)
    }

    async fn cut_connections(&self) -> Result<()> {
        let before = self.proxy.counts().accepted;
        // Earlier frames still reach the broker, because a client cannot know which acks a cut undoes.
        self.proxy.half_close(Direction::ToClient);
        // A source can still settle its messages until it notices the cut and closes its end. If it waits for no message,
        // that takes up to 2 s.
        self.proxy.until(|counts| counts.has_ended(before)).await;
        Ok(())
    }

    fn carries(&self, value: &HeaderValue) -> bool {
        !matches!(value, HeaderValue::Decimal { .. } | HeaderValue::RawText(_))
    }

    async fn tear_down(self) -> Result<()> {
        self.sources.close().await?;
        self.publisher.close().await
    }
}

windlass::conformance_tests!(OnAmqp10, flavor = "multi_thread", worker_threads = 2);
