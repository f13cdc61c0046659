//! The conformance suite. A file has no connection to cut, so the cases that need `cut_connections` are skipped.

use std::sync::Arc;
use std::time::Duration;

use windlass::clock::{Clock, SystemClock};
use windlass::conformance::Harness;
use windlass::message::HeaderValue;
use windlass::source::Capabilities;
use windlass::{Broker, Message, MessageSource, Result};

use crate::{File, set_up};

/// A lease that never ends by itself during a test. `pass` ends it with a change of the table.
const LONG_LEASE: Duration = Duration::from_secs(60);

struct OnSqlite {
    lease: Duration,
    sources: Broker,
    publisher: Broker,
    file: File,
}

impl Harness for OnSqlite {
    async fn set_up(case: &'static str) -> Result<Self> {
        let (file, publisher) = set_up().await;
        let lease = if case.contains("_lease") { Duration::from_secs(4) } else { LONG_LEASE };
        let sources = file.open(&format!("lease_ms={}", lease.as_millis())).await;
        Ok(Self { lease, sources, publisher, file })
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_lease(Some(self.lease))
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        self.sources.source("orders").await
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.publisher.publish("orders", message).await
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        self.publisher.browse("orders.dlq", 1_000).await
    }

    async fn pass(&self, time: Duration) {
        if time < LONG_LEASE {
            return SystemClock.sleep(time).await;
        }
        self.end_leases().await.unwrap();
    }

    async fn end_leases(&self) -> Result<()> {
        self.file.execute("UPDATE windlass_leases SET ends_at = 1");
        Ok(())
    }

    fn delay_unit(&self) -> Duration {
        Duration::from_millis(400)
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

windlass::conformance_tests!(OnSqlite, flavor = "multi_thread", worker_threads = 2);
