//! Creates librdkafka clients, and tracks whether they are connected.
//!
//! librdkafka reconnects by itself, and reports failures only through callbacks and log lines. The [`Context`] of each
//! client turns those into an "outage": the error that explains why no broker can be used. The thread that polls a client
//! calls [`Context::probe`] to find out when the outage is over. `Connection` lists the states of a client. [`Cluster`]
//! has what all clients of a `Broker` share.
//!
//! A "broker" is a Kafka node, whereas `Broker` is windlass's handle to the whole cluster. A "member" is the client that
//! joins a consumer group and commits, and a "fetcher" is the client that reads the records (see `consumers`). "Signals"
//! are the events that both extract from librdkafka's log lines (see `signals`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rdkafka::admin::AdminClient;
use rdkafka::client::{Client, OAuthToken};
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::producer::{BaseProducer, Producer, ProducerContext};
use rdkafka::{ClientConfig, ClientContext};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::LOG;
use super::errors::{
    Request, disconnected, is_over_quota, may_be_over_quota, of_connection, of_expired_token,
};
use super::login::{EXTENSIONS, Login};
use super::native::{Logs, set_token};
use super::options::{Options, PORT, REQUEST_TIMEOUT, Sasl};
use super::signals::Signals;
use super::threads::{TICK, Threads};
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::shared::connecting::dialer::{Dialer, Watch, log_events};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::network::tls::{Encryption, Trust};
use crate::network::url::{Host, invalid};

/// The timeouts for the tries of a request. A client reports a refused login only between two tries.
const TRIES: Backoff = Backoff::new(Duration::from_millis(500)).with_max(Duration::from_secs(8));

/// The time for which a failed connection explains other errors. librdkafka repeats its report after 30 s.
const FAILURE_LIFETIME: Duration = Duration::from_secs(45);

/// The time for which a client may wait for a quota before its calls report that. Such quotas are for one second.
const QUOTA_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The time in which a client must replace its last connection. Brokers close idle connections, which is no outage.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The least time between two warnings about a quota for logins.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The time in which all brokers learn that a topic was created or deleted, also busy ones.
const PROPAGATION: Duration = Duration::from_secs(10);

/// The parts that all clients of a `Broker` share.
pub(super) struct Cluster {
    pub(super) options: Options,
    pub(super) dialer: Arc<Dialer>,
    pub(super) threads: Threads,
    login: Login,
    /// The last failed connection of any client, and its time. Only `explain` reads it. A later success does not clear
    /// it: it expires after `FAILURE_LIFETIME`.
    failure: Mutex<Option<(Error, Instant)>>,
    /// True once a probe of any client has succeeded, which shows that the settings fit the port. Never reset.
    has_connected: AtomicBool,
    quota_warned_at: Mutex<Option<Instant>>,
    /// The topics that this `Broker` has recently created or deleted, and the time by which all brokers know of that.
    changes: Mutex<HashMap<String, (Change, Instant)>>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Change {
    Created,
    Deleted,
}

impl Cluster {
    pub(super) fn new(mut endpoint: Endpoint) -> Result<Arc<Self>> {
        // By default, OpenSSL frees its state when the process exits, which crashes the threads of librdkafka that
        // still run. They use it even without TLS, for random numbers. This call disables the cleanup, unless OpenSSL
        // is already in use. https://github.com/openssl/openssl/issues/6214
        openssl_sys::init();
        let extensions = endpoint.url.take(EXTENSIONS).unwrap_or_default();
        let options = Options::take(&mut endpoint)?;
        // OpenSSL reads the files, too, but its errors name no fix.
        endpoint.tls.as_ref().map(|tls| Encryption::load(tls, Trust::FileOnly)).transpose()?;
        let dialer = Dialer::new(&endpoint, log_events!(LOG, "Kafka"));
        let (threads, login) = (Threads::default(), Login::new(endpoint, options.sasl, &extensions)?);
        Ok(Arc::new(Self {
            options,
            dialer,
            threads,
            login,
            failure: Mutex::default(),
            has_connected: AtomicBool::new(false),
            quota_warned_at: Mutex::default(),
            changes: Mutex::default(),
        }))
    }

