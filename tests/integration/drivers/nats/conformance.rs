//! The conformance suite, on a queue of windlass and on the stream of another program.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use windlass::conformance::Harness;
use windlass::message::HeaderValue;
use windlass::source::{Capabilities, SourceOptions};
use windlass::{Broker, Message, MessageSource, Result};

use crate::steps::group;
use crate::support::Proxy;
use crate::support::nats::Nats;

/// A server whose sources connect through a proxy, so that only their connections are cut.
struct OnNats<const EXISTING: bool> {
    _nats: Nats,
    proxy: Proxy,
    sources: Broker,
    publisher: Broker,
    lease: Duration,
}

impl<const EXISTING: bool> Harness for OnNats<EXISTING> {
    async fn set_up(case: &'static str) -> Result<Self> {
        let nats = Nats::start().await;
        // These cases wait for the end of a lease.
        let waits = ["_lease", "lost_connection", "never_returns", "does_not_undo", "all_kinds"]
            .iter()
            .any(|part| case.contains(part));
        let lease = Duration::from_secs(if waits { 4 } else { 60 });
        let publisher = windlass::open(&format!("{}?lease_ms={}", nats.url(), lease.as_millis())).await?;
        if EXISTING {
            let plain = nats.plain().await;
            plain.add_stream("orders", json!({})).await;
            let settings = json!({ "ack_wait": lease.as_nanos(), "filter_subject": "orders.paid" });
            plain.add_consumer("orders", "billing", settings).await;
        }
        publisher.create_queue("orders").await?;
        let proxy = Proxy::start(nats.server.port());
        let sources = windlass::open(&format!("nats://127.0.0.1:{}", proxy.port())).await?;
        Ok(Self { _nats: nats, proxy, sources, publisher, lease })
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
            .with_lease(Some(self.lease))
            .with_exact_attempts(false)
            .with_retries_overtake(true)
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        let options = if EXISTING { group("billing") } else { SourceOptions::default() };
        self.sources.source_with("orders", &options).await
    }

    async fn publish(&self, message: Message) -> Result<()> {
        match EXISTING {
            true => self.publisher.publish_to("orders", "orders.paid", message).await,
            false => self.publisher.publish("orders", message).await,
        }
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        self.publisher.browse(if EXISTING { "orders@billing.dlq" } else { "orders.dlq" }, 1_000).await
    }

    async fn cut_connections(&self) -> Result<()> {
        self.proxy.cut().await;
        Ok(())
    }

    fn carries(&self, value: &HeaderValue) -> bool {
        use HeaderValue::{Bool, Bytes, F64, I64, Null, Table, Text, Timestamp};
        matches!(value, Null | Bool(_) | I64(_) | F64(_) | Timestamp(_) | Text(_) | Bytes(_) | Table(_))
    }

    fn counts_unsettled(&self) -> bool {
        false
    }
}

mod own_queue {
    windlass::conformance_tests!(super::OnNats<false>, flavor = "multi_thread", worker_threads = 2);
}

mod existing_stream {
    windlass::conformance_tests!(super::OnNats<true>, flavor = "multi_thread", worker_threads = 2);
}
