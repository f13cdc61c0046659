//! The conformance harness for the drivers that keep their queues in Redis.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use windlass::clock::{Clock, SystemClock};
use windlass::conformance::Harness;
use windlass::message::HeaderValue;
use windlass::source::Capabilities;
use windlass::{Broker, Message, MessageSource, Result};

use super::Server;
use super::redis::{plain, run, start};

/// A lease that never ends by itself during a test. `pass` ends it on the server.
const LONG_LEASE: Duration = Duration::from_secs(60);

/// The differences between these drivers.
pub trait Layout: Send + Sync + 'static {
    const SCHEME: &str;

    /// Ends the leases of all messages in flight in the queue `orders`, on the server only.
    fn end_leases(server: &Server) -> impl Future<Output = ()> + Send;
}

/// A server whose sources log in as a separate user, so that only their connections are cut.
pub struct OnRedis<L> {
    server: Server,
    sources: Broker,
    publisher: Broker,
    lease: Duration,
    layout: PhantomData<L>,
}

impl<L: Layout> Harness for OnRedis<L> {
    async fn set_up(case: &'static str) -> Result<Self> {
        let server = start(&[]).await;
        run::<()>(&plain(&server).await, "ACL SETUSER consumer on >secret ~* +@all").await;
        let lease = match case {
            // Here the source has to notice the end of its lease, too. The case waits for 25 leases.
            "unsettled_deliveries_are_counted_and_lose_no_message" => Duration::from_secs(1),
            _ if case.contains("_lease") => Duration::from_secs(4),
            _ => LONG_LEASE,
        };
        let url = |login| {
            format!("{}://{login}127.0.0.1:{}?lease_ms={}", L::SCHEME, server.port(), lease.as_millis())
        };
        let (sources, publisher) =
            (windlass::open(&url("consumer:secret@")).await?, windlass::open(&url("")).await?);
        publisher.create_queue("orders").await?;
        Ok(Self { server, sources, publisher, lease, layout: PhantomData })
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

    async fn cut_connections(&self) -> Result<()> {
        let killed: u32 = run(&plain(&self.server).await, "CLIENT KILL USER consumer").await;
        assert!(killed > 0, "there was no connection");
        Ok(())
    }

    async fn pass(&self, time: Duration) {
        if time < LONG_LEASE {
            return SystemClock.sleep(time).await;
        }
        L::end_leases(&self.server).await;
    }

    async fn end_leases(&self) -> Result<()> {
        L::end_leases(&self.server).await;
        Ok(())
    }

    fn delay_unit(&self) -> Duration {
        Duration::from_millis(400)
    }

    fn carries(&self, value: &HeaderValue) -> bool {
        use HeaderValue::{Bool, Bytes, F64, I64, Null, Table, Text, Timestamp};
        matches!(value, Null | Bool(_) | I64(_) | F64(_) | Timestamp(_) | Text(_) | Bytes(_) | Table(_))
    }
}
