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

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::backend::broker;
use crate::broker::Broker;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::config::Config;
use crate::drivers::rabbitmq::connect::connection::Connection;
use crate::drivers::rabbitmq::connect::login::GetConfig;
use crate::drivers::rabbitmq::declare::declarer::Declarer;
use crate::drivers::rabbitmq::delay::WayBuilder;
use crate::drivers::rabbitmq::wait_queues::finish_wait_queues;
use crate::drivers::rabbitmq::connect::probes::Probes;
use crate::drivers::rabbitmq::publish::publisher::Publisher;
use crate::drivers::rabbitmq::restore::{Restorer, log_notices};
use crate::drivers::rabbitmq::rules::priority_guard::PriorityGuard;
use crate::drivers::shared::connecting::dialer::{Dialer, log_events};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::precompiled::Precompiled;

// JOINED: Opens a broker from a [`Config`], or from the settings that all brokers share.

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
    /// The settings that stay the same: the observer, the time limit for the startup, and the compression.
    endpoint: Endpoint,
}

impl RabbitMq {
    /// Uses these settings for each connection.
    pub fn new(config: Config) -> Self {
        let endpoint = Endpoint {
            startup_timeout: config.startup_timeout,
            compression: config.compression,
            ..Endpoint::default()
        };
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
            let dialer =
                Dialer::new(&self.endpoint, log_events!("windlass::rabbitmq::connection", "RabbitMQ"));
            let [consuming, publishing, bulk] = ["consume", "publish", "bulk"]
                .map(|purpose| Connection::new(&dialer, &self.config, purpose, None));
            let channel = dialer.start(|| consuming.channel()).await?;
            let _ = channel.close(200, "".into()).await;
            publishing.set_publish_timeout(consuming.publish_timeout());
            let consuming = Arc::new(consuming);
            let silent = Dialer::silent(&self.endpoint);
            let declarer = Arc::new(Declarer::new(
                Arc::clone(&consuming),
                Arc::clone(&silent),
                Arc::clone(&self.config),
            ));
            let priorities = PriorityGuard::new(Arc::clone(&dialer));
            let restorer = Arc::new(Restorer::new(Arc::clone(&declarer) as _, dialer, log_notices!(LOG)));
            let ways = Arc::<WayBuilder>::default();
            let client = Arc::new_cyclic(|client| Client {
                consuming,
                probes: Probes::new(silent, self.config),
                publisher: Publisher::new(publishing, bulk, Arc::clone(&restorer)),
                restorer_task: AbortOnDropHandle::new(tokio::spawn(Arc::clone(&restorer).run())),
                ways_task: AbortOnDropHandle::new(tokio::spawn(finish_wait_queues(
                    Arc::clone(&ways),
                    client.clone(),
                ))),
                declarer,
                restorer,
                accepted: Mutex::default(),
                last_foreign: Mutex::default(),
                risks: Default::default(),
                has_logged_outage: false.into(),
                ways,
                priorities,
            });
            Ok(broker(client).with_compression(self.endpoint.compression))
        })
    }
}

impl fmt::Debug for RabbitMq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMq").finish_non_exhaustive()
    }
}



