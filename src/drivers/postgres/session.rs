//! Logs in to a server, and runs transactions on the open connection.
//!
//! [`Server`] has what all connections of a broker share, and finds a host that works. A [`Session`] is one open
//! socket, which `connection.rs` replaces when it is lost. A [`Profile`] has the settings of a transaction.
//!
//! Behind a pooler, each transaction can run in another session of the server, which other clients use afterwards. So
//! each transaction brings its own settings, and they end with it.

mod cancel;

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::future::{BoxFuture, Either, join, join3, select, try_join};
use futures::{FutureExt, TryStreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio_postgres::config::SslNegotiation;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Config, Row, Socket, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use self::cancel::cancel;
use super::errors::{classify, classify_login, ends_session, refuses_transport};
use super::options::{APPLICATION_NAME, Options, is_socket};
use super::waiters::Waiters;
use crate::drivers::shared::connecting::dialer::{Dialer, Watch, log_events};
use crate::drivers::shared::connecting::reconnect::Link;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::network::connection::Credentials;
use crate::network::tls;
use crate::network::url::Address;

/// The number of statements that run at once. The others wait without a timeout, so that a burst does not exceed it.
const MAX_STATEMENTS: u32 = 32;

/// The server must end a slow statement this long before the client gives up. Otherwise it could lease messages to a
/// client that no longer waits for them.
const MARGIN: Duration = Duration::from_secs(3);

/// The timeout for logging in to one host, unless `connect_timeout` is longer.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(8);

/// The timeout for connecting, and for most statements. It is shorter than that of the engine, so that a silent
/// connection is replaced.
pub(super) const TIMEOUT: Duration = Duration::from_secs(8);

/// For settlements and the owners of exclusive queues: waits for the disk of the primary, but not for standbys.
pub(super) static SETTLING: LazyLock<Profile> =
    LazyLock::new(|| Profile::new(TIMEOUT).with_indexes().without_standbys());

/// For fetches, which do not wait for the disk. If a crash of the server undoes a lease, its message is delivered
/// again. The next settlement flushes all earlier leases.
pub(super) static FETCHING: LazyLock<Profile> =
    LazyLock::new(|| Profile::new(TIMEOUT).with_indexes().without_flush());

/// The values of a statement, with their types.
pub(super) type Values<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// The hosts of a database, and the state that all connections of one broker share.
pub(super) struct Server {
    options: Options,
    pub(super) dialer: Arc<Dialer>,
    /// Gets the notifications of all connections.
    pub(super) waiters: Arc<Waiters>,
    /// True once a source has found a keyed queue.
    pub(super) has_keyed_queues: AtomicBool,
}

impl Server {
    pub(super) fn new(options: Options) -> Arc<Self> {
        let dialer = Dialer::new(&options.endpoint, log_events!("windlass::postgres", "PostgreSQL"));
        Arc::new(Self { options, dialer, waiters: Arc::default(), has_keyed_queues: false.into() })
    }

    /// Connects with the current login and the current certificates.
    async fn connect(&self) -> Result<(LoggedIn, Address)> {
        let Options { endpoint, security, config, .. } = &self.options;
        let (login, mut tls) = (endpoint.login().await?, security.load()?);
        if config.get_ssl_negotiation() == SslNegotiation::Direct {
            tls.alpn_protocols = vec![b"postgresql".into()];
        }
        let (tls, hosts) = (MakeRustlsConnect::new(tls), self.options.addresses());
        let timeout = LOGIN_TIMEOUT.max(config.get_connect_timeout().copied().unwrap_or_default());
        let connected =
            self.dialer.any(&hosts, timeout, |host| self.connect_to(host, &login, &tls).boxed()).await;
        connected.map_err(|error| match error.kind() {
            ErrorKind::Timeout => no_response().with_source(error),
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
            // If the server refuses this transport, the first error says more.
            if !again.as_ref().is_err_and(refuses_transport) {
                result = again;
            }
        }
        result.map_err(|error| classify_login(error, config.get_user().unwrap_or_default()))
    }
}

/// A new connection.
struct LoggedIn {
    client: Client,
    /// Reads and writes the socket until the connection ends.
    traffic: BoxFuture<'static, Result<(), tokio_postgres::Error>>,
    tls: NamedTls,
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

pub(super) fn no_response() -> Error {
    Error::new(ErrorKind::Disconnected, "connect").with_message("the server did not respond")
}

/// Encrypts for a server whose name can differ from its address.
#[derive(Clone)]
struct NamedTls {
    tls: MakeRustlsConnect,
    name: String,
}

impl MakeTlsConnect<Socket> for NamedTls {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Error;

    fn make_tls_connect(&mut self, _: &str) -> Result<Self::TlsConnect, Self::Error> {
        MakeTlsConnect::<Socket>::make_tls_connect(&mut self.tls, &self.name)
    }
}

/// The settings of a transaction.
#[derive(Clone)]
pub(super) struct Profile {
    /// Empty for a statement that is its own transaction.
    begin: String,
    /// The timeout of the client.
    pub(super) timeout: Duration,
}

impl Profile {
    /// With a higher isolation level, consumers would fail because of each other. The second timeout frees the locks
    /// if the network fails just before the commit.
    pub(super) fn new(client_timeout: Duration) -> Self {
        let timeout = client_timeout
            .saturating_sub(MARGIN)
            .max(client_timeout / 2)
            .as_millis()
            .clamp(1, i32::MAX as u128);
        let begin = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = {timeout}; \
             SET LOCAL idle_in_transaction_session_timeout = 10000"
        );
        Self { begin, timeout: client_timeout }
    }

    /// Runs a single statement with the settings of the session. That costs the server less.
    pub(super) fn bare(timeout: Duration) -> Self {
        Self { begin: String::new(), timeout }
    }

    /// Makes the planner use the index that has the order of a query, whatever the statistics say. A sort that cannot be
    /// avoided then seems so expensive that the server would compile the statement, so that is turned off, too.
    pub(super) fn with_indexes(mut self) -> Self {
        self.begin += "; SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; \
                       SET LOCAL enable_sort = off; SET LOCAL jit = off; \
                       SET LOCAL max_parallel_workers_per_gather = 0; SET LOCAL plan_cache_mode = force_custom_plan";
        self
    }

    /// Fails instead of waiting for a lock, which would hold up all statements behind this one on the connection.
    pub(super) fn without_lock_waits(mut self) -> Self {
        self.begin += "; SET LOCAL lock_timeout = 2";
        self
    }

    /// Commits without waiting for standbys. Otherwise, while a standby is lost, each fetch would lease messages and
    /// then time out, until they have too many deliveries. The price: a failover can deliver the latest messages again.
    fn without_standbys(mut self) -> Self {
        self.begin += "; SELECT set_config('synchronous_commit', 'local', true) \
                       WHERE current_setting('synchronous_commit') <> 'off'";
        self
    }

    /// Waits for the disk, and for any synchronous standbys, although the server, the database or the role has turned that
    /// off. Any other level stays.
    pub(super) fn with_flush(mut self) -> Self {
        self.begin += "; SELECT set_config('synchronous_commit', 'on', true) \
                       WHERE current_setting('synchronous_commit') = 'off'";
        self
    }

    /// Commits without waiting for standbys or for the disk. A crash of the server can undo the transaction, unless a
    /// later one has waited.
    pub(super) fn without_flush(mut self) -> Self {
        self.begin += "; SET LOCAL synchronous_commit = off";
        self
    }
}

/// An open connection. Dropping it closes the socket.
pub(super) struct Session {
    /// Creates the requests for [`transact`](Self::transact).
    pub(super) client: Client,
    host: Address,
    tls: NamedTls,
    watch: Watch,
    task: AbortOnDropHandle<()>,
    /// Has a permit for each statement that may run now. Closed when the connection is lost.
    permits: Arc<Semaphore>,
    /// Keeps the requests of one transaction together.
    sending: Mutex<()>,
    is_cancelled: AtomicBool,
    /// False behind a pooler. Empty until the first call of `is_direct`.
    is_direct: OnceCell<bool>,
    prepared: Prepared,
}

impl Session {
    pub(super) async fn open(server: Arc<Server>, purpose: &'static str) -> Result<Self> {
        let (LoggedIn { client, traffic, tls }, host) = server.connect().await?;
        let watch = server.dialer.connected(purpose, &host);
        let observer = watch.clone();
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = traffic.await {
                observer.lose(classify(purpose, error));
            }
        }));
        let permits = Arc::new(Semaphore::new(MAX_STATEMENTS as usize));
        Ok(Self {
            client,
            host,
            tls,
            watch,
            task,
            permits,
            sending: Mutex::default(),
            is_cancelled: false.into(),
            is_direct: OnceCell::new(),
            prepared: Prepared::default(),
        })
    }

    /// Waits until another statement may run. Returns `None` if the connection is lost.
    pub(super) async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).acquire_owned().await.ok()
    }

    /// Runs `work` in a transaction. It must be one request, which it sends when it is first polled.
    ///
    /// Takes one round trip, and is cancel safe, because the first poll sends the commit, too. After an error, the
    /// server treats the commit as a rollback.
    pub(super) async fn transact<T>(
        &self,
        operation: &'static str,
        profile: &Profile,
        work: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T> {
        let frame = async |script| match profile.begin.is_empty() {
            true => Ok(()),
            false => self.client.batch_execute(script).await,
        };
        let mut all = pin!(join3(frame(&*profile.begin), work, frame("COMMIT")));
        // The first poll sends `BEGIN`, the work and `COMMIT`. Only that poll takes the lock, so that no request of another
        // thread lands inside this transaction.
        let mut sending = Some(&self.sending);
        let (begun, done, committed) = poll_fn(|context| {
            let _sending = sending.take().map(|sending| sending.lock());
            all.as_mut().poll(context)
        })
        .await;
        begun.and(done).and_then(|done| committed.map(|()| done)).map_err(|error| {
            let (is_lost, error) = (ends_session(&error), classify(operation, error));
            if is_lost {
                // The client may not have noticed yet.
                self.lose(error.clone());
            }
            error
        })
    }

    /// Runs a statement like [`transact`](Self::transact). On a direct connection, the server soon stops parsing it for
    /// each call. That needs no extra round trip.
    pub(super) async fn run_frequent(
        &self,
        operation: &'static str,
        profile: &Profile,
        statement: &'static str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>> {
        let query = async {
            match self.is_direct.get() {
                Some(true) => self.prepared.query(&self.client, statement, values).await,
                _ => self.client.query_typed(statement, values).await,
            }
        };
        join(self.is_direct(), self.transact(operation, profile, query)).await.1
    }

    /// Returns false behind a pooler, whose clients share the sessions of the server, or if that is unknown.
    pub(super) async fn is_direct(&self) -> bool {
        let ask = async || {
            let (profile, query) =
                (Profile::bare(TIMEOUT), self.client.query_typed("SELECT pg_backend_pid()", &[]));
            let rows = self.transact("connect", &profile, query).await.unwrap_or_else(|error| {
                tracing::debug!(target: "windlass::postgres", error = %Escaped(&error), "cannot rule out a pooler");
                Vec::new()
            });
            let pid = rows.first().and_then(|row| row.try_get::<_, i32>(0).ok());
            // A pooler invents the process id that it announces at the login.
            pid.is_some() && pid == cancel::pid(&self.client.cancel_token()).await
        };
        *self.is_direct.get_or_init(|| Box::pin(ask())).await
    }

    /// Marks the session as lost, so that the next call opens a new one.
    pub(super) fn lose(&self, error: Error) {
        self.watch.lose(error);
        self.permits.close();
    }

    /// Returns true if a successful commit may not have reached the standbys. If a cancel request ends the wait for
    /// them, the server reports no error.
    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::SeqCst)
    }

    /// Asks the server to end the running statement, which can belong to any call.
    pub(super) async fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
        if let Err(error) = cancel(&self.client.cancel_token(), &self.host, &self.tls).await {
            tracing::debug!(target: "windlass::postgres", error = %Escaped(&error), "could not cancel a statement");
        }
    }

    /// Ends the session, unless a call still uses it.
    pub(super) async fn close(self: Arc<Self>) {
        self.watch.end();
        if let Some(Self { client, task, .. }) = Arc::into_inner(self) {
            drop(client); // ends the session, and with it the task
            let _ = task.await;
        }
    }
}

impl Link for Session {
    fn is_usable(&self) -> bool {
        !self.client.is_closed() && !self.watch.has_ended()
    }
}

/// The prepared statements of one session, by their text. Only for direct connections: a pooler could lose them.
#[derive(Default)]
struct Prepared(Mutex<HashMap<&'static str, Statement>>);

impl Prepared {
    fn lock(&self) -> MutexGuard<'_, HashMap<&'static str, Statement>> {
        self.0.lock()
    }

    /// Runs a statement, and prepares it for later calls. Sends all requests when it is first polled.
    async fn query(
        &self,
        client: &Client,
        text: &'static str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let statement = self.lock().get(text).cloned();
        if let Some(statement) = statement {
            let rows =
                client.query(&statement, &Vec::from_iter(values.iter().map(|(value, _)| *value))).await;
            // The server may have forgotten the statement.
            return rows.inspect_err(|_| drop(self.lock().remove(text)));
        }
        let types = Vec::from_iter(values.iter().map(|(_, kind)| kind.clone()));
        let (statement, rows) =
            Box::pin(join(client.prepare_typed(text, &types), client.query_typed(text, values))).await;
        self.lock().insert(text, statement?);
        rows
    }
}
