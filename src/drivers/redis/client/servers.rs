//! Finds a server that accepts writes, directly or through Sentinels, and opens a logged-in [`Session`] to it.
//!
//! Sentinels are asked with overlapping requests, so that a silent one does not delay the result.

use std::collections::HashMap;
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use redis::{Value, cmd};
use tokio_util::sync::CancellationToken;

use super::LOG;
use super::errors::optional;
use super::options::{Options, Sentinel};
use super::session::{Digests, REPLY_TIMEOUT, Session};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::shared::connecting::dialer::{Dialer, Log, combine};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::connection::Credentials;
use crate::network::tls::Encryption;
use crate::network::url::Address;

/// The time between two requests to a Sentinel.
const SENTINEL_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which the next Sentinel is asked, too. The earlier ones can still reply.
const HEAD_START: Duration = Duration::from_millis(250);

/// What all connections of one broker share: its options, and what they have learned about its servers.
pub(crate) struct Servers {
    pub(crate) options: Options,
    pub(crate) dialer: Arc<Dialer>,
    /// Set by the first connection.
    pub(super) digests: OnceLock<Digests>,
    pub(super) in_cluster: AtomicBool,
    /// The `proto-max-bulk-len` that a server has reported last, or `usize::MAX` if it does not reveal it.
    ///
    /// It is read in advance, because asking before each large message would let later messages overtake it.
    pub(super) argument_limit: AtomicUsize,
    /// The hosts of the URL, and the other known servers of a cluster.
    hosts: Mutex<Vec<Address>>,
    /// The host names that the servers of a cluster announce, by their addresses.
    names: Mutex<HashMap<String, String>>,
    /// The tokens of `timeout_token`, by the addresses of their servers.
    timeout_tokens: Mutex<HashMap<String, CancellationToken>>,
    /// The index of the Sentinel to ask first.
    first_sentinel: AtomicUsize,
}

/// The login and the certificates for one attempt to connect.
struct Access {
    login: Credentials,
    encryption: Option<Encryption>,
}

impl Servers {
    pub(crate) fn new(options: Options, log: Log) -> Arc<Self> {
        let dialer = Dialer::new(&options.endpoint, log);
        Arc::new(Self {
            hosts: Mutex::new(options.hosts.clone()),
            names: Mutex::default(),
            timeout_tokens: Mutex::default(),
            first_sentinel: AtomicUsize::new(0),
            options,
            dialer,
            digests: OnceLock::new(),
            in_cluster: AtomicBool::new(false),
            argument_limit: AtomicUsize::new(usize::MAX),
        })
    }