    /// Adds the last failed connection to the error of a request that got no response.
    pub(super) fn explain(&self, error: Error) -> Error {
        if !matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Unconfirmed) {
            return error;
        }
        let failure =
            self.failure.lock().clone().filter(|(_, at)| SystemClock.now() < after(*at, FAILURE_LIFETIME));
        let fix = "check that the brokers are running, and that their `advertised.listeners` are reachable";
        let describe = |failure: &Error| {
            let text = failure.to_string();
            // `Display` starts with the operation and the kind, which the new sentence already states.
            let reason = text.trim_start_matches("connect: ").trim_start_matches("no connection: ");
            format!("the last connection attempt failed: {reason}")
        };
        let cause = match failure {
            // The error already names the quota.
            Some((failure, _)) if is_over_quota(&failure) && is_over_quota(&error) => return error,
            // A login, a certificate or a quota has its own fix in its text.
            Some((failure, _)) if !failure.is_transient() || is_over_quota(&failure) => describe(&failure),
            // Each failure has the operation `connect`. An error with that operation has its own reason.
            Some((failure, _)) if error.operation() != failure.operation() => {
                format!("{}; {fix}", describe(&failure))
            }
            _ => fix.into(),
        };
        let details = error.message().map(|text| format!("{text}; ")).unwrap_or_default();
        error.with_message(details + &cause)
    }

    /// Notes that this `Broker` has created or deleted a topic.
    pub(super) fn note_topic(&self, topic: &str, change: Change) {
        let (mut changes, now) = (self.changes.lock(), SystemClock.now());
        changes.retain(|_, (_, until)| now < *until);
        changes.insert(topic.into(), (change, after(now, PROPAGATION)));
    }

    /// Returns true if some brokers may not know yet of this change to a topic.
    pub(super) fn is_recent(&self, topic: &str, change: Change) -> bool {
        self.changes
            .lock()
            .get(topic)
            .is_some_and(|(last, until)| *last == change && SystemClock.now() < *until)
    }

    /// Returns the error for a failed request. A [new](Self::is_recent) topic is not missing, so the request can be
    /// repeated.
    pub(super) fn failed(&self, request: Request<'_>, cause: KafkaError) -> Error {
        match request.failed(cause) {
            error
                if error.kind() == ErrorKind::NotFound && self.is_recent(request.topic, Change::Created) =>
            {
                request.failed(KafkaError::MetadataFetch(Code::LeaderNotAvailable))
            }
            error => error,
        }
    }

    fn warn_of_quota(&self, error: &Error) {
        let (mut last, now) = (self.quota_warned_at.lock(), SystemClock.now());
        if last.is_none_or(|last| after(last, WARNING_INTERVAL) <= now) {
            *last = Some(now);
            drop(last);
            tracing::warn!(
                target: LOG, error = %Escaped(error),
                "the broker refused a login because of its connection quota; retrying"
            );
        }
    }

    /// Returns the times at which the certificate files were changed.
    fn certificate_versions(&self) -> Vec<Option<SystemTime>> {
        self.options.certificate_files().map(|file| std::fs::metadata(file).ok()?.modified().ok()).collect()
    }

    /// Creates a client. This blocks, and so does dropping it.
    pub(super) fn client<
        C: FromClientConfigAndContext<Context<T>> + HasClient<Context<T>> + 'static,
        T: Send + Sync,
    >(
        self: &Arc<Self>,
        mut config: ClientConfig,
        inner: T,
    ) -> Result<Arc<C>> {
        let token = (self.options.sasl == Sasl::Token).then(|| self.login.token()).transpose()?;
        if self.options.sasl == Sasl::Password {
            let (user, password) = self.login.user_and_password()?;
            config.set("sasl.username", user).set("sasl.password", password);
        }
        let (cluster, outage) = (Arc::clone(self), watch::Sender::default());
        let context = Context {
            inner,
            cluster,
            signals: Signals::default(),
            logs: Logs::default(),
            outage,
            connection: Mutex::default(),
            certificate_versions: self.certificate_versions(),
            client: OnceLock::new(),
        };
        let created: C = config.create_with_context(context).map_err(|error| match error {
            KafkaError::ClientCreation(text) => {
                let text = text.replace("message.timeout.ms", "publish_timeout_ms");
                invalid(format!("librdkafka rejected the settings: {text}"))
            }
            // The other errors quote a value.
            _ => invalid("a setting, the user name or the password contains a NUL character; remove it"),
        })?;
        let created = Arc::new(created);
        if let Some(token) = token {
            let client = created.base();
            client.context().client.get_or_init(|| Arc::<C>::downgrade(&created));
            set_token(client, &token)?;
        }
        Ok(created)
    }
}

