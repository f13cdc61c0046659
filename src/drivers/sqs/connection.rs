//! Sends requests to the region of a queue, retries them, and reports when SQS is reachable.
//!
//! All requests go through [`Connection::call`]. SQS has no lasting connection, so a [`Session`], the SDK client of one
//! region, stands in for one in the connection events. A lost session is replaced, which also reads the credentials and
//! certificates again.

use std::collections::HashMap;
use std::error::Error as StdError;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::interceptors::BeforeTransmitInterceptorContextRef;
use aws_sdk_sqs::config::retry::{ReconnectMode, RetryConfig};
use aws_sdk_sqs::config::timeout::TimeoutConfig;
use aws_sdk_sqs::config::{Builder, ConfigBag, Credentials, IdentityCache, Intercept, RuntimeComponents};
use aws_sdk_sqs::error::{BoxError, ProvideErrorMetadata, SdkError};
use parking_lot::Mutex;

use super::errors::{classify, is_denial, is_retryable, is_unsent};
use super::http;
use super::names::Name;
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::shared::connecting::dialer::{Dialer, Watch, log_events};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::connecting::reconnect::{Link, Reconnecting};
use crate::drivers::shared::publishing::outcome::is_unknown;
use crate::error::{Error, ErrorKind, Result};
use crate::network::url::{Address, Url, invalid};

/// The timeout for all tries of a request. The engine waits for 10 s.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(9);

/// The largest batch that SQS takes.
pub(super) const BATCH: usize = 10;

const TRIES: u32 = 3;
const PAUSES: Backoff = Backoff::new(Duration::from_millis(50));

/// The time for which some servers of SQS may not know a new queue, and the pause between the tries in that time.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);
const PROPAGATION_PAUSE: Duration = Duration::from_millis(200);

/// The effect of a request, which decides how it is repeated. The SDK repeats nothing, because it would report only the
/// last error.
#[derive(Clone, Copy)]
pub(super) enum Effect {
    Idempotent,
    /// Stores a message within this time. If a try may have succeeded, a later refusal does not replace its error.
    Stores(Duration),
    /// Waits this long for messages, and hides them, even if the request is given up. So it has one try and no timeout.
    Receives(Duration),
}

/// The clients of one broker.
pub(super) struct Connection {
    settings: Arc<(SdkConfig, Endpoint)>,
    dialer: Arc<Dialer>,
    region: Region,
    sessions: Mutex<HashMap<String, Arc<Reconnecting<Session>>>>,
    /// The URLs of queues by name. They never change, even if a queue is deleted and created again.
    urls: Mutex<HashMap<String, String>>,
    /// The times at which this broker has created queues, by their names in SQS.
    created: Mutex<HashMap<String, Instant>>,
    /// True once any request has had a definite result, even a refusal. This ends the retries of `at_startup`.
    has_replied: AtomicBool,
}

impl Connection {
    pub(super) fn new(config: SdkConfig, region: Region, endpoint: Endpoint) -> Self {
        let dialer = Dialer::new(&endpoint, log_events!("windlass::sqs", "SQS"));
        let settings = Arc::new((config, endpoint));
        let (sessions, urls, created, has_replied) = Default::default();
        Self { settings, dialer, region, sessions, urls, created, has_replied }
    }

    /// Reads the login and the certificates, so that a mistake shows at the start.
    pub(super) async fn prepare(&self) -> Result<()> {
        self.dialer.start(|| self.session(self.region.as_ref())).await.map(drop)
    }

    /// Waits until SQS replies.
    pub(super) async fn wait_for_sqs(&self) -> Result<()> {
        self.dialer.start(|| self.ping("connect")).await
    }

    /// Sends a request that needs no queue and no permission.
    pub(super) async fn ping(&self, operation: &'static str) -> Result<()> {
        match self.find_url(operation, "windlass-startup-check").await {
            Err(error) if error.kind() == ErrorKind::NotFound || is_denial(&error) => Ok(()),
            found => found.map(drop),
        }
    }

    /// Runs a step with which services start. Until SQS has replied once, repeats it as other brokers repeat their first
    /// connect.
    pub(super) async fn at_startup<T, F: Future<Output = Result<T>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T> {
        if !self.has_replied.load(Ordering::Relaxed) {
            let reach = || async {
                match Box::pin(step()).await {
                    Err(error) if is_unknown(&error) && !self.has_replied.load(Ordering::Relaxed) => {
                        Err(error)
                    }
                    result => Ok(result),
                }
            };
            return self.dialer.start(reach).await?;
        }
        Box::pin(step()).await
    }

    pub(super) fn lost_connections(&self) -> u64 {
        self.dialer.lost_connections()
    }

