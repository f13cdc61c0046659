//! Redis Streams, on one server or in a cluster. Needs Redis 6.2 or later.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("redis://user:password@localhost:6379/0").await?;
//! # Ok(())
//! # }
//! ```
//!
//! `rediss://` encrypts the connection. [`Redis`] has more options.
//!
//! Retries, requeued messages and dead letters are moved in one atomic step. A requeued message goes to the end of its
//! queue. If a process dies, its unsettled messages are delivered again when their lease ends.
//!
//! # Durability
//!
//! - Set `appendonly yes`. By default, Redis only saves its data every few minutes, and a crash loses all later
//!   changes. The setting `appendfsync` decides how much a power failure can cost.
//! - Set `maxmemory-policy noeviction`. With a policy that starts with `allkeys`, Redis may delete whole queues.
//! - A failover can lose the latest messages, whatever the settings are, because replicas are always a little behind.
//!
//! Connecting logs a warning if one of the first two settings is missing.
//!
//! # Other programs
//!
//! Any Redis client can publish to a queue. Only the field `body` is required:
//!
//! ```text
//! XADD orders * body '{"item": "lamp"}' id order-7 properties '{"headers": {"tenant": "acme"}}'
//! ```
//!
//! Without the field `id`, a message gets the id of this stream entry, and keeps it when it is retried.
//! [`json`](crate::engine::json) describes `properties`.
//!
//! | key | holds |
//! |---|---|
//! | `orders` | the stream of the queue `orders` |
//! | `{orders}.delayed` | its messages that wait for a delay |
//! | `{orders}.dlq` | the stream of its dead-letter queue |
//!
//! Never trim these streams, because that deletes unsettled messages, too. In access rules, allow the keys `orders` and
//! `{orders}.*`. In a cluster, the name of a queue must not contain braces.

mod connection;
mod driver;
mod queue;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use redis::{InfoDict, TlsCertificates, cmd};

use self::connection::{Client, Connection, classify};
use self::driver::RedisDriver;
use self::queue::Queue;
use crate::broker::{Backend, Broker, QueueStats};
use crate::clock::{LONGEST_WAIT, SystemClock};
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::dead_letter_queue;
use crate::source::MessageSource;

/// The options of a connection to Redis.
#[must_use]
pub struct Redis {
    url: String,
    lease: Duration,
    ca_file: Option<PathBuf>,
}

impl Redis {
    /// Uses the server at `redis://[user:password@]host[:port][/database]`. `rediss://` encrypts the connection.
    ///
    /// In a cluster, one of its servers is enough.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), lease: Duration::from_secs(30), ca_file: None }
    }

    /// Sets the time after which an unsettled message is delivered again. Default: 30 s. At least 1 s.
    ///
    /// A consumer renews the lease while its handler runs. Consumers of one queue can have different leases.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// Trusts the certificate authorities in this PEM file, instead of those of the system. Needs a `rediss://` URL.
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(file.into());
        self
    }

    /// Connects. Tries for up to 30 s while the server does not answer. Later, lost connections are opened again when
    /// they are needed.
    ///
    /// # Errors
    ///
    /// `Invalid` for a wrong option and `Unauthorized` for a wrong login, at once. `Disconnected` or `Timeout` after
    /// 30 s, or `Disconnected` at once if the connection cannot be encrypted.
    pub async fn connect(self) -> Result<Broker> {
        let invalid = |text: String| Error::new(ErrorKind::Invalid, "connect").with_message(text);
        if self.lease < Duration::from_secs(1) {
            return Err(invalid(format!("the lease is {:?}; use at least 1 s", self.lease)));
        }
        let read = |file: &PathBuf| {
            let text = |error| format!("cannot read the certificates in `{}`: {error}", file.display());
            std::fs::read(file).map_err(|error| invalid(text(error)))
        };
        let root_cert = self.ca_file.as_ref().map(read).transpose()?;
        let certificates = root_cert.map(|file| TlsCertificates { client_tls: None, root_cert: Some(file) });
        if self.url.starts_with("rediss:") {
            // The client encrypts with the provider of the process. An error means that there is one already.
            let _ = rustls::crypto::ring::default_provider().install_default();
        }
        let failed = |error| classify("connect", error);
        let mut client = Client::server(&self.url, certificates.clone()).map_err(failed)?;
        let look = || async {
            let info = Connection::new(client.clone()).run::<InfoDict>(&cmd("INFO")).await;
            info.map_err(failed)
        };
        let info = crate::drivers::common::connect::connect(look).await?;
        let setting = |name| info.get::<String>(name).unwrap_or_default();
        if setting("aof_enabled") == "0" {
            tracing::warn!(target: "windlass::redis", "Redis can lose messages when it restarts; set `appendonly yes`");
        }
        if setting("maxmemory_policy").starts_with("allkeys") {
            tracing::warn!(target: "windlass::redis", "Redis may delete queues to free memory; set `maxmemory-policy noeviction`");
        }
        if setting("cluster_enabled") == "1" {
            // The server in the URL can fail later. The others still know the cluster.
            let nodes = Connection::new(client.clone()).run::<String>(cmd("CLUSTER").arg("NODES")).await;
            client = Client::cluster(&self.url, &nodes.unwrap_or_default(), certificates).map_err(failed)?;
        }
        let connection = Arc::new(Connection::new(client.clone()));
        Ok(Broker::new(RedisBackend { client, connection, lease: self.lease.min(LONGEST_WAIT) }))
    }
}

/// Hides the URL, which has the password.
impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redis")
            .field("lease", &self.lease)
            .field("ca_file", &self.ca_file)
            .finish_non_exhaustive()
    }
}

struct RedisBackend {
    client: Client,
    connection: Arc<Connection>,
    lease: Duration,
}

impl RedisBackend {
    fn queue(&self, name: &str) -> Queue {
        Queue::new(Arc::clone(&self.connection), name)
    }
}

impl Backend for RedisBackend {
    fn system(&self) -> &'static str {
        "redis"
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            // Large messages of publishers must not delay the consumer.
            let queue = Queue::new(Arc::new(Connection::new(self.client.clone())), queue);
            queue.group("open", &self.connection).await?;
            let driver = RedisDriver::new(queue, Connection::new(self.client.clone()), self.lease);
            Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))) as Arc<dyn MessageSource>)
        })
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        self.publish_after(queue, message, Duration::ZERO)
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.queue(queue).publish(&message, delay).await })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.queue(&dead_letter_queue(queue)).create().await?;
            self.queue(queue).create().await
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.queue(queue).delete().await })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { self.queue(queue).stats().await })
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        Box::pin(async move {
            let queue = self.queue(queue);
            queue.sweep("browse", self.lease).await?;
            queue.browse(limit).await
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.connection.close() })
    }
}
