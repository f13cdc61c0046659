use std::error::Error as _;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_compat::Compat;
use futures::StreamExt;
use futures::future::BoxFuture;
use lapin::ConnectionProperties;
use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};
use lapin::tcp::{AsyncTcpStream, RustlsConnector, RustlsConnectorConfig};
use lapin::uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::config::Config;
use super::guard::{self, Guarded};
use crate::clock::{Clock, SystemClock, after, within};
use crate::connection::{ConnectionEvent, Tls};
use crate::error::{Chain, Error, ErrorKind, Result};

/// The time limit for one answer of the broker. The heartbeat notices only a broker that is silent altogether.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// The time limit for each step of closing.
pub(super) const CLOSE_LIMIT: Duration = Duration::from_secs(1);

pub(super) type GetConfig = Arc<dyn Fn() -> BoxFuture<'static, Result<Config>> + Send + Sync>;
pub(super) type OnEvent = Arc<dyn Fn(ConnectionEvent) + Send + Sync>;

/// A connection that opens when it is needed, and again after it was lost.
pub(super) struct Connection {
    config: GetConfig,
    /// `consume` or `publish`, for the management UI.
    purpose: &'static str,
    on_event: OnEvent,
    current: Mutex<Option<Arc<Open>>>,
    connecting: tokio::sync::Mutex<()>,
    closed: CancellationToken,
    /// The index of the host to try first: the last one that worked, or the one after a silent host.
    first_host: AtomicUsize,
    /// The time limit for publishing, from the settings of the last connect.
    publish_timeout_ms: AtomicU64,
}

/// An open connection, with the task that reports its events.
pub(super) struct Open {
    pub(super) connection: lapin::Connection,
    config: Config,
    opened_at: Instant,
    /// The broker has refused a command. Perhaps the login has expired.
    is_refused: Arc<AtomicBool>,
    /// No more channels can be opened.
    is_full: AtomicBool,
    _events: AbortOnDropHandle<()>,
}

impl Connection {
    pub(super) fn new(config: GetConfig, purpose: &'static str, on_event: OnEvent) -> Self {
        let (current, connecting) = (Mutex::default(), tokio::sync::Mutex::default());
        let (closed, first_host) = (CancellationToken::new(), AtomicUsize::new(0));
        let publish_timeout_ms = AtomicU64::new(Config::default().publish_timeout_ms);
        Self { config, purpose, on_event, current, connecting, closed, first_host, publish_timeout_ms }
    }

