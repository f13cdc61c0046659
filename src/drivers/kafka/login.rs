//! Gets SASL passwords and OAuth tokens for the threads of librdkafka clients.
//!
//! The user's credentials function is async, so it runs on the Tokio runtime while the calling thread blocks. Never
//! call into this file from an async task.

use std::ffi::CString;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::LOG;
use super::message::millis;
use super::native::ClientToken;
use super::options::Sasl;
use crate::clock::{Clock, SystemClock};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::connecting::jwt;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::connection::Credentials;
use crate::network::url::{invalid, wrong_value};

/// The longest wait for the Tokio runtime to run the credentials function, which has a shorter timeout of its own.
const TIMEOUT: Duration = Duration::from_secs(12);

/// The assumed lifetime of a token that is no JWT.
const LIFETIME: Duration = Duration::from_secs(300);

/// The longest lifetime that a client is given. It keeps a token for this long, even if the broker refuses it.
const CLIENT_LIFETIME: Duration = Duration::from_secs(30);

/// The parameter with the SASL extensions. librdkafka reads it only for its own OIDC client.
pub(super) const EXTENSIONS: &str = "sasl.oauthbearer.extensions";

/// The credentials that all clients of a `Broker` share. No lock is held while the credentials function runs.
pub(super) struct Login {
    endpoint: Arc<Endpoint>,
    runtime: Handle,
    extensions: Vec<CString>,
    /// The token that all clients share.
    token: Mutex<Option<Token>>,
    /// The period in which a client may still log in with a token that has expired. A refusal in it counts as
    /// transient.
    overdue: Mutex<Option<Range<SystemTime>>>,
}

#[derive(Clone)]
struct Token {
    text: String,
    renew_at: SystemTime,
    expires_at: SystemTime,
}

impl Login {
    /// `extensions` is the value of [`EXTENSIONS`].
    pub(super) fn new(endpoint: Endpoint, sasl: Sasl, extensions: &str) -> Result<Self> {
        let extensions = read_extensions(extensions)?;
        if !extensions.is_empty() && sasl != Sasl::Token {
            return Err(invalid(format!(
                "SASL extensions require OAUTHBEARER; set `sasl.mechanism=OAUTHBEARER`, or remove \
                 `{EXTENSIONS}`"
            )));
        }
        Ok(Self {
            endpoint: Arc::new(endpoint),
            runtime: Handle::current(),
            extensions,
            token: Mutex::default(),
            overdue: Mutex::default(),
        })
    }

    pub(super) fn user_and_password(&self) -> Result<(String, String)> {
        let Credentials { user, password } = self.credentials()?;
        user.zip(password).ok_or_else(|| {
            invalid(
                "SASL authentication requires both a user and a password; use `kafka://user:password@host`",
            )
        })
    }

