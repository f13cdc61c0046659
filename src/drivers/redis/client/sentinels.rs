//! Asks the Sentinels for the primary, and lets no silent one delay the answer.

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redis::cmd;

use super::LOG;
use super::options::Sentinel;
use super::servers::{Access, Servers};
use super::session::{REPLY_TIMEOUT, Session};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::shared::connecting::dialer::combine;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::url::Address;

/// The time between two questions to a Sentinel.
const SENTINEL_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which the next Sentinel is asked, too. The earlier ones can still answer.
const HEAD_START: Duration = Duration::from_millis(250);

impl Servers {
    /// Starts `attempt` with one Sentinel after the other, and returns the first success.
    pub(super) async fn race_sentinels<T, F: Future<Output = Result<T>>>(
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

    async fn watch_primary(&self, sentinel: &Sentinel, primary: &Address) -> Result<()> {
        let access = self.access().await?;
        let query_any = || self.race_sentinels(|host| sentinel.query(host, &access));
        let mut asked_at = SystemClock.now();
        let (mut session, mut named) = query_any().await?;
        while named == *primary {
            // A Sentinel that is always slow must not cause new connections for each question.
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
    pub(super) async fn query(&self, host: Address, access: &Access) -> Result<(Session, Address)> {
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