/// A producer, a consumer or an admin client.
pub(super) trait HasClient<C: ClientContext>: Send + Sync {
    fn base(&self) -> &Client<C>;
}

impl<C: ProducerContext> HasClient<C> for BaseProducer<C> {
    fn base(&self) -> &Client<C> {
        self.client()
    }
}

impl<C: ConsumerContext> HasClient<C> for BaseConsumer<C> {
    fn base(&self) -> &Client<C> {
        self.client()
    }
}

impl<C: ClientContext> HasClient<C> for AdminClient<C> {
    fn base(&self) -> &Client<C> {
        self.inner()
    }
}

/// The callbacks of a client. They run while it is polled.
pub(super) struct Context<T: Send + Sync> {
    /// The state that one kind of client needs in its callbacks.
    pub(super) inner: T,
    pub(super) cluster: Arc<Cluster>,
    pub(super) signals: Signals,
    pub(super) logs: Logs,
    /// The reason why no broker can be used. It is part of the state that `Connection` describes, and is a channel so
    /// that publishes can wait for its end.
    outage: watch::Sender<Option<Error>>,
    connection: Mutex<Connection>,
    /// The modification times of the certificate files when the client was created.
    certificate_versions: Vec<Option<SystemTime>>,
    /// The client of this context, because rdkafka does not pass it when it asks for a token.
    client: OnceLock<Weak<dyn HasClient<Self>>>,
}

/// The connection state of one client. With `Context::outage`, its fields form four states:
///
/// | state | `watch` | `closed_at` | `outage`, `outage_since` | `is_connected` | `probe` |
/// |---|---|---|---|---|---|
/// | new | - | - | - | true | asks a broker |
/// | connected | set | - | - | true | true at once |
/// | reconnecting | set | set | - | true | asks a broker |
/// | outage | - | - | set | false | asks a broker |
///
/// The transitions are:
///
/// - New or outage to connected: a probe succeeds. This resets all fields.
/// - Connected to reconnecting: librdkafka reports that all brokers are down, as it also does if an idle connection was
///   closed.
/// - Reconnecting to connected: a probe succeeds. The `Dialer` hears of neither step.
/// - Reconnecting to outage: probes fail for `RECONNECT_TIMEOUT`, or librdkafka repeats its report.
/// - New to outage: librdkafka reports that all brokers are down.
/// - Any state to outage: a permanent error, such as a refused login or certificate.
///
/// Only members, fetchers and the producers of `publisher` probe. Each changes its state only on the thread that polls
/// it, in a probe or a callback, so two transitions never interleave. Other threads read the state, and a member's
/// watchdog thread can set `failure`.
///
/// The other clients never become connected, so an outage lasts until they are replaced. The exception is the admin
/// client, whose outage `renew_token` sets and clears.
#[derive(Default)]
struct Connection {
    /// This client's last failed connection to a single broker. It is no outage, but becomes the reason for one if all
    /// brokers turn out to be down.
    failure: Option<Error>,
    /// True if the next probe must fetch the credentials again.
    is_login_refused: bool,
    /// The number of probes since the client was last connected, including the running one. It lengthens their timeout.
    failed_probes: u32,
    /// The start of the outage, from which `QUOTA_GRACE_PERIOD` counts. A further error replaces only the reason.
    outage_since: Option<Instant>,
    /// The time at which the last connection has ended, until that turns out to be harmless or an outage.
    closed_at: Option<Instant>,
    /// Set from a successful probe until the next outage. Reports the loss of the connection to the [`Dialer`].
    watch: Option<Watch>,
}