    /// Returns the token. Renews it after half of its lifetime.
    pub(super) fn token(&self) -> Result<ClientToken<'_>> {
        let Token { text, expires_at, .. } = self.valid_token()?;
        let now = SystemClock.wall();
        self.note_use(expires_at, now);
        let expires_at_ms = millis(expires_at.min(now + CLIENT_LIFETIME));
        Ok(ClientToken { text, expires_at_ms, extensions: &self.extensions })
    }

    /// Records that a client gets a token. It may log in with that until it has the next one.
    fn note_use(&self, expires_at: SystemTime, now: SystemTime) {
        let last_use = now + CLIENT_LIFETIME + TIMEOUT;
        if expires_at < last_use {
            let mut overdue = self.overdue.lock();
            let earlier = overdue.take().filter(|earlier| now < earlier.end);
            *overdue = Some(earlier.map_or(expires_at, |earlier| earlier.start.min(expires_at))..last_use);
        }
    }

    /// Returns true if a login may have had an expired token. librdkafka asks for the next one only shortly before the end,
    /// or up to a second later.
    pub(super) fn may_have_expired(&self) -> bool {
        self.overdue.lock().as_ref().is_some_and(|overdue| overdue.contains(&SystemClock.wall()))
    }

    /// Makes the next call get a new token, after a broker has refused this one.
    pub(super) fn forget_token(&self) {
        *self.token.lock() = None;
    }

    /// Returns the cached token, or a new one if that is due. If the renewal fails, an unexpired token is still used.
    fn valid_token(&self) -> Result<Token> {
        let (mut cached, now) = (self.token.lock(), SystemClock.wall());
        let last = cached.clone().filter(|token| now < token.expires_at);
        if let Some(token) = last.as_ref().filter(|token| now < token.renew_at) {
            return Ok(token.clone());
        }
        // The other clients go on with the last token, so a slow function holds up only this one.
        *cached = last.clone().map(|token| Token { renew_at: now + TIMEOUT, ..token });
        drop(cached);
        match (self.new_token(now), last) {
            (Ok(token), _) => Ok(self.token.lock().insert(token).clone()),
            (Err(error), None) => Err(error),
            (Err(error), Some(last)) => {
                tracing::warn!(
                    target: LOG, error = %Escaped(Chain(&error)),
                    "failed to renew the OAuth token; using the current one, which has not expired yet, and \
                     retrying"
                );
                Ok(last)
            }
        }
    }

    fn new_token(&self, now: SystemTime) -> Result<Token> {
        let text = self.credentials()?.password.ok_or_else(|| {
            invalid("OAUTHBEARER needs a token; use `Connector::credentials` or `password_file`")
        })?;
        let expires_at = jwt::expiry(&text).unwrap_or(now + LIFETIME);
        let lifetime = expires_at.duration_since(now).map_err(|_| {
            Error::new(ErrorKind::Unauthorized, "connect")
                .with_message("the OAuth token has expired; get a new one")
        })?;
        Ok(Token { text, renew_at: now + lifetime / 2, expires_at })
    }

    fn credentials(&self) -> Result<Credentials> {
        let ((sender, result), endpoint) = (mpsc::sync_channel(1), Arc::clone(&self.endpoint));
        let _task =
            AbortOnDropHandle::new(self.runtime.spawn(async move { sender.send(endpoint.login().await) }));
        result.recv_timeout(TIMEOUT).map_err(|_| {
            let text =
                "the credentials function panicked or did not return in time; check that function, and that \
                 the Tokio runtime is running and not blocked";
            Error::new(ErrorKind::Other, "connect").with_message(text)
        })?
    }
}

/// Returns the keys and values of `a=b,c=d` in turn. As in librdkafka, `\,` is a comma within a value.
///
/// The rules are those of RFC 7628. No error quotes the text, because a value can be secret.
pub(super) fn read_extensions(text: &str) -> Result<Vec<CString>> {
    let wrong = |expected| wrong_value(EXTENSIONS, expected);
    let not_printable = || wrong("printable ASCII");
    if !text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return Err(not_printable());
    }
    let (text, mut parts) = (text.replace("\\,", "\n"), Vec::<CString>::new());
    for pair in text.split(',').filter(|pair| !pair.trim_matches(' ').is_empty()) {
        let pair = pair.replace('\n', ",");
        let (key, value) = pair.split_once('=').unwrap_or_default();
        let (key, value) = (key.trim(), value.trim());
        if value.is_empty() {
            return Err(wrong(
                "a list such as `key=value,key=value`, with `%5C,` for a comma within a value",
            ));
        } else if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_alphabetic()) {
            return Err(wrong("a list whose keys have only letters, such as `logicalCluster=lkc-1`"));
        } else if key == "auth" {
            return Err(invalid(format!(
                "the key `auth` is reserved for the token; remove `auth` from `{EXTENSIONS}`"
            )));
        } else if parts.iter().step_by(2).any(|known| known.as_bytes() == key.as_bytes()) {
            return Err(wrong("a list without duplicate keys"));
        }
        for part in [key, value] {
            parts.push(CString::new(part).map_err(|_| not_printable())?);
        }
    }
    Ok(parts)
}
