//! Opens connections to the hosts of a broker.

use std::sync::Arc;

use super::options::{Options, REPLY_TIMEOUT};
use super::wire::Session;
use crate::clock::{SystemClock, within};
use crate::drivers::rabbitmq::rules::risks::RiskLog;
use crate::drivers::rabbitmq::rules::unanswered;
use crate::drivers::shared::connecting::dialer::{Dialer, Watch, log_events};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::network::socket;
use crate::network::url::Address;

pub(super) const LOG: &str = "windlass::amqp10";

/// A broker that has accepted the settings once.
pub(super) struct Server {
    pub(super) options: Options,
    pub(super) dialer: Arc<Dialer>,
    pub(super) risks: RiskLog,
}

impl Server {
    /// Waits until a connection succeeds.
    pub(super) async fn start(endpoint: Endpoint) -> Result<Self> {
        let dialer = Dialer::new(&endpoint, log_events!(LOG, "RabbitMQ"));
        let server = Self { options: Options::new(endpoint)?, dialer, risks: RiskLog::default() };
        let (_, host) = server.dialer.start(|| server.open()).await?;
        server.dialer.connected("check", &host).end();
        Ok(server)
    }

    /// Opens a connection to the first host that answers. If it lasts longer than one call, pass the host to
    /// `Dialer::connected`, so that the program gets its connection events.
    pub(super) async fn open(&self) -> Result<(Session, Address)> {
        let options = &self.options;
        // This future is large.
        let opened = Box::pin(async {
            let (login, encryption) = (&options.login().await?, &options.encryption()?);
            let open = |host| async move {
                Session::open(socket::open(&host, encryption.as_ref()).await?, login.clone(), options).await
            };
            self.dialer.any(&options.hosts, options.connect_timeout, open).await
        });
        opened.await.map_err(|error| self.dialer.reconsider(error))
    }

    /// Lets the next connection begin with another host, because this one may be cut off from its cluster.
    pub(super) fn pass_over(&self, host: &Address) {
        self.dialer.pass_over(&self.options.hosts, host);
    }
}

/// Reports the error that ends a connection, unless the broker has only refused a request.
pub(super) fn report_end(watch: &Watch, error: &Error) {
    if error.kind() == ErrorKind::Disconnected {
        watch.lose(error.clone());
    }
}

/// Waits for the broker, for at most 5 s.
pub(super) async fn with_timeout<T>(
    operation: &'static str,
    reply: impl Future<Output = Result<T>>,
) -> Result<T> {
    let reply = within(&SystemClock, REPLY_TIMEOUT, reply).await;
    reply.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, operation)))
}

/// Like `with_timeout`, for a reply that a majority of a quorum queue's nodes must agree on. The error then names the
/// queue, because the connection itself may be healthy.
pub(super) async fn from_queue<T>(
    operation: &'static str,
    queue: &str,
    reply: impl Future<Output = Result<T>>,
) -> Result<T> {
    within(&SystemClock, REPLY_TIMEOUT, reply).await.unwrap_or_else(|| Err(unanswered(operation, queue)))
}
