//! Queues in PostgreSQL tables.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `postgres://`. The
//! [guide](crate::guide::brokers::postgres) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../testing/guide/links.md"),
    doc = include_str!("../../docs/reference/postgres.md")
)]

mod backend;
mod browse;
mod changes;
mod checks;
mod connection;
mod driver;
mod errors;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod head;
mod keyed;
mod limits;
mod message;
mod migrations;
mod notifier;
mod options;
mod policies;
mod priorities;
mod progress;
mod publisher;
mod queues;
mod registry;
mod schedules;
mod schema;
mod session;
mod statements;
mod waiters;
mod watcher;

use std::fmt;
use std::time::Duration;

pub use tokio_postgres::Config;

use self::message::Token;
use self::options::Options;
use crate::broker::Broker;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::handler::Context;
use crate::network::connection::Settings;
use crate::network::url::{invalid, split_scheme};
use crate::precompiled::Precompiled;

/// The SQL script that creates the schema `windlass` with its tables and functions, or [migrates](crate::guide::reference::postgres#migrate) an older
/// one. It can run again.
pub const SCHEMA: &str = migrations::SCRIPT;

/// Lets a handler ack its message in its own transaction. Returns the argument for `SELECT windlass.ack($1)`.
///
/// From then on, only that statement deletes the message. See the [manual](crate::guide::brokers::postgres#exactly-once) for an example.
///
/// # Errors
///
/// `Unsupported` if the message does not come from PostgreSQL.
pub fn claim(context: &Context) -> Result<String> {
    context.note_own_ack();
    let token = context.message().metadata::<Token>();
    token.map(Token::claim).ok_or_else(|| {
        Error::new(ErrorKind::Unsupported, "claim").with_message(
            "the message does not come from \
                                                                  PostgreSQL; use `postgres::claim` only in \
                                                                  the handler of a PostgreSQL queue",
        )
    })
}

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    Postgres { endpoint, config: None }.connect().await
}

/// The options of a connection to PostgreSQL.
///
/// Prefer [`Connector`](crate::Connector), which works for every broker. Use this builder if you already have a
/// tokio-postgres [`Config`].
///
/// The broker opens up to [4 connections](Self::source_connections) for its sources on each tokio runtime, one for counting
/// messages, one for [`publish_once`](Broker::publish_once), one for shared limits, and one for everything else.
#[must_use]
pub struct Postgres {
    endpoint: Endpoint,
    config: Option<Config>,
}

impl Postgres {
    /// Uses this configuration. Of the environment, only the variables that start with `PGSSL` apply.
    ///
    /// By default, the connection is encrypted if the server supports it. The certificate of the server is checked with
    /// `SslMode::Require`, or with `PGSSLROOTCERT`.
    ///
    /// With several hosts, tries them in random order, and uses the first one that allows writes.
    pub fn new(config: Config) -> Self {
        let endpoint = Endpoint { url: options::url_of(&config), ..Endpoint::default() };
        Self { endpoint, config: Some(config) }
    }

    /// Reads a URL such as `postgres://user:password@host-1,host-2:5433/database?sslmode=require`.
    ///
    /// Special characters are percent-encoded. The [manual](crate::guide::reference::postgres#connect) describes the parameters. A text such as
    /// `host=localhost user=me` is read as a [`Config`].
    ///
    /// # Errors
    ///
    /// `Invalid` if the URL cannot be read. The error does not contain the password.
    pub fn from_url(url: &str) -> Result<Self> {
        if !matches!(&*split_scheme(url).0, "postgres" | "postgresql") {
            // The error of the parser could quote the password.
            let config = url.parse().ok().filter(|config| *config != Config::new());
            return config.map(Self::new).ok_or_else(|| {
                invalid(
                    "failed to parse the connection string; write `postgres://user:password@host/database`",
                )
            });
        }
        let endpoint = Endpoint::new(Settings::new(url))?;
        let postgres = Self { endpoint, config: None };
        postgres.options().map(|_| postgres)
    }

    /// Sets the time after which the messages of a crashed consumer are delivered again. Default: 30 s. At least 1 s.
    ///
    /// Consumers renew the leases of messages that take longer.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.endpoint.lease = Some(lease);
        self
    }

    /// Sets the largest number of connections that the sources of one tokio runtime share. Default: 4. At least 1.
    ///
    /// The broker never opens more of them than it has sources. Raise the number for many busy queues on a large server.
    pub fn source_connections(mut self, count: usize) -> Self {
        self.endpoint.url.parameters.retain(|(name, _)| name != "source_connections");
        self.endpoint.url.parameters.push(("source_connections".into(), count.to_string()));
        self
    }

    /// Connects. Tries for up to 30 s while the server does not answer. Later, lost connections are opened again when
    /// they are needed.
    ///
    /// # Errors
    ///
    /// `Invalid` for a wrong option, `Unauthorized` for a wrong login, and `NotFound` for a missing database, at once.
    /// `Disconnected` after 30 s, or at once if the connection cannot be encrypted. `Unsupported` if the schema is too old,
    /// and this call could not [migrate](crate::guide::reference::postgres#migrate) it.
    pub async fn connect(self) -> Result<Broker> {
        self.connect_boxed().await
    }

    #[inline(never)]
    fn connect_boxed(self) -> Precompiled<'static, Result<Broker>> {
        Box::pin(async move {
            let broker = backend::connect(self.options()?).await?;
            Ok(broker.with_compression(self.endpoint.compression))
        })
    }

    fn options(&self) -> Result<Options> {
        let variable = |name: &str| {
            let value =
                std::env::var_os(name).filter(|_| self.config.is_none() || name.starts_with("PGSSL"))?;
            Some(value.to_string_lossy().into_owned())
        };
        Options::read(self.endpoint.clone(), &self.config.clone().unwrap_or_default(), &variable)
    }
}

/// Hides the user and the password.
impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = self.endpoint.url.hosts.iter().map(|host| &host.name);
        f.debug_struct("Postgres").field("hosts", &hosts.collect::<Vec<_>>()).finish_non_exhaustive()
    }
}