    /// Returns the connection if it is open.
    pub(super) fn current(&self) -> Option<Arc<Open>> {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner).clone();
        current.filter(|open| open.connection.status().connected() && !open.is_full.load(Ordering::Relaxed))
    }

    /// Opens a channel. Connects first if necessary.
    pub(super) async fn channel(&self) -> Result<lapin::Channel> {
        let opened = self.closed.run_until_cancelled(async {
            let open = self.open().await?;
            let opened = self.answer("open channel", open.connection.create_channel()).await;
            let lost = [ErrorKind::Disconnected, ErrorKind::Timeout];
            if opened.as_ref().err().is_none_or(|error| lost.contains(&error.kind())) {
                return opened;
            }
            // A connection has 2,047 channel numbers, and lapin never reuses one that the broker closed. So this opens
            // a new connection. The old one closes with its last channel.
            open.is_full.store(true, Ordering::Relaxed);
            self.answer("open channel", self.open().await?.connection.create_channel()).await
        });
        opened.await.unwrap_or_else(|| Err(Error::new(ErrorKind::Closed, "open channel")))
    }

    /// Waits for an answer of the broker, for at most 10 s.
    pub(super) async fn answer<T>(
        &self,
        operation: &'static str,
        answer: impl Future<Output = lapin::Result<T>>,
    ) -> Result<T> {
        match within(&SystemClock, ANSWER_LIMIT, answer).await {
            Some(answer) => answer.map_err(|error| classify(operation, &error)),
            None => Err(Error::new(ErrorKind::Timeout, operation)),
        }
    }

    /// Closes the connection for good.
    pub(super) async fn close(&self) {
        self.closed.cancel();
        let _guard = self.connecting.lock().await;
        if let Some(open) = self.current() {
            // A blocked connection never answers.
            let _ = within(&SystemClock, CLOSE_LIMIT, open.connection.close(200, "".into())).await;
        }
    }

    async fn open(&self) -> Result<Arc<Open>> {
        let _guard = self.connecting.lock().await;
        if let Some(open) = self.current() {
            let is_suspect = after(open.opened_at, ANSWER_LIMIT) <= SystemClock.now()
                && open.is_refused.swap(false, Ordering::Relaxed);
            let is_outdated = is_suspect && self.settings().await.is_ok_and(|config| config != open.config);
            if !is_outdated {
                return Ok(open);
            }
        }
        let was_open = self.current.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        // After the first connection, all errors are transient: a password or a file is being replaced, or the broker
        // is starting.
        self.connect_to_any().await.map_err(|error| {
            let transient = was_open || error.is_transient();
            error.with_transient(transient)
        })
    }

    pub(super) fn publish_timeout(&self) -> Duration {
        Duration::from_millis(self.publish_timeout_ms.load(Ordering::Relaxed))
    }

    /// Reads the settings, for at most 10 s, because all sources wait for this call.
    async fn settings(&self) -> Result<Config> {
        let config = within(&SystemClock, ANSWER_LIMIT, (self.config)()).await;
        config.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "read the settings")))
    }

    async fn connect_to_any(&self) -> Result<Arc<Open>> {
        let config = self.settings().await?;
        config.check()?;
        self.publish_timeout_ms.store(config.publish_timeout_ms, Ordering::Relaxed);
        let tls = config.tls.as_ref().map(load).transpose()?;
        let hosts: Vec<_> = config.hosts().collect::<Result<_>>()?;
        let limit = Duration::from_millis(config.connect_timeout_ms);
        let first = self.first_host.load(Ordering::Relaxed);
        let mut errors = Vec::new();
        for index in (first..first + hosts.len()).map(|index| index % hosts.len()) {
            let (host, port) = hosts[index];
            let mut connecting = Box::pin(self.connect(&config, tls.clone(), host, port));
            let mut connected = within(&SystemClock, limit / 2, &mut connecting).await;
            if connected.is_none() {
                // The caller may give up before this host answers. Then the next attempt starts with the next host.
                self.first_host.store(index + 1, Ordering::Relaxed);
                connected = within(&SystemClock, limit / 2, connecting).await;
            }
            let error = match connected {
                Some(Ok(connection)) => {
                    self.first_host.store(index, Ordering::Relaxed);
                    let connection = self.watch(connection, format!("{host}:{port}"), config.clone());
                    *self.current.lock().unwrap_or_else(PoisonError::into_inner) =
                        Some(Arc::clone(&connection));
                    return Ok(connection);
                }
                Some(Err(error)) => error,
                None => Error::new(ErrorKind::Timeout, "connect"),
            };
            errors.push((format!("{host}:{port}"), error));
        }
        let explain = |(host, error): &(String, Error)| match error.source() {
            Some(cause) => format!("{host}: {}", Chain(cause)),
            None => format!("{host}: {}", error.kind()),
        };
        let tried: Vec<_> = errors.iter().map(explain).collect();
        // If only some hosts refuse the login, another try may reach one that does not.
        let kinds = errors.iter().map(|(_, error)| error.kind());
        let kind = kinds.reduce(|a, b| if a == b { a } else { ErrorKind::Disconnected });
        let kind = kind.unwrap_or(ErrorKind::Invalid);
        let transient = !matches!(kind, ErrorKind::Unauthorized | ErrorKind::NotFound);
        Err(Error::new(kind, "connect").with_message(tried.join("; ")).with_transient(transient))
    }

    async fn connect(
        &self,
        config: &Config,
        tls: Option<RustlsConnector>,
        host: &str,
        port: u16,
    ) -> Result<lapin::Connection> {
        let uri = AMQPUri {
            scheme: AMQPScheme::AMQP, // `dial` encrypts
            authority: AMQPAuthority {
                userinfo: AMQPUserInfo { username: config.user.clone(), password: config.password.clone() },
                host: host.to_owned(),
                port,
            },
            vhost: config.virtual_host.clone(),
            query: AMQPQueryString {
                heartbeat: Some(config.heartbeat_seconds),
                ..AMQPQueryString::default()
            },
        };
        let server_name = config.tls.as_ref().and_then(|tls| tls.server_name.clone());
        let server_name = server_name.unwrap_or_else(|| host.to_owned());
        let dial = async move |uri: AMQPUri, _| {
            let stream = dial(&uri.authority, tls.as_ref(), &server_name).await?;
            Ok(AsyncTcpStream::Plain(Guarded::new(stream)))
        };
        let name = format!("{} ({})", config.name, self.purpose);
        let properties = ConnectionProperties::default()
            .with_connection_name(name.into())
            .with_client_property("product".into(), "windlass".into())
            .with_client_property("version".into(), env!("CARGO_PKG_VERSION").into());
        let connected = Box::pin(lapin::Connection::connector(uri, guard::runtime(), dial, properties)).await;
        connected.map_err(|error| classify("connect", &error))
    }

    /// Reports the events of a new connection until it ends.
    fn watch(&self, connection: lapin::Connection, host: String, config: Config) -> Arc<Open> {
        let is_refused = Arc::new(AtomicBool::new(false));
        let refused = Arc::clone(&is_refused);
        let (on_event, purpose) = (Arc::clone(&self.on_event), self.purpose);
        let report = move |event: ConnectionEvent| {
            match event {
                ConnectionEvent::Connected { .. } | ConnectionEvent::Unblocked => {
                    tracing::info!(target: "windlass::rabbitmq::connection", purpose, "RabbitMQ: {event}");
                }
                _ => tracing::warn!(target: "windlass::rabbitmq::connection", purpose, "RabbitMQ: {event}"),
            }
            on_event(event);
        };
        report(ConnectionEvent::Connected { host });
        let mut events = Box::pin(connection.events_listener());
        let events = async move {
            while let Some(event) = events.next().await {
                match event {
                    lapin::Event::ConnectionBlocked(reason) => report(ConnectionEvent::Blocked { reason }),
                    lapin::Event::ConnectionUnblocked => report(ConnectionEvent::Unblocked),
                    lapin::Event::Error(error) if is_forbidden(&error) => {
                        refused.store(true, Ordering::Relaxed);
                    }
                    // A refused command ends only its channel.
                    lapin::Event::Error(error) if is_soft(&error) => {}
                    lapin::Event::Error(error) => {
                        return report(ConnectionEvent::Lost { error: classify("connection", &error) });
                    }
                    _ => {}
                }
            }
        };
        let _events = AbortOnDropHandle::new(tokio::spawn(events));
        let (opened_at, is_full) = (SystemClock.now(), AtomicBool::new(false));
        Arc::new(Open { connection, config, opened_at, is_refused, is_full, _events })
    }
}

