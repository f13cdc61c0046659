//! Finds a server that accepts writes, directly or through Sentinels, and logs in.

use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use redis::{Value, cmd};

use super::LOG;
use super::argument_limit::ArgumentLimit;
use super::digest::Digests;
use super::errors::optional;
use super::options::{Options, Sentinel};
use super::session::{LIMIT, Session};
use crate::clock::{Clock, SystemClock, within};
use crate::connection::Credentials;
use crate::drivers::common::dialer::{Dialer, Log};
use crate::drivers::common::tls::Encryption;
use crate::drivers::common::url::Address;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The time between two questions to a Sentinel.
const SENTINEL_INTERVAL: Duration = Duration::from_millis(500);

/// The servers of one broker.
pub(crate) struct Servers {
    pub(crate) options: Options,
    pub(crate) dialer: Arc<Dialer>,
    /// Set by the first connection.
    pub(super) digests: OnceLock<Digests>,
    pub(super) argument_limit: ArgumentLimit,
    /// The hosts of the URL, and the other known servers of a cluster.
    hosts: Mutex<Vec<Address>>,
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
            options,
            dialer,
            digests: OnceLock::new(),
            argument_limit: ArgumentLimit::unknown(),
        })
    }

    fn hosts(&self) -> MutexGuard<'_, Vec<Address>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers a server of the cluster, for the time when those in the URL fail.
    pub(crate) fn add(&self, host: Address) {
        let mut hosts = self.hosts();
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }

    /// Starts the next attempt to connect with another server than this one.
    pub(crate) fn pass_over(&self, host: &Address) {
        self.dialer.pass_over(&self.hosts(), host);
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
            let opened = within(&SystemClock, LIMIT, self.open(host.clone(), &access)).await;
            let opened = opened.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "connect")));
            return opened.map_err(|error| error.with_context("host", host.to_string()));
        }
        let hosts = self.hosts().clone();
        Ok(self.dialer.any(&hosts, LIMIT, |host| self.reach(host, &access)).await?.0)
    }

    async fn reach(&self, host: Address, access: &Access) -> Result<Session> {
        let Some(sentinel) = &self.options.sentinel else {
            let session = self.open(host, access).await?;
            return if self.options.hosts.len() > 1 { refuse_replica(session).await } else { Ok(session) };
        };
        let (_, primary) = sentinel.consult(host, access).await?;
        let opened = async { refuse_replica(self.open(primary.clone(), access).await?).await };
        opened.await.map_err(|error| {
            let details = error.message().map(|text| format!(": {text}")).unwrap_or_default();
            error.with_message(format!("cannot use the primary {primary} that this Sentinel names{details}"))
        })
    }

    async fn open(&self, host: Address, access: &Access) -> Result<Session> {
        let session = Session::open(host, access.encryption.as_ref()).await?;
        session.log_in(&access.login).await?;
        if self.options.database != 0 {
            session.ask::<()>(cmd("SELECT").arg(self.options.database)).await?;
        }
        Ok(session)
    }

    /// Returns when a Sentinel names another primary. The old one can accept writes for several seconds, and loses them.
    pub(crate) async fn failover(&self, primary: &Address) {
        let Some(sentinel) = &self.options.sentinel else { return pending().await };
        while let Err(error) = self.follow(sentinel, primary).await {
            tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "cannot ask a Sentinel; trying again");
            SystemClock.sleep(2 * SENTINEL_INTERVAL).await;
        }
    }

    async fn follow(&self, sentinel: &Sentinel, primary: &Address) -> Result<()> {
        let access = self.access().await?;
        let found = self.dialer.any(&self.options.hosts, LIMIT, |host| sentinel.consult(host, &access));
        let ((session, mut named), _) = found.await?;
        while named == *primary {
            SystemClock.sleep(SENTINEL_INTERVAL).await;
            named = sentinel.primary(&session).await?;
        }
        Ok(())
    }
}

impl Sentinel {
    /// Connects to a Sentinel, and asks for the primary.
    async fn consult(&self, host: Address, access: &Access) -> Result<(Session, Address)> {
        let session = Session::open(host, access.encryption.as_ref()).await?;
        let is_refused = |error: &Error| error.kind() == ErrorKind::Unauthorized;
        let mut login = session.log_in(&self.login).await;
        if self.login.password.is_none() && login.as_ref().is_err_and(is_refused) {
            login = session.log_in(&access.login).await;
        }
        login.map_err(|error| match is_refused(&error) {
            true => error.with_message("set the login of the Sentinels with `sentinel_password`"),
            false => error,
        })?;
        let primary = self.primary(&session).await?;
        Ok((session, primary))
    }

    async fn primary(&self, session: &Session) -> Result<Address> {
        let found: Option<(String, u16)> =
            session.ask(cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(&self.service)).await?;
        found.map(|(name, port)| Address { name, port }).ok_or_else(|| {
            let text =
                format!("the service {:?} is unknown; `SENTINEL MASTERS` lists the names", self.service);
            Error::new(ErrorKind::NotFound, "connect").with_message(text)
        })
    }
}

async fn refuse_replica(session: Session) -> Result<Session> {
    match greeting(&session, "role").await?.as_deref() {
        // In a cluster, a replica redirects to its primary.
        Some("replica") if greeting(&session, "mode").await?.as_deref() != Some("cluster") => {
            Err(Error::new(ErrorKind::Disconnected, "connect").with_message("the server is a replica"))
        }
        _ => Ok(session),
    }
}

/// Returns a text from the reply to `HELLO`, which needs no permission. Some servers lack the command.
pub(crate) async fn greeting(session: &Session, name: &str) -> Result<Option<String>> {
    let fields: Vec<(String, Value)> = optional(session.ask(cmd("HELLO").arg(2)).await)?.unwrap_or_default();
    let field = fields.into_iter().find(|(found, _)| found == name);
    Ok(field.and_then(|(_, value)| redis::from_redis_value(value).ok()))
}