impl<T: Send + Sync> Context<T> {
    /// Returns the reason why no broker can be used. A wait for a quota counts only after [`QUOTA_GRACE_PERIOD`].
    pub(super) fn outage(&self) -> Option<Error> {
        let outage = self.outage.borrow().clone()?;
        let since = self.connection.lock().outage_since;
        let is_recent = since.is_some_and(|since| SystemClock.now() < after(since, QUOTA_GRACE_PERIOD));
        (!(is_recent && self.waits_for_quota(&outage))).then_some(outage)
    }

    /// Returns the outage if its cause is a login or a certificate.
    pub(super) fn refusal(&self) -> Option<Error> {
        self.outage().filter(|error| !error.is_transient())
    }

    /// Returns true if an outage is probably a quota for logins, so that a new client should keep trying.
    ///
    /// The first client of a `Broker` does not, because [`Dialer::start`] repeats it and reports each cause.
    pub(super) fn waits_for_quota(&self, outage: &Error) -> bool {
        self.cluster.has_connected.load(Ordering::Relaxed) && may_be_over_quota(outage)
    }

    /// Returns an error if only a new client can connect, because a client reads its certificates once.
    pub(super) fn check_certificates(&self) -> Result<()> {
        let refusal =
            self.refusal().filter(|_| self.certificate_versions != self.cluster.certificate_versions());
        refusal.map_or(Ok(()), Err)
    }

    /// Waits until there is no outage.
    pub(super) async fn until_connected(&self) {
        // This fails only without the sender, which `self` has.
        drop(self.outage.subscribe().wait_for(Option::is_none).await);
    }

    /// Returns true if no outage is known, so that [`until_connected`](Self::until_connected) would not wait. That
    /// includes a client that is new or reconnecting. Only `probe` shows that a broker has replied.
    pub(super) fn is_connected(&self) -> bool {
        self.outage.borrow().is_none()
    }

    /// Records a failed connection to one broker, for this client and for `Cluster::explain`. Does not change the state.
    fn note_failure(&self, error: &Error) {
        self.connection.lock().failure = Some(error.clone());
        *self.cluster.failure.lock() = Some((error.clone(), SystemClock.now()));
    }

    /// Enters the outage state, or replaces the reason of the current outage.
    ///
    /// The steps need not be atomic, because no probe can run between them (see `Connection`). But `outage_since` must be
    /// set before the outage is published, or a reader would skip the grace period. And the lock must be free during
    /// `lose`, which calls the user's `on_event` function.
    fn begin_outage(&self, error: Error) {
        self.connection.lock().closed_at = None;
        self.connection.lock().outage_since.get_or_insert(SystemClock.now());
        self.outage.send_replace(Some(error.clone()));
        let watch = self.connection.lock().watch.take();
        watch.inspect(|watch| watch.lose(error));
    }

    fn begin_outage_of_all_brokers(&self) {
        let failure = self.connection.lock().failure.clone();
        self.begin_outage(failure.unwrap_or_else(|| disconnected("all brokers are down")));
    }

    /// Notes that the client has no connection left. For a connected client, the next probe decides if that is an outage.
    fn note_last_close(&self) {
        let mut connection = self.connection.lock();
        if connection.watch.is_some() && connection.closed_at.is_none() {
            connection.closed_at = Some(SystemClock.now());
        } else {
            drop(connection);
            self.begin_outage_of_all_brokers();
        }
    }

    /// Probes in the reconnecting state. Returns true if the client has replaced its last connection, and begins an
    /// outage if it has not done so within `RECONNECT_TIMEOUT`.
    fn reconnect(&self, client: &Client<Self>, topic: Option<&str>, closed_at: Instant) -> bool {
        // The list of all topics could have megabytes. A refusal also shows that a broker is reachable.
        let topic = topic.unwrap_or("__consumer_offsets");
        let is_connected = client.fetch_metadata(Some(topic), RECONNECT_TIMEOUT / 3).is_ok();
        if is_connected {
            self.connection.lock().closed_at = None;
        } else if after(closed_at, RECONNECT_TIMEOUT) <= SystemClock.now() {
            self.begin_outage_of_all_brokers();
        }
        is_connected
    }