async fn dial(
    to: &AMQPAuthority,
    tls: Option<&RustlsConnector>,
    server_name: &str,
) -> io::Result<AsyncTcpStream<Compat<TcpStream>>> {
    let stream = TcpStream::connect((to.host.as_str(), to.port)).await?;
    stream.set_nodelay(true)?;
    let stream = AsyncTcpStream::Plain(Compat::new(stream));
    match tls {
        Some(connector) => stream.into_rustls(connector, server_name).await,
        None => Ok(stream),
    }
}

/// Creates the TLS connector from the certificate files.
fn load(tls: &Tls) -> Result<RustlsConnector> {
    let invalid = |text: String| Error::new(ErrorKind::Invalid, "load certificates").with_message(text);
    let mut roots = Vec::new();
    if let Some(file) = &tls.ca_file {
        let certificates = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
        roots = certificates.map_err(|error| invalid(format!("`{}`: {error}", file.display())))?;
    }
    let trust = match RustlsConnectorConfig::new_with_native_certs() {
        Ok(system) => system,
        Err(_) if !roots.is_empty() => RustlsConnectorConfig::default(),
        Err(error) => {
            return Err(invalid("the system trusts no certificate authority; set `ca_file`".into())
                .with_source(error));
        }
    };
    let trust = trust.with_parsable_certificates(roots);
    let connector = match (&tls.certificate_file, &tls.key_file) {
        (None, None) => trust.connector_with_no_client_auth(),
        (Some(certificate), Some(key)) => {
            let chain: Result<Vec<_>, _> =
                CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
            let chain = chain.map_err(|error| invalid(format!("`{}`: {error}", certificate.display())))?;
            // The error could quote the key.
            let key = PrivateKeyDer::from_pem_file(key)
                .map_err(|_| invalid(format!("`{}` holds no private key in PEM format", key.display())))?;
            trust.connector_with_single_cert(chain, key)
        }
        _ => return Err(invalid("set both `certificate_file` and `key_file`, or none of them".into())),
    };
    connector.map_err(|error| invalid("the certificates cannot be used".into()).with_source(error))
}

