//! Finds a host that works, and logs in.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::future::{BoxFuture, Either, select, try_join};
use futures::{FutureExt, TryStreamExt, stream};
use tokio_postgres::config::SslNegotiation;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Client, Config, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::errors::{classify_login, refuses_transport};
use super::options::{APPLICATION_NAME, Options, is_socket};
use super::waiters::Waiters;
use crate::drivers::shared::connecting::dialer::{Dialer, log_events};
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::Credentials;
use crate::network::tls;
use crate::network::url::Address;

/// The time limit for logging in to one host, unless `connect_timeout` is longer.
const LOGIN_LIMIT: Duration = Duration::from_secs(8);

/// The hosts of a database.
pub(super) struct Server {
    options: Options,
    pub(super) dialer: Arc<Dialer>,
    /// Gets the notifications of all connections.
    pub(super) waiters: Arc<Waiters>,
    /// True once a source has found a keyed queue.
    pub(super) has_keyed_queues: AtomicBool,
}

/// A new connection.
pub(super) struct LoggedIn {
    pub(super) client: Client,
    /// Reads and writes the socket until the connection ends.
    pub(super) traffic: BoxFuture<'static, Result<(), tokio_postgres::Error>>,
    pub(super) tls: NamedTls,
}

impl Server {
    pub(super) fn new(options: Options) -> Arc<Self> {
        let dialer = Dialer::new(&options.endpoint, log_events!("windlass::postgres", "PostgreSQL"));
        Arc::new(Self { options, dialer, waiters: Arc::default(), has_keyed_queues: false.into() })
    }

    /// Connects with the current login and the current certificates.
    pub(super) async fn connect(&self) -> Result<(LoggedIn, Address)> {
        let Options { endpoint, security, config, .. } = &self.options;
        let (login, mut tls) = (endpoint.login().await?, security.load()?);
        if config.get_ssl_negotiation() == SslNegotiation::Direct {
            tls.alpn_protocols = vec![b"postgresql".into()];
        }
        let (tls, hosts) = (MakeRustlsConnect::new(tls), self.options.addresses());
        let limit = LOGIN_LIMIT.max(config.get_connect_timeout().copied().unwrap_or_default());
        let connected =
            self.dialer.any(&hosts, limit, |host| self.connect_to(host, &login, &tls).boxed()).await;
        connected.map_err(|error| match error.kind() {
            ErrorKind::Timeout => no_answer().with_source(error),
            _ => error,
        })
    }

    /// Connects to one host. `prefer` and `allow` try both with and without encryption.
    async fn connect_to(
        &self,
        host: Address,
        login: &Credentials,
        tls: &MakeRustlsConnect,
    ) -> Result<LoggedIn> {
        let (security, mut config) = (&self.options.security, self.options.config_for(&host, login)?);
        let tls = NamedTls { tls: tls.clone(), name: self.options.server_name(&host).to_owned() };
        let (first, second) = security.tries(is_socket(&host.name));
        let mut result = log_in(config.ssl_mode(first), &tls, &self.waiters).await;
        // A certificate that fails its check must not lead to a connection without any.
        let may_try_again = |error: &tokio_postgres::Error| {
            refuses_transport(error) || !security.checks_certificate() && tls::explain(error).is_some()
        };
        if let Some(second) = second.filter(|_| result.as_ref().is_err_and(may_try_again)) {
            let again = log_in(config.ssl_mode(second), &tls, &self.waiters).await;
            if !again.as_ref().is_err_and(refuses_transport) {
                result = again;
            }
        }
        result.map_err(|error| classify_login(error, config.get_user().unwrap_or_default()))
    }
}

/// Logs in and runs an empty transaction, because a pooler reports some faults only then.
async fn log_in(
    config: &Config,
    tls: &NamedTls,
    waiters: &Arc<Waiters>,
) -> Result<LoggedIn, tokio_postgres::Error> {
    let (client, mut connection) = config.connect(tls.clone()).await?;
    let waiters = Arc::clone(waiters);
    let traffic = stream::poll_fn(move |context| connection.poll_message(context)).try_for_each(move |message| {
        match message {
            AsyncMessage::Notification(notification) => waiters.wake(notification.payload()),
            AsyncMessage::Notice(notice) => {
                tracing::debug!(target: "windlass::postgres", notice = ?notice.message(), "the server sent a notice");
            }
            _ => {}
        }
        std::future::ready(Ok(()))
    });
    // PgBouncer would leave the name in each session, for clients that have none. A direct connection keeps its name.
    let has_default_name = config.get_application_name() == Some(APPLICATION_NAME);
    let begin = if has_default_name { "BEGIN; RESET application_name" } else { "BEGIN" };
    let probe = try_join(client.batch_execute(begin), client.batch_execute("COMMIT")).boxed();
    let traffic = match select(probe, traffic.boxed()).await {
        Either::Left((probed, traffic)) => probed.map(|_| traffic)?,
        // The last reply has the reason.
        Either::Right((ended, probe)) => probe.await.map(|_| std::future::ready(ended).boxed())?,
    };
    Ok(LoggedIn { client, traffic, tls: tls.clone() })
}

pub(super) fn no_answer() -> Error {
    Error::new(ErrorKind::Disconnected, "connect").with_message("the server did not respond")
}

/// Encrypts for a server whose name can differ from its address.
#[derive(Clone)]
pub(super) struct NamedTls {
    pub(super) tls: MakeRustlsConnect,
    pub(super) name: String,
}

impl MakeTlsConnect<Socket> for NamedTls {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Error;

    fn make_tls_connect(&mut self, _: &str) -> Result<Self::TlsConnect, Self::Error> {
        MakeTlsConnect::<Socket>::make_tls_connect(&mut self.tls, &self.name)
    }
}