    fn hosts(&self) -> MutexGuard<'_, Vec<Address>> {
        self.hosts.lock()
    }

    /// Remembers a server of the cluster, for the time when those in the URL fail.
    pub(crate) fn add(&self, host: Address) {
        let mut hosts = self.hosts();
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }

    fn names(&self) -> MutexGuard<'_, HashMap<String, String>> {
        self.names.lock()
    }

    /// Remembers the servers in a reply to `CLUSTER NODES`.
    pub(super) fn learn(&self, nodes: &str, sender: &Address) {
        // The second field is `10.0.0.1:6379@16379`, and continues with `,name` if the server announces one.
        for field in nodes.lines().filter_map(|line| line.split(' ').nth(1)) {
            let Some(host) = field.split('@').next().and_then(|text| address(text, sender)) else { continue };
            if let Some(name) = field.split(',').nth(1).filter(|name| !name.is_empty()) {
                self.names().insert(host.to_string(), name.to_owned());
            }
            self.add(host);
        }
    }

    /// Starts the next attempt to connect with another server than this one.
    pub(crate) fn pass_over(&self, host: &Address) {
        self.dialer.pass_over(&self.hosts(), host);
    }

    /// Returns the token that all links to a server share. A link that times out cancels it, which ends the others.
    pub(super) fn timeout_token(&self, host: &Address) -> CancellationToken {
        let mut timeout_tokens = self.timeout_tokens.lock();
        timeout_tokens.retain(|_, token| !token.is_cancelled());
        timeout_tokens.entry(host.to_string()).or_default().clone()
    }

    async fn access(&self) -> Result<Access> {
        let Options { endpoint, trust, .. } = &self.options;
        let encryption = endpoint.tls.as_ref().map(|tls| Encryption::load(tls, *trust)).transpose()?;
        Ok(Access { login: endpoint.login().await?, encryption })
    }

    /// Connects to this server of a cluster, or else to the first one that works.
    pub(crate) async fn connect(&self, host: Option<Address>) -> Result<Session> {
        let access = self.access().await?;
        if let Some(host) = host {
            let opened = within(&SystemClock, REPLY_TIMEOUT, self.open(host.clone(), &access)).await;
            let opened = opened.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "connect")));
            return opened.map_err(|error| error.with_context("host", host.to_string()));
        }
        if self.options.sentinel.is_some() {
            return self.race_sentinels(|host| self.reach(host, &access)).await;
        }
        let hosts = self.hosts().clone();
        Ok(self.dialer.any(&hosts, REPLY_TIMEOUT, |host| self.reach(host, &access)).await?.0)
    }

    /// Opens a session through one host of the URL: to that server itself, or to the primary that this Sentinel names.
    async fn reach(&self, host: Address, access: &Access) -> Result<Session> {
        let Some(sentinel) = &self.options.sentinel else {
            let session = self.open(host, access).await?;
            // With several hosts, refusing a replica lets the dialer go on to the primary.
            return if self.options.hosts.len() > 1 { refuse_replica(session).await } else { Ok(session) };
        };
        let (_, primary) = sentinel.query(host, access).await?;
        let opened = async { refuse_replica(self.open(primary.clone(), access).await?).await };
        opened.await.map_err(|error| {
            let details = error.message().map(|text| format!(": {text}")).unwrap_or_default();
            error.with_message(format!(
                "this Sentinel reported {primary} as the primary, but connecting to it failed{details}"
            ))
        })
    }

    /// Opens a socket. A certificate usually has only the name that a server announces, so encryption tries that first.
    async fn dial(&self, host: Address, encryption: Option<&Encryption>) -> Result<Session> {
        let name = self.names().get(&host.to_string()).cloned();
        let Some(name) = name else { return Session::open(host, encryption).await };
        let (named, plain) = (Address { name, port: host.port }, host.clone());
        let (first, second) = if encryption.is_some() { (named, plain) } else { (plain, named) };
        let mut session =
            match within(&SystemClock, REPLY_TIMEOUT / 2, Box::pin(Session::open(first, encryption))).await {
                Some(Ok(session)) => session,
                Some(Err(error)) => Session::open(second, encryption).await.map_err(|_| error)?,
                None => Session::open(second, encryption).await?,
            };
        // The cluster knows the server by this address.
        session.host = host;
        Ok(session)
    }

    async fn open(&self, host: Address, access: &Access) -> Result<Session> {
        let session = self.dial(host, access.encryption.as_ref()).await?;
        session.log_in(&access.login).await?;
        if self.options.database != 0 {
            session.ask::<()>(cmd("SELECT").arg(self.options.database)).await?;
        }
        Ok(session)
    }

    /// Starts `attempt` with one Sentinel after the other, and returns the first success.
    async fn race_sentinels<T, F: Future<Output = Result<T>>>(
        &self,
        attempt: impl Fn(Address) -> F,
    ) -> Result<T> {
        let (hosts, first) = (&self.options.hosts, self.first_sentinel.load(Ordering::Relaxed));
        let start = |index: usize| {
            let attempt = Box::pin(attempt(hosts[index].clone()));
            async move { (index, within(&SystemClock, REPLY_TIMEOUT, attempt).await) }
        };
        let (mut running, mut started, mut errors) = (FuturesUnordered::new(), 0, Vec::new());
        while errors.len() < hosts.len() {
            if started < hosts.len() {
                running.push(start((first + started) % hosts.len()));
                started += 1;
            }
            let Some(Some((index, result))) = within(&SystemClock, HEAD_START, running.next()).await else {
                continue;
            };
            match result.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "connect"))) {
                Ok(found) => {
                    self.first_sentinel.store(index, Ordering::Relaxed);
                    return Ok(found);
                }
                Err(error) => errors.push((&hosts[index], error)),
            }
        }
        Err(combine(&errors))
    }

    /// Returns when a Sentinel names another primary. The old one can accept writes for several seconds, and loses them.
    pub(crate) async fn failover(&self, primary: &Address) {
        let Some(sentinel) = &self.options.sentinel else { return pending().await };
        while let Err(error) = self.watch_primary(sentinel, primary).await {
            tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "cannot ask a Sentinel; trying again");
            SystemClock.sleep(2 * SENTINEL_INTERVAL).await;
        }
    }

    /// Polls the Sentinels, and returns when one names another primary.
    async fn watch_primary(&self, sentinel: &Sentinel, primary: &Address) -> Result<()> {
        let access = self.access().await?;
        let query_any = || self.race_sentinels(|host| sentinel.query(host, &access));
        let mut asked_at = SystemClock.now();
        let (mut session, mut named) = query_any().await?;
        while named == *primary {
            // If this Sentinel has not replied after `hedge_delay`, all are asked, and the fastest replaces it. The delay
            // includes the time of the last reply, so that one which is always slow causes no new connections each time.
            let hedge_delay = HEAD_START + (SystemClock.now() - asked_at);
            SystemClock.sleep(SENTINEL_INTERVAL).await;
            asked_at = SystemClock.now();
            let other = pin!(async {
                SystemClock.sleep(hedge_delay).await;
                query_any().await
            });
            let (replacement, answer) = tokio::select! {
                answer = sentinel.primary(&session) => (None, answer?),
                Ok((other, answer)) = other => (Some(other), answer),
            };
            (session, named) = (replacement.unwrap_or(session), answer);
        }
        Ok(())
    }
}

