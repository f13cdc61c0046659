//! The conformance suite.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::Client;
use windlass::clock::{Clock, SystemClock};
use windlass::conformance::Harness;
use windlass::message::HeaderValue;
use windlass::postgres::Postgres;
use windlass::source::Capabilities;
use windlass::{Broker, Message, MessageSource, Result};

use crate::{end_sessions, set_up, shared_server, url};

/// A lease that never ends by itself during a test. `pass` ends it with a change of the table.
const LONG_LEASE: Duration = Duration::from_secs(60);

struct OnPostgres {
    queue: String,
    lease: Duration,
    sources: Broker,
    publisher: Broker,
    client: Client,
}

impl Harness for OnPostgres {
    async fn set_up(case: &'static str) -> Result<Self> {
        let (publisher, client, queue) = set_up(case).await;
        let lease = if case.contains("_lease") { Duration::from_secs(4) } else { LONG_LEASE };
        // The server cuts longer names.
        let name = &queue[queue.len().saturating_sub(63)..];
        let url = format!("{}?application_name={name}", url(shared_server().await));
        let sources = Postgres::from_url(&url)?.lease(lease).connect().await?;
        Ok(Self { queue, lease, sources, publisher, client })
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_lease(Some(self.lease))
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
        let name = &self.queue[self.queue.len().saturating_sub(63)..];
        assert!(end_sessions(&self.client, "application_name", name).await, "no connection was cut");
        Ok(())
    }

    async fn pass(&self, time: Duration) {
        if time < LONG_LEASE {
            return SystemClock.sleep(time).await;
        }
        self.end_leases().await.unwrap();
    }

    async fn end_leases(&self) -> Result<()> {
        let expire =
            "UPDATE windlass.messages SET leased_until = now() WHERE queue = $1 AND leased_until > now()";
        self.client.execute(expire, &[&self.queue]).await.unwrap();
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

windlass::conformance_tests!(OnPostgres, flavor = "multi_thread", worker_threads = 2);