    /// Notes that this `Broker` has created a queue, or that it deletes it. While a queue is new, `NotFound` is retried.
    pub(super) fn note_creation(&self, queue: &str, exists: bool) {
        let (name, now) = (Name::new(queue).native(), SystemClock.now());
        let mut created = self.created.lock();
        created.retain(|other, at| *other != name && now < *at + PROPAGATION_TIME);
        created.extend(exists.then_some((name, now)));
    }

    fn is_new(&self, queue: &str) -> bool {
        let created = self.created.lock();
        created.get(&Name::new(queue).native()).is_some_and(|at| SystemClock.now() < *at + PROPAGATION_TIME)
    }

    /// Drops the idle HTTP connections.
    pub(super) fn close(&self) {
        self.sessions.lock().clear();
    }

    pub(super) fn region_of<'a>(&'a self, queue: &'a str) -> &'a str {
        Name::new(queue).region().unwrap_or(self.region.as_ref())
    }

    async fn session(&self, region: &str) -> Result<Arc<Session>> {
        let create = |region: &String| {
            let (settings, region) = (Arc::clone(&self.settings), Region::new(region.clone()));
            Arc::new(Reconnecting::new(&self.dialer, move || {
                Session::new(Arc::clone(&settings), region.clone())
            }))
        };
        let session = {
            let mut sessions = self.sessions.lock();
            Arc::clone(sessions.entry(region.to_owned()).or_insert_with_key(create))
        };
        session.get().await
    }

    /// Returns the URL of a queue, which all other requests need.
    pub(super) async fn url(&self, operation: &'static str, queue: &str) -> Result<String> {
        let known = self.urls.lock().get(queue).cloned();
        match known.or_else(|| Name::new(queue).url()) {
            Some(url) => Ok(url),
            None => self.find_url(operation, queue).await,
        }
    }

    /// Asks SQS for the URL of a queue, which shows that the queue exists.
    pub(super) async fn find_url(&self, operation: &'static str, queue: &str) -> Result<String> {
        let name = Name::new(queue);
        let found = self.call(operation, queue, Effect::Idempotent, |client| {
            let request = client.get_queue_url().queue_name(name.native());
            request.set_queue_owner_aws_account_id(name.account().map(Into::into)).send()
        });
        let empty = || {
            Error::new(ErrorKind::Other, operation)
                .with_message("the response has no queue URL; check the endpoint")
        };
        let url = found.await?.queue_url.ok_or_else(empty)?;
        self.urls.lock().insert(queue.to_owned(), url.clone());
        Ok(url)
    }

    /// Sends a request about a queue, and retries it as its `effect` allows. `send` runs once for each try.
    pub(super) async fn call<T, E, F>(
        &self,
        operation: &'static str,
        queue: &str,
        effect: Effect,
        send: impl Fn(&Client) -> F,
    ) -> Result<T>
    where
        E: ProvideErrorMetadata + StdError + Send + Sync + 'static,
        F: Future<Output = Result<T, SdkError<E>>>,
    {
        // `unknown` is the error of an earlier try that may have stored the message. It replaces any later error, which
        // would tell the caller that nothing was stored.
        let (mut number, mut unknown) = (1, None);
        loop {
            let session = self.session(self.region_of(queue)).await;
            let session = session.map_err(|error| unknown.clone().unwrap_or(error))?;
            let sent = Box::pin(send(&session.client));
            let sent =
                async { sent.await.map_err(|error| classify(operation, &Name::new(queue).native(), error)) };
            let result = session.wait(operation, effect, sent).await;
            let is_only_try = matches!(effect, Effect::Receives(_));
            session.note(&self.dialer, result.as_ref().err(), is_only_try || number > 1);
            self.has_replied.fetch_or(!result.as_ref().is_err_and(is_unknown), Ordering::Relaxed);
            let Err(error) = result else { return result };
            // These tries do not count. `PROPAGATION_TIME` limits them.
            if error.kind() == ErrorKind::NotFound && self.is_new(queue) {
                SystemClock.sleep(PROPAGATION_PAUSE).await;
                continue;
            }
            if matches!(effect, Effect::Stores(_)) && is_unknown(&error) && !is_unsent(&error) {
                unknown = Some(error.clone());
            }
            // `note` has given up this session, so the next try reads the credentials again.
            let renews_login = error.kind() == ErrorKind::Unauthorized && session.has_login;
            if is_only_try || number == TRIES || !(is_retryable(&error) || renews_login) {
                return Err(unknown.unwrap_or(error));
            }
            SystemClock.sleep(PAUSES.delay(number, fastrand::u64(..))).await;
            number += 1;
        }
    }
}

/// Returns true if the settings replace the credentials of the environment.
pub(super) fn has_login(endpoint: &Endpoint) -> bool {
    let Endpoint { url, password_file, credentials, .. } = endpoint;
    url.user.is_some() || url.password.is_some() || password_file.is_some() || credentials.is_some()
}

