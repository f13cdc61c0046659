//! The conformance suite.

use std::sync::Arc;
use std::time::Duration;

use windlass::conformance::Harness;
use windlass::message::HeaderValue;
use windlass::source::Capabilities;
use windlass::{Broker, Message, MessageSource, Result};

use crate::support::Proxy;
use crate::{VISIBILITY_TIMEOUT, broker, new_queue, shared_server};

/// A queue whose sources connect through a proxy that can cut them off.
///
/// It has no `end_leases`, because SQS reports success for a delete with a stale receipt.
struct OnSqs {
    queue: String,
    proxy: Proxy,
    sources: Broker,
    publisher: Broker,
}

impl Harness for OnSqs {
    async fn set_up(case: &'static str) -> Result<Self> {
        let port = shared_server().await;
        let publisher = broker(port);
        let queue = new_queue(&publisher, &case[..case.len().min(60)]).await;
        let proxy = Proxy::start(port);
        Ok(Self { queue, sources: broker(proxy.port()), proxy, publisher })
    }

    fn capabilities(&self) -> Capabilities {
        let lease = Some(VISIBILITY_TIMEOUT);
        Capabilities::new().with_lease(lease).with_exact_attempts(false).with_retries_overtake(true)
    }

    fn counts_unsettled(&self) -> bool {
        false
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        self.sources.source(&self.queue).await
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.publisher.publish(&self.queue, message).await
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        self.publisher.browse(&format!("{}.dlq", self.queue), 1_000).await
    }

    async fn cut_connections(&self) -> Result<()> {
        self.proxy.cut().await;
        Ok(())
    }

    /// SQS delays by whole seconds, and closing a source may take 2 s.
    fn delay_unit(&self) -> Duration {
        Duration::from_secs(4)
    }

    fn carries(&self, value: &HeaderValue) -> bool {
        use HeaderValue::{Bool, Bytes, F64, I64, Null, Table, Text, Timestamp};
        matches!(value, Null | Bool(_) | I64(_) | F64(_) | Timestamp(_) | Text(_) | Bytes(_) | Table(_))
    }

    async fn tear_down(self) -> Result<()> {
        self.sources.close().await?;
        self.publisher.close().await
    }
}

windlass::conformance_tests!(OnSqs, flavor = "multi_thread", worker_threads = 2);