impl Sentinel {
    /// Connects to a Sentinel, and asks for the primary.
    async fn query(&self, host: Address, access: &Access) -> Result<(Session, Address)> {
        let session = Session::open(host, access.encryption.as_ref()).await?;
        let is_refused = |error: &Error| error.kind() == ErrorKind::Unauthorized;
        let mut login = session.log_in(&self.login).await;
        if self.login.password.is_none() && login.as_ref().is_err_and(is_refused) {
            login = session.log_in(&access.login).await;
        }
        login.map_err(|error| match is_refused(&error) {
            true => error.with_message(
                "the Sentinel refused the login; set its credentials with `sentinel_password` and, if \
                 needed, `sentinel_username`",
            ),
            false => error,
        })?;
        let primary = self.primary(&session).await?;
        Ok((session, primary))
    }

    async fn primary(&self, session: &Session) -> Result<Address> {
        let found: Option<(String, u16)> =
            session.ask(cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(&self.service)).await?;
        found.map(|(name, port)| Address { name, port }).ok_or_else(|| {
            let text = format!(
                "the Sentinel does not know the service {:?}; list the valid names with `SENTINEL MASTERS`",
                self.service
            );
            Error::new(ErrorKind::NotFound, "connect").with_message(text)
        })
    }
}

/// Reads the address of a server in a cluster. IPv6 has no brackets there, and an empty name is that of the `sender`.
pub(crate) fn address(text: &str, sender: &Address) -> Option<Address> {
    let (name, port) = text.rsplit_once(':')?;
    let name = if name.is_empty() { &sender.name } else { name.trim_matches(['[', ']']) };
    Some(Address { name: name.into(), port: port.parse().ok().filter(|port| *port != 0)? })
}

async fn refuse_replica(session: Session) -> Result<Session> {
    match hello_field(&session, "role").await?.as_deref() {
        // In a cluster, a replica redirects to its primary.
        Some("replica") if hello_field(&session, "mode").await?.as_deref() != Some("cluster") => {
            Err(Error::new(ErrorKind::Disconnected, "connect")
                .with_message("the server is a replica, but windlass needs the primary"))
        }
        _ => Ok(session),
    }
}

/// Returns a text from the reply to `HELLO`, which needs no permission. Some servers lack the command.
pub(crate) async fn hello_field(session: &Session, name: &str) -> Result<Option<String>> {
    let fields: Vec<(String, Value)> = optional(session.ask(cmd("HELLO").arg(2)).await)?.unwrap_or_default();
    let field = fields.into_iter().find(|(found, _)| found == name);
    Ok(field.and_then(|(_, value)| redis::from_redis_value(value).ok()))
}