/// The client for one region, with its login and certificates. It counts as one connection, from its first reply on.
struct Session {
    client: Client,
    has_login: bool,
    destination: Destination,
    /// Set by the first reply. Reports the loss of the session to the [`Dialer`].
    watch: OnceLock<Watch>,
    is_lost: AtomicBool,
}

impl Session {
    async fn new(settings: Arc<(SdkConfig, Endpoint)>, region: Region) -> Result<Self> {
        let ((config, endpoint), destination) = (&*settings, Destination::default());
        let mut builder = Builder::from(config)
            .behavior_version(BehaviorVersion::latest())
            .region(region)
            // Each call has its own timeout.
            .stalled_stream_protection(aws_sdk_sqs::config::StalledStreamProtectionConfig::disabled())
            .interceptor(destination.clone())
            .retry_config(RetryConfig::disabled())
            .timeout_config(
                TimeoutConfig::disabled().into_builder().connect_timeout(http::CONNECT_TIMEOUT).build(),
            );
        if config.http_client().is_none() {
            // Otherwise the SDK logs an error, because it cannot close a single connection of this client.
            let retries = RetryConfig::disabled().with_reconnect_mode(ReconnectMode::ReuseAllConnections);
            let http = http::for_queues(&endpoint.tls.clone().unwrap_or_default())?;
            builder = builder.http_client(http).retry_config(retries);
        }
        let has_login = has_login(endpoint);
        if has_login {
            let login = endpoint.login().await?;
            let incomplete = || {
                invalid(
                    "the AWS credentials are incomplete; set both the user (the access key id) and the \
                     password (the secret access key), or neither",
                )
            };
            let (key, secret) = login.user.zip(login.password).ok_or_else(incomplete)?;
            let credentials = Credentials::new(key, secret, None, None, "windlass");
            builder = builder.credentials_provider(credentials).identity_cache(IdentityCache::no_cache());
        }
        let client = Client::from_conf(builder.build());
        Ok(Self { client, has_login, destination, watch: OnceLock::new(), is_lost: AtomicBool::new(false) })
    }

    /// Waits for the reply to one try.
    async fn wait<T>(
        &self,
        operation: &'static str,
        effect: Effect,
        sent: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let limit = match effect {
            Effect::Idempotent => CALL_TIMEOUT / TRIES,
            Effect::Stores(limit) => limit.max(CALL_TIMEOUT) / TRIES,
            // Report the lost connection before the caller gives up.
            Effect::Receives(wait) => wait + CALL_TIMEOUT - Duration::from_secs(3),
        };
        let (mut sent, timeout) = (pin!(sent), || Error::new(ErrorKind::Timeout, operation));
        match (within(&SystemClock, limit, &mut sent).await, effect) {
            (Some(result), _) => result,
            (None, Effect::Receives(_)) => {
                self.lose(&timeout());
                sent.await
            }
            (None, _) => Err(timeout()),
        }
    }

    /// Reports the events that follow from a try. A first try is not conclusive, because SQS closes idle connections.
    fn note(&self, dialer: &Arc<Dialer>, error: Option<&Error>, is_conclusive: bool) {
        match error.map(|error| (error.kind(), error)) {
            Some((ErrorKind::Disconnected | ErrorKind::Timeout, error)) => {
                if is_conclusive || !error.is_transient() {
                    self.lose(error);
                }
            }
            Some((ErrorKind::Unauthorized, error)) if self.has_login => self.lose(error),
            Some((ErrorKind::Unauthorized | ErrorKind::Other, _)) => {}
            _ => {
                if let Some(address) = self.destination.0.get().filter(|_| self.is_usable()) {
                    self.watch.get_or_init(|| dialer.connected("requests", address));
                }
            }
        }
    }

    fn lose(&self, error: &Error) {
        if let Some(watch) = self.watch.get() {
            watch.lose(error.clone());
        }
        self.is_lost.store(true, Ordering::Relaxed);
    }
}

impl Link for Session {
    fn is_usable(&self) -> bool {
        !self.is_lost.load(Ordering::Relaxed)
    }
}

/// The address that the SDK has chosen for the first request.
#[derive(Debug, Clone, Default)]
struct Destination(Arc<OnceLock<Address>>);

impl Intercept for Destination {
    fn name(&self) -> &'static str {
        "Destination"
    }

    fn read_before_transmit(
        &self,
        context: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if self.0.get().is_none() {
            let url = Url::parse(context.request().uri())?;
            let host = url.hosts.first().ok_or("the endpoint has no host")?;
            self.0.get_or_init(|| host.address(if url.scheme == "https" { 443 } else { 80 }));
        }
        Ok(())
    }
}
