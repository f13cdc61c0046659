//! RabbitMQ, over AMQP 0-9-1.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `amqp://`. The
//! [guide](crate::guide::brokers::rabbitmq) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../../testing/guide/links.md"),
    doc = include_str!("../../../docs/reference/rabbitmq.md")
)]

pub use super::connect::config::Config;
pub use super::message::Properties;

use std::fmt;
use std::future::ready;
use std::sync::Arc;

use super::backend::broker;
use super::client::Client;
use super::connect::login::GetConfig;
use super::wait_queues::finish_wait_queues;
use crate::broker::Broker;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::precompiled::Precompiled;

/// Opens `amqp://` or `amqps://`.
pub(crate) async fn connect(mut endpoint: Endpoint) -> Result<Broker> {
    let settings = Arc::new((Config::from_endpoint(&mut endpoint)?, endpoint.clone()));
    let config: GetConfig = Arc::new(move || {
        let settings = Arc::clone(&settings);
        Box::pin(async move {
            let (config, endpoint) = &*settings;
            Ok(config.clone().with_login(endpoint.login().await?))
        })
    });
    RabbitMq { config, endpoint }.connect().await
}

/// The options of a connection to RabbitMQ.
///
/// Prefer [`Connector`](crate::Connector), which works for every broker, and also has events and rotating credentials.
///
/// Uses one connection to consume and one to publish. A broker that is short of memory reads nothing from a connection
/// that publishes, so acks would not arrive there.
#[must_use]
pub struct RabbitMq {
    config: GetConfig,
    /// The settings that stay the same: the observer, the timeout for the startup, and the compression.
    endpoint: Endpoint,
}

impl RabbitMq {
    /// Uses these settings for each connection.
    pub fn new(config: Config) -> Self {
        let endpoint = config.endpoint();
        Self { config: Arc::new(move || Box::pin(ready(Ok(config.clone())))), endpoint }
    }

    /// Connects. Tries for up to 30 s while no host answers. Later, lost connections are opened again without a limit.
    ///
    /// # Errors
    ///
    /// At once: `Invalid`, `Unauthorized`, or `NotFound` for the virtual host. After 30 s: the last error of each host.
    pub async fn connect(self) -> Result<Broker> {
        self.connect_boxed().await
    }

    #[inline(never)]
    fn connect_boxed(self) -> Precompiled<'static, Result<Broker>> {
        Box::pin(async move {
            let client = Client::connect(&self.endpoint, self.config, finish_wait_queues).await?;
            Ok(broker(client).with_compression(self.endpoint.compression))
        })
    }
}

impl fmt::Debug for RabbitMq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMq").finish_non_exhaustive()
    }
}