    /// Returns true if the client is in the connected state afterwards. In any other state, this blocks while it asks a
    /// broker for a topic, or for all of them. False does not imply an outage: the client may be new or reconnecting.
    ///
    /// Call it only on the thread that polls the client. `purpose` names the connection in the log.
    pub(super) fn probe(&self, client: &Client<Self>, purpose: &'static str, topic: Option<&str>) -> bool {
        let tries = {
            let mut connection = self.connection.lock();
            if let Some(closed_at) = connection.closed_at {
                drop(connection);
                return self.reconnect(client, topic, closed_at);
            }
            if connection.watch.is_some() {
                return true;
            }
            connection.failed_probes += 1;
            connection.failed_probes
        };
        if let Err(error) = self.renew_login(client) {
            self.begin_outage(error);
        }
        // The callback has the cause of a failure.
        let Ok(metadata) = client.fetch_metadata(topic, TRIES.delay(tries, 0)) else { return false };
        // The name has the form `ssl://host:port/id`.
        let name = metadata.orig_broker_name().rsplit('/').nth(1).unwrap_or_default();
        let host = Host::parse(name).unwrap_or(Host { name: name.into(), port: None });
        let watch = Some(self.cluster.dialer.connected(purpose, &host.address(PORT)));
        *self.connection.lock() = Connection { watch, ..Connection::default() };
        self.cluster.has_connected.store(true, Ordering::Relaxed);
        self.outage.send_replace(None);
        true
    }

    /// Passes the current token to the admin client, which is never polled, and so cannot ask for it.
    ///
    /// A failure is an outage, and the next success ends it. This client never probes, so it has no connection to report
    /// as lost, and its outage means only that it lacks a token. So this bypasses `begin_outage`.
    pub(super) fn renew_token(&self, client: &Client<Self>) {
        let renewed = self.cluster.login.token().and_then(|token| set_token(client, &token));
        self.outage.send_replace(renewed.err());
    }

    /// Gets the login again, if the broker has refused it.
    fn renew_login(&self, client: &Client<Self>) -> Result<()> {
        let Cluster { options, login, .. } = &*self.cluster;
        if !self.connection.lock().is_login_refused {
            return Ok(());
        }
        if options.sasl == Sasl::Token {
            // The client takes the token later. This call finds out if its function fails.
            return login.token().map(drop);
        }
        let (user, password) = login.user_and_password()?;
        client
            .sasl_set_credentials(&user, &password)
            .map_err(|_| invalid("the user name or password contains a NUL character; remove it"))
    }
}

