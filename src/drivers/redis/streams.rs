//! Redis Streams, on Redis or Valkey.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `redis://`. The
//! [guide](crate::guide::brokers::redis) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../../testing/guide/links.md"),
    doc = include_str!("../../../docs/reference/redis.md")
)]

// A queue is a stream with a consumer group, and the further keys of `names`. Each change of a queue that takes several
// commands is a Lua script from `scripts`, which `queue` runs. A source is a `driver`, which fetches with a `receiver`.
mod backend;
mod browse;
mod checks;
mod connections;
mod driver;
mod exclusive;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod group;
mod limits;
mod message;
mod names;
mod publisher;
mod queue;
mod receiver;
mod retention;
mod scripts;
mod shared_listener;
mod token;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

#[cfg(feature = "json")]
pub(crate) use self::message::{export, import};
use super::client::options::{DEFAULT_LEASE, Options, UrlHints};
use crate::broker::Broker;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::connection::{Settings, Tls};
use crate::network::tls::Trust;
use crate::network::url::split_scheme;
use crate::precompiled::Precompiled;

const LOG: &str = "windlass::redis";

const URL_HINTS: UrlHints = UrlHints {
    plain: "write a URL such as `redis://user:password@host:6379/0`",
    sentinel: "write a URL such as `redis+sentinel://host1:26379,host2:26379/service-name`",
    encrypted: "rediss",
    page: "docs/reference/redis.md",
};

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    backend::connect(Options::new(endpoint, Trust::FileAndSystem, URL_HINTS)?).await
}

/// The options of a connection to Redis.
///
/// Prefer [`Connector`](crate::Connector), which works for every broker, and has all of these options.
#[must_use]
pub struct Redis {
    url: String,
    lease: Option<Duration>,
    ca_file: Option<PathBuf>,
}

impl Redis {
    /// Uses the server at `redis://[user:password@]host[:port][/database]`. `rediss://` encrypts the connection.
    ///
    /// In a cluster, one of its servers is enough. Takes all URLs of the [manual](crate::guide::reference::redis#connect), and
    /// `unix:///run/redis.sock?db=0&user=name&pass=password`.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), lease: None, ca_file: None }
    }

    /// Sets the time after which an unsettled message is delivered again. Default: 30 s. At least 1 s.
    ///
    /// A consumer renews the lease while its handler runs. Consumers of one queue can have different leases.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Trusts the certificate authorities in this PEM file, instead of those of the system. Encrypts the connection.
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(file.into());
        self
    }

    /// Connects. Tries for up to 30 s while the server does not answer. Later, lost connections are opened again when
    /// they are needed.
    ///
    /// # Errors
    ///
    /// `Invalid` for a wrong option and `Unauthorized` for a wrong login, at once. `Disconnected` or `Timeout` after
    /// 30 s, or `Disconnected` at once if the connection cannot be encrypted.
    pub async fn connect(self) -> Result<Broker> {
        self.connect_boxed().await
    }

    #[inline(never)]
    fn connect_boxed(self) -> Precompiled<'static, Result<Broker>> {
        Box::pin(async move {
            let url = match self.url.split_once('?') {
                // The parameters of a socket are encoded like a form.
                Some((start, query)) if split_scheme(start).0.ends_with("unix") => {
                    format!("{start}?{}", query.replace('+', "%20"))
                }
                _ => self.url,
            };
            let trust = if self.ca_file.is_some() { Trust::FileOnly } else { Trust::FileAndSystem };
            let tls = self.ca_file.map(|file| Tls { ca_file: Some(file), ..Tls::default() });
            let mut endpoint = Endpoint::new(Settings { tls, ..Settings::new(url) })?;
            endpoint.lease = self.lease.or(endpoint.lease);
            let compression = endpoint.compression;
            Ok(backend::connect(Options::new(endpoint, trust, URL_HINTS)?)
                .await?
                .with_compression(compression))
        })
    }
}

/// Hides the URL, which has the password.
impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redis")
            .field("lease", &self.lease.unwrap_or(DEFAULT_LEASE))
            .field("ca_file", &self.ca_file)
            .finish_non_exhaustive()
    }
}
