//! The input from which a registered driver connects.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use hashlink::LruCache;
use parking_lot::Mutex;

use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::{Escaped, Result};
use crate::network::connection::{ConnectionEvent, Credentials, Tls};
use crate::network::passwords::Passwords;
use crate::precompiled::Precompiled;

const LOG: &str = "windlass::broker::connect";

/// The number of passwords to hide. An older connection may still report the one that it has used.
const REMEMBERED: usize = 16;

/// The address, the login and the settings for a [registered](crate::register_scheme) driver.
///
/// The methods combine the URL with the other [`Settings`](crate::connection::Settings), and return percent-decoded text.
/// Keep a clone to connect again and to report events. `Debug` shows only the scheme.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// windlass::register_scheme("jobs", |request: windlass::ConnectRequest| async move {
///     assert_eq!(request.hosts(7000), [("jobs-1".to_owned(), 7000)]);
///     assert_eq!(request.path(), "shop");
///     assert_eq!(request.credentials().await?.password(), Some("a#b"));
///     // Connect here.
/// #   Ok(windlass::memory::MemoryBroker::new().broker())
/// })?;
/// let broker = windlass::open("jobs://user:a%23b@jobs-1/shop").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ConnectRequest(Arc<Shared>);

struct Shared {
    url: String,
    endpoint: Endpoint,
    /// The passwords of the latest logins, which may come from a file or a function.
    logins: Mutex<LruCache<String, ()>>,
}

impl ConnectRequest {
    pub(super) fn new(url: String, endpoint: Endpoint) -> Self {
        Self(Arc::new(Shared { url, endpoint, logins: Mutex::new(LruCache::new(REMEMBERED)) }))
    }

    /// Returns the URL as it was written, without the other settings. It can contain a password, so never log it.
    pub fn url(&self) -> &str {
        &self.0.url
    }

    /// Returns the scheme in lower case.
    pub fn scheme(&self) -> &str {
        &self.0.endpoint.url.scheme
    }

    /// Returns each host with its port. The list is empty if there is neither a host nor a port.
    pub fn hosts(&self, default_port: u16) -> Vec<(String, u16)> {
        let addresses = self.0.endpoint.url.hosts.iter().map(|host| host.address(default_port));
        addresses.map(|address| (address.name, address.port)).collect()
    }

    /// Returns the setting `database`, or else the path without its first slash.
    pub fn path(&self) -> &str {
        &self.0.endpoint.url.path
    }

    /// Returns the names and values of the parameters, except those of [`Settings`](crate::connection::Settings).
    /// Return `Invalid` for one that your driver does not know.
    pub fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.endpoint.url.parameters.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Returns the settings for encryption. If there are any, encrypt the connection or return an error.
    pub fn tls(&self) -> Option<&Tls> {
        self.0.endpoint.tls.as_ref()
    }

    /// Returns the timeout for publishing a message, if it is set.
    pub fn publish_timeout(&self) -> Option<Duration> {
        self.0.endpoint.publish_timeout
    }

    /// Returns the length of a lease, if it is set.
    pub fn lease(&self) -> Option<Duration> {
        self.0.endpoint.lease
    }

    /// Returns the current login. Call it for each connection, so that rotated passwords are used.
    ///
    /// The password comes from the first of: [`Connector::credentials`](crate::Connector::credentials), `password_file`,
    /// `password`, the URL.
    ///
    /// # Errors
    ///
    /// The error of the credentials function, `Timeout` if it takes over 10 s, and `Invalid` if the file cannot be read.
    pub async fn credentials(&self) -> Result<Credentials> {
        self.credentials_boxed().await
    }

    #[inline(never)]
    fn credentials_boxed(&self) -> Precompiled<'_, Result<Credentials>> {
        Box::pin(async move {
            let login = self.0.endpoint.login().await?;
            if let Some(password) = &login.password {
                self.0.logins.lock().insert(password.clone(), ());
            }
            Ok(login)
        })
    }

    /// Logs an event, and passes it to the function of [`Connector::on_event`](crate::Connector::on_event). Removes
    /// passwords from it first.
    pub fn report(&self, event: ConnectionEvent) {
        let passwords = self.passwords();
        let event = match event {
            ConnectionEvent::Connected { host } => ConnectionEvent::connected(passwords.hide(&host)),
            ConnectionEvent::Lost { error } => ConnectionEvent::lost(passwords.conceal(error)),
            ConnectionEvent::Blocked { reason } => ConnectionEvent::blocked(passwords.hide(&reason)),
            ConnectionEvent::Unblocked => event,
        };
        match event {
            ConnectionEvent::Connected { .. } | ConnectionEvent::Unblocked => {
                tracing::info!(target: LOG, "{}: {event}", self.scheme(), event = Escaped(&event));
            }
            ConnectionEvent::Lost { .. } => tracing::warn!(
                target: LOG, "{}: {event}; windlass will reconnect automatically",
                self.scheme(), event = Escaped(&event)
            ),
            ConnectionEvent::Blocked { .. } => tracing::warn!(
                target: LOG, "{}: {event}; free memory or disk space on the broker to unblock it",
                self.scheme(), event = Escaped(&event)
            ),
        }
        if let Some(on_event) = &self.0.endpoint.on_event {
            on_event(event);
        }
    }

    /// Returns the passwords of the URL, of the settings and of the latest logins.
    pub(super) fn passwords(&self) -> Passwords {
        let logins = self.0.logins.lock();
        let of_url = self.0.endpoint.url.secrets.iter().chain(&self.0.endpoint.url.password);
        // A token can also stand in the place of the user.
        let whole = Some(&self.0.url).filter(|url| url.contains('@'));
        Passwords::new(of_url.chain(logins.iter().map(|(password, ())| password)).chain(whole))
    }
}

impl fmt::Debug for ConnectRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectRequest").field("scheme", &self.scheme()).finish_non_exhaustive()
    }
}