impl<T: Send + Sync> ClientContext for Context<T> {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        // A client that is being dropped keeps its last token.
        if let Some(client) = self.client.get().and_then(Weak::upgrade) {
            set_token(client.base(), &self.cluster.login.token()?)?;
        }
        // After `Ok`, rdkafka would set the token again, without extensions. librdkafka ignores an error without a text.
        Err("".into())
    }

    /// Passes each line to the signals, and logs it. `facility` is librdkafka's tag for its subject. Warnings that are
    /// harmless or reported elsewhere are dropped, or logged at the debug level.
    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        self.signals.note(facility, text);
        let is_warning = level as i32 <= RDKafkaLogLevel::Warning as i32;
        match facility {
            // Each client gets all settings, also those for the other kinds.
            "CONFWARN" => {}
            // These lines can name the user. `error` reports failed logins.
            "SCRAMAUTH" | "OAUTHBEARER" => {}
            "FAIL" if text.contains("SASL authentication error") => {}
            "FAIL" if level as i32 <= RDKafkaLogLevel::Info as i32 => {
                // Some failures appear only here. The line starts with the name of a thread.
                let reason = text.split_once("]: ").map_or(text, |(_, reason)| reason);
                self.note_failure(&disconnected(reason));
                tracing::debug!(target: LOG, facility, "{}", Escaped(&reason));
            }
            // A member replaces its connection while a join holds up its commits. It reports a silent coordinator itself.
            "REQTMOUT" if text.contains("GroupCoordinator") => {
                tracing::debug!(target: LOG, facility, "{}", Escaped(&text))
            }
            // A new producer asks again for its id if it has left the bootstrap broker, or if the broker has just started.
            "GETPID" if text.contains("handle destroyed") || text.contains("load in progress") => {
                tracing::debug!(target: LOG, facility, "{}", Escaped(&text))
            }
            // A refused login has interrupted the search for the end of a partition. No record is lost.
            "OFFSET" if text.contains("Local: Authentication failure") => {
                tracing::debug!(target: LOG, facility, "{}", Escaped(&text))
            }
            // It matters only in a fetcher, which warns itself.
            "OFFSET" if is_warning && text.contains("offset reset") => {
                self.signals.note_reset(text);
            }
            // The calls return these errors. The idle producer of a user who may only read has a fatal one.
            _ if is_warning && !matches!(facility, "COMMITFAIL" | "FATAL") => {
                tracing::warn!(target: LOG, facility, "{}", Escaped(&text))
            }
            // Unless the user has asked for these lines, they are there only for the signals.
            _ if matches!(level, RDKafkaLogLevel::Debug) && !self.cluster.options.has_debug_logs() => {}
            _ => tracing::debug!(target: LOG, facility, "{}", Escaped(&text)),
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        // An earlier line can have the cause.
        self.logs.serve(self);
        let code = error.rdkafka_error_code().unwrap_or(Code::Unknown);
        self.signals.note_error(code, reason);
        match of_connection(code, reason, self.cluster.has_connected.load(Ordering::Relaxed)) {
            Some(error) => {
                let error =
                    if self.cluster.login.may_have_expired() { of_expired_token(error) } else { error };
                self.note_failure(&error);
                if is_over_quota(&error) {
                    self.cluster.warn_of_quota(&error);
                }
                if error.kind() == ErrorKind::Unauthorized {
                    self.connection.lock().is_login_refused = true;
                    self.cluster.login.forget_token();
                }
                if !error.is_transient() {
                    self.begin_outage(error);
                }
            }
            None if code == Code::AllBrokersDown => self.note_last_close(),
            // The poll or the send returns these errors, too.
            None => {
                tracing::debug!(target: LOG, error = %Escaped(&error), "{}", Escaped(&reason))
            }
        }
    }
}

/// Retries a request for up to [`REQUEST_TIMEOUT`] while the cluster elects leaders, limits logins or does not reply.
/// Blocks.
///
/// `request` gets the timeout for one try.
pub(super) fn retry_request<T>(
    stop: &CancellationToken,
    mut request: impl FnMut(Duration) -> Result<T>,
) -> Result<T> {
    let (end, mut tries) = (after(SystemClock.now(), REQUEST_TIMEOUT), 0);
    loop {
        tries += 1;
        let left = end.saturating_duration_since(SystemClock.now());
        let is_last = || end <= after(SystemClock.now(), TICK) || stop.is_cancelled();
        match request(TRIES.delay(tries, 0).min(left)) {
            Err(error) if error.is_transient() && error.kind() != ErrorKind::NotFound && !is_last() => {
                std::thread::park_timeout(TICK / 4);
            }
            result => return result,
        }
    }
}

/// Returns the number of partitions of a topic.
pub(super) fn partitions<T: Send + Sync>(
    client: &Client<Context<T>>,
    request: Request<'_>,
    timeout: Duration,
) -> Result<i32> {
    let count = || -> KafkaResult<i32> {
        let metadata = client.fetch_metadata(Some(request.topic), timeout)?;
        match metadata.topics().first().map(|topic| (topic.error(), topic.partitions().len())) {
            Some((Some(error), _)) => Err(KafkaError::MetadataFetch(error.into())),
            Some((None, count @ 1..)) => Ok(count as i32),
            _ => Err(KafkaError::MetadataFetch(Code::LeaderNotAvailable)),
        }
    };
    count().map_err(|error| client.context().cluster.failed(request, error))
}