fn is_soft(error: &lapin::Error) -> bool {
    matches!(error.kind(), lapin::ErrorKind::ProtocolError(error) if matches!(error.kind(), AMQPErrorKind::Soft(_)))
}

/// Returns true if the user lacks a permission.
pub(super) fn is_forbidden(error: &lapin::Error) -> bool {
    let forbidden = AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED);
    matches!(error.kind(), lapin::ErrorKind::ProtocolError(error) if *error.kind() == forbidden)
}

/// Maps an error of the client to its kind.
pub(super) fn classify(operation: &'static str, error: &lapin::Error) -> Error {
    let text = error.to_string();
    let kind = match error.kind() {
        lapin::ErrorKind::ProtocolError(error) => match error.kind() {
            AMQPErrorKind::Soft(AMQPSoftError::CONTENTTOOLARGE) => ErrorKind::Invalid,
            AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND) => ErrorKind::NotFound,
            AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED) if operation == "connect" => {
                ErrorKind::Unauthorized
            }
            AMQPErrorKind::Soft(AMQPSoftError::RESOURCELOCKED) => ErrorKind::AlreadyClaimed,
            AMQPErrorKind::Soft(_) if text.ends_with("in exclusive use") => ErrorKind::AlreadyClaimed,
            AMQPErrorKind::Soft(_) => ErrorKind::Refused,
            // The user has no access to the virtual host, or it does not exist.
            AMQPErrorKind::Hard(_) if text.contains(" refused for user ") => ErrorKind::Unauthorized,
            AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED) if operation == "connect" => ErrorKind::NotFound,
            AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED | AMQPHardError::RESOURCEERROR) => {
                ErrorKind::Refused
            }
            AMQPErrorKind::Hard(_) => ErrorKind::Disconnected,
        },
        lapin::ErrorKind::ChannelsLimitReached => ErrorKind::Refused,
        lapin::ErrorKind::AuthProviderError(_) => ErrorKind::Unauthorized,
        lapin::ErrorKind::SerialisationError(_) => ErrorKind::Invalid,
        _ => ErrorKind::Disconnected,
    };
    match text.split_once(" for user '") {
        // Errors must not name the user.
        Some((text, _)) => Error::new(kind, operation).with_source(text),
        None => Error::new(kind, operation).with_source(error.clone()),
    }
}
