//! Renews the OAuth 2 token of an open connection, which the broker would close when the token expires.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio_util::task::AbortOnDropHandle;

use super::config::Config;
use super::errors::classify;
use super::login::{GetConfig, encryption, log_in, settings};
use super::{CLOSE_TIMEOUT, REPLY_TIMEOUT};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::shared::connecting::jwt;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::url::Address;

const OPERATION: &str = "renew token";

/// The shortest pause between two attempts.
const SHORTEST_PAUSE: Duration = Duration::from_millis(500);

/// The longest pause after the expiry. Up to RabbitMQ 4.2.5, the connection stays open, and a new token revives it.
const LONGEST_LATE_PAUSE: Duration = Duration::from_secs(10);

/// The task that renews the token. It keeps the connection open until its last clone is dropped.
#[derive(Clone)]
pub(super) struct Renewal {
    _task: Arc<AbortOnDropHandle<()>>,
}

impl Renewal {
    /// Returns `None` unless the connection has logged in with a token that expires.
    pub(super) fn start(
        connection: &Arc<lapin::Connection>,
        host: &Address,
        login: &Config,
        config: GetConfig,
        purpose: &'static str,
    ) -> Option<Self> {
        let expires_at = jwt::expiry(&login.password).filter(|_| !login.certificate_login)?;
        let renewer =
            Renewer { connection: Arc::clone(connection), host: host.clone(), config, purpose, expires_at };
        Some(Self { _task: Arc::new(AbortOnDropHandle::new(tokio::spawn(renewer.run()))) })
    }
}

struct Renewer {
    connection: Arc<lapin::Connection>,
    host: Address,
    config: GetConfig,
    purpose: &'static str,
    /// The expiry of the last token that the broker has accepted.
    expires_at: SystemTime,
}

impl Renewer {
    async fn run(mut self) {
        let purpose = self.purpose;
        let mut has_warned = false;
        loop {
            SystemClock.sleep(pause(self.expires_at, SystemClock.wall())).await;
            if !self.connection.status().connected() {
                return;
            }
            match Box::pin(self.renew()).await {
                Ok(None) => {}
                Ok(Some(expires_at)) => {
                    self.expires_at = expires_at;
                    if std::mem::take(&mut has_warned) {
                        tracing::info!(target: LOG, purpose, "renewed the OAuth 2 token");
                    }
                }
                Err(error) if has_warned => {
                    tracing::debug!(target: LOG, purpose, error = %Escaped(Chain(&error)), "cannot renew the token");
                }
                Err(error) => {
                    has_warned = true;
                    tracing::warn!(
                        target: LOG, purpose, error = %Escaped(Chain(&error)),
                        "failed to renew the OAuth 2 token, so the connection may fail when the current \
                         token expires; retrying"
                    );
                }
            }
        }
    }

    /// Returns the expiry of the new token, or `None` if there is none yet. Many issuers hand out the same token until
    /// shortly before its end.
    async fn renew(&self) -> Result<Option<SystemTime>> {
        let config = settings(&self.config).await?;
        let expires_at = jwt::expiry(&config.password)
            .ok_or_else(|| unusable("the new password is not a JWT with an `exp` claim"))?;
        if expires_at <= self.expires_at {
            return match SystemClock.wall() + SHORTEST_PAUSE < self.expires_at {
                true => Ok(None),
                false => Err(unusable("the token has expired or is about to, and no newer one is available")),
            };
        }
        self.check_token(&config).await?;
        let update = self.connection.update_secret(config.password.into(), "the token expires".into());
        let updated = within(&SystemClock, REPLY_TIMEOUT, update).await;
        updated
            .ok_or_else(|| Error::new(ErrorKind::Timeout, OPERATION))?
            .map_err(|error| classify(OPERATION, &error))?;
        Ok(Some(expires_at))
    }

    /// Tries the token on another connection, because the broker closes a connection whose new token it refuses.
    async fn check_token(&self, config: &Config) -> Result<()> {
        let tls = encryption(config)?;
        let limit = Duration::from_millis(config.connect_timeout_ms);
        let login = log_in(config, tls.as_ref(), self.host.clone(), "renew");
        // The broker may be waiting for the keys of the issuer, without which it refuses the token.
        match within(&SystemClock, limit, login)
            .await
            .ok_or_else(|| Error::new(ErrorKind::Timeout, OPERATION))?
        {
            Ok((connection, _)) => {
                // Dropping it closes it, too.
                let _ = within(&SystemClock, CLOSE_TIMEOUT, connection.close(200, "".into())).await;
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::Unauthorized => Err(error),
            // A broker that accepts no further connection, as at its limit, can still renew this one.
            Err(error) => {
                tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "renewing without a trial login");
                Ok(())
            }
        }
    }
}

fn unusable(cause: &str) -> Error {
    let text = format!(
        "{cause}; keep a current token in `password_file`, or return one from `Connector::credentials`"
    );
    Error::new(ErrorKind::Invalid, OPERATION).with_message(text)
}

/// Returns the time until the next attempt: half of the remaining life, so that attempts become more frequent.
fn pause(expires_at: SystemTime, now: SystemTime) -> Duration {
    let pause = match expires_at.duration_since(now) {
        Ok(remaining) => remaining / 2,
        Err(overdue) => overdue.duration().min(LONGEST_LATE_PAUSE),
    };
    pause.max(SHORTEST_PAUSE)
}

#[test]
fn attempts_are_most_frequent_around_the_expiry() {
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    for (now, millis) in [(0, 1_800_000), (3_588, 6_000), (3_600, 500), (3_602, 2_000), (90_000, 10_000)] {
        assert_eq!(pause(at(3_600), at(now)), Duration::from_millis(millis));
    }
}
