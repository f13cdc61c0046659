//! PostgreSQL 13 and later. Messages are rows of a table.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("postgres://user:password@host/database").await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Connecting
//!
//! The URL has the [parameters of libpq](https://www.postgresql.org/docs/current/libpq-connect.html) and those of
//! [`Settings`]. Missing parts come from the service file, then from variables such as `PGHOST` and `PGSSLMODE`. So
//! `postgres://` is a valid URL. A host that starts with `/` is the folder of a Unix socket. The parameter `host` adds
//! to the hosts before the path, but a socket replaces them.
//!
//! Variables may be meant for another program. So, unlike in libpq, they cannot redirect a URL that has a host and a
//! user. Such a URL ignores `PGDATABASE`, `PGHOSTADDR`, `PGOPTIONS`, `PGPORT`, `PGSERVICE`, `PGTARGETSESSIONATTRS` and a
//! `PGSSLMODE` below `prefer`, with a warning.
//!
//! Well-known parameters of Prisma, JDBC, pgx, sqlx, Rails and Supabase are translated or ignored, such as `ssl=true`,
//! `pgbouncer` and `schema`. An unknown parameter is an error.
//!
//! Several hosts are tried in random order, or from left to right with `load_balance_hosts=disable`. The first one that
//! allows writes is used. Each has 2 s (`connect_timeout`) to accept the connection, and at least 8 s for the login.
//!
//! Each connect reads the password again: from a [credentials function](crate::Connector::credentials), from
//! `password_file`, or from `passfile` (default: `~/.pgpass`).
//!
//! | `sslmode` | encrypted | check of the certificate |
//! |---|---|---|
//! | `disable` | no | |
//! | `allow` | if the server demands it | as for `prefer` |
//! | `prefer`, the default | if the server allows it | none, or with `sslrootcert` as for `verify-full` |
//! | `no-verify`, or `require` with `tls_verify=none` | yes | none |
//! | `verify-ca` | yes | an authority in `sslrootcert` |
//! | `require`, `verify-full` | yes | the host name, and an authority of the system or in `sslrootcert` |
//!
//! Unlike in libpq, `require` checks the certificate. If `sslrootcert` has the certificate of the server itself, that
//! certificate is accepted for any host name. `sslcert` and `sslkey` set a client certificate. The default files are in
//! `~/.postgresql`. An unusable client certificate from there or from `PGSSLCERT` is skipped with a warning, and so is a
//! missing file in `PGSSLROOTCERT`.
//!
//! ## PgBouncer
//!
//! The session mode and the transaction mode need no option. Each call is one transaction and one round trip, and leaves
//! no settings, prepared statements or locks in the session. The statement mode is refused. If you set
//! `application_name`, PgBouncer also shows it for later clients that have no name.
//!
//! Concurrent calls are pipelined, so each busy connection of a broker can occupy one connection of the pool. With a
//! pooler that cannot pipeline transactions, such as older versions of Supavisor, use the session mode.
//!
//! # New messages
//!
//! After each commit, a publisher sends a notification, and the consumers of the queue fetch at once. The notifications
//! of a burst are merged. They are not part of the commit, because such commits wait for each other.
//!
//! A broker also polls every 100 ms, with one statement for all its idle sources. This finds retries, delayed messages,
//! and rows that other programs have inserted. To wake consumers earlier, run `NOTIFY windlass, 'orders'` after your commit.
//!
//! Behind a pooler, sources do not listen, because other clients would get the notifications. They start at once only
//! for messages that the same broker publishes.
//!
//! The sources of a broker share up to 4 connections on each tokio runtime. The parameter `source_connections` sets that
//! number. A statement that waits for a lock can delay other sources by up to 5 s.
//!
//! # Existing queues
//!
//! [`create_queue`](crate::Broker::create_queue) runs [`SCHEMA`] if the tables are missing. You can run it in a
//! migration instead, also while services run. The changelog says when a new version changes it. A queue is a row:
//!
//! ```sql
//! INSERT INTO windlass.queues VALUES ('orders'), ('orders.dlq');
//! ```
//!
//! [`SourceOptions`](crate::source::SourceOptions) can name any existing queue for dead letters. A missing
//! `<queue>.dlq` is created when it is needed. Without the permission for that, the source warns when it opens, and dead
//! letters stay in its queue.
//!
//! # Permissions
//!
//! These are the least grants. The role `support` lists, redrives and purges dead letters.
//!
//! ```sql
//! GRANT USAGE ON SCHEMA windlass TO publisher, consumer, support;
//! GRANT INSERT ON windlass.messages TO publisher, support;
//! GRANT SELECT, UPDATE, DELETE ON windlass.messages TO consumer, support;
//! GRANT SELECT ON windlass.queues TO consumer, support;
//! ```
//!
//! A source names a missing grant when it opens. Other calls need `USAGE` and these grants:
//!
//! | call | `windlass.queues` | `windlass.messages` |
//! |---|---|---|
//! | `stats`, `browse` | `SELECT` | `SELECT` |
//! | `list_queues` | `SELECT` | |
//! | `create_queue` | `INSERT`, or `SELECT` if both queues exist | |
//! | `delete_queue` | `SELECT, DELETE` | `SELECT, UPDATE, DELETE` |
//!
//! # Exactly once
//!
//! A handler can ack its message in the transaction that writes its results. Both are committed, or neither:
//!
//! ```no_run
//! use windlass::{Context, HandlerError, postgres};
//!
//! # async fn connect() -> Result<tokio_postgres::Client, tokio_postgres::Error> { unimplemented!() }
//! async fn ship(order: i64, context: Context) -> Result<(), HandlerError> {
//!     let mut client = connect().await.map_err(HandlerError::failed)?;
//!     let transaction = client.transaction().await.map_err(HandlerError::failed)?;
//!     let claim = postgres::claim(&context)?;
//!     transaction.execute("SELECT windlass.ack($1)", &[&claim]).await.map_err(HandlerError::failed)?;
//!     transaction.execute("INSERT INTO shipments VALUES ($1)", &[&order]).await.map_err(HandlerError::failed)?;
//!     transaction.commit().await.map_err(HandlerError::failed)
//! }
//! ```
//!
//! The claim is a text, so the same statement works with sqlx, diesel and tokio-postgres. Run this statement first. It
//! locks the message, so that no other consumer can receive it. If another consumer already has the message, the
//! statement fails.
//!
//! After [`claim`], only `windlass.ack` deletes the message. If the handler succeeds without a commit, the message is
//! retried after 1 s to 60 s. The retry policy does not limit these retries.
//!
//! # Publishing in a transaction
//!
//! `windlass.publish` publishes a message when the transaction of the caller is committed:
//!
//! ```sql
//! SELECT windlass.publish('orders', '{"item": "lamp"}');
//! ```
//!
//! Its optional arguments are `id`, `properties` (see [`engine::json`](crate::engine::json)) and `delay_seconds`. Other
//! programs can also insert rows with a queue and a body:
//!
//! ```sql
//! INSERT INTO windlass.messages (queue, body) VALUES ('orders', '{"item": "lamp"}');
//! ```
//!
//! The body has the type `bytea`. Convert columns and parameters of type `text`, and literals with backslashes, with
//! `convert_to(text, 'UTF8')`.
//!
//! # Limits
//!
//! - Concurrent publishes share a transaction. If the server refuses it, they are repeated in smaller ones, so that a bad
//!   message fails alone. A trigger can then run several times for one message, and all but one run are rolled back.
//! - Any user of the database can listen to the notifications, which have the names of queues.
//! - Consumers do not wait for standbys, so a failover can deliver the latest messages again.
//! - A fetch does not wait for the disk. If the server crashes, messages that have just started can be delivered again.
//! - Publishing may take 8 s (`publish_timeout_ms`), counting 60 s, and each other statement 8 s.
//! - Kerberos, OAuth, encrypted keys, `sslcrl`, `sslcrldir`, `sslcertmode=require` and `requirepeer` are refused.
//!   `require_auth` works only for SCRAM with `channel_binding=require`.
//! - `~/.postgresql/root.crt` is not used if a revocation list `root.crl` is beside it.
//! - A certificate from an authority must have X.509 version 3, and its host as a subject alternative name. For an
//!   older certificate, set `sslrootcert` to the certificate itself.
//!
//! # Stored format
//!
//! All messages are in the table `windlass.messages`. [`SCHEMA`] describes its columns. A retry or a dead letter updates
//! the row, and an ack deletes it.

mod announced;
mod backend;
mod bookmark;
mod cancel;
mod connection;
mod driver;
mod error;
mod inspection;
mod member;
mod message;
mod notifier;
mod options;
mod pool;
mod prepared;
mod publisher;
mod queues;
mod server;
mod session;
mod waiters;
mod watcher;

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::time::Duration;

pub use tokio_postgres::Config;

use self::message::Token;
use self::options::Options;
use crate::broker::Broker;
use crate::connection::Settings;
use crate::drivers::common::endpoint::Endpoint;
use crate::drivers::common::url::{Clarity, Dialect, invalid, split_scheme};
use crate::error::{Error, ErrorKind, Result};
use crate::handler::Context;

/// The SQL script that creates the schema `windlass` with its tables and functions. It can run again.
pub const SCHEMA: &str = include_str!("postgres/schema.sql");

/// As in libpq, only `@` ends the login.
pub(crate) const DIALECT: Dialect =
    Dialect { plain_in_login: "#/?", has_fragments: false, has_binary_passwords: true };

/// Lets a handler ack its message in its own transaction. Returns the argument for `SELECT windlass.ack($1)`.
///
/// From then on, only that statement deletes the message. See the [module](self) for an example.
///
/// # Errors
///
/// `Unsupported` if the message does not come from PostgreSQL.
pub fn claim(context: &Context) -> Result<String> {
    let token = context.message().metadata::<Token>();
    token.map(Token::claim).ok_or_else(|| {
        Error::new(ErrorKind::Unsupported, "claim").with_message("the message does not come from PostgreSQL")
    })
}

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    Postgres { endpoint: AssertUnwindSafe(endpoint), config: None }.connect().await
}

/// The options of a connection to PostgreSQL.
///
/// The broker opens up to [4 connections](Self::source_connections) for its sources, one for counting messages, and one
/// for everything else.
#[must_use]
pub struct Postgres {
    /// Has no functions of the user if it comes from a public constructor.
    endpoint: AssertUnwindSafe<Endpoint>,
    config: Option<Config>,
}

impl Postgres {
    /// Uses this configuration. Of the environment, only the variables that start with `PGSSL` apply.
    ///
    /// By default, the connection is encrypted if the server supports it. The certificate of the server is checked with
    /// `SslMode::Require`, or with a [`ca_file`](Self::ca_file).
    ///
    /// With several hosts, tries them in random order, and uses the first one that allows writes.
    pub fn new(config: Config) -> Self {
        let endpoint = Endpoint { url: options::url_of(&config), ..Endpoint::default() };
        Self { endpoint: AssertUnwindSafe(endpoint), config: Some(config) }
    }

    /// Reads a URL such as `postgres://user:password@host-1,host-2:5433/database?sslmode=require`.
    ///
    /// Special characters are percent-encoded. The [module](self#connecting) describes the parameters. A text such as
    /// `host=localhost user=me` is read as a [`Config`].
    ///
    /// # Errors
    ///
    /// `Invalid` if the URL cannot be read. The error does not contain the password.
    pub fn from_url(url: &str) -> Result<Self> {
        if !matches!(&*split_scheme(url).0, "postgres" | "postgresql") {
            // The error of the parser could quote the password.
            let config = url.parse().ok().filter(|config| *config != Config::new());
            return config
                .map(Self::new)
                .ok_or_else(|| invalid("write `postgres://user:password@host/database`"));
        }
        let endpoint = AssertUnwindSafe(Endpoint::new(Settings::new(url), DIALECT)?);
        let postgres = Self { endpoint, config: None };
        postgres.options().map(|_| postgres)
    }

    /// Trusts the certificate authorities in this PEM file, besides those of the system.
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        let file = file.into();
        match &mut self.endpoint.tls {
            Some(tls) => tls.ca_file = Some(file),
            None => self.endpoint.url.parameters.push(("sslrootcert".into(), file.display().to_string())),
        }
        self
    }

    /// Sets the time after which the messages of a crashed consumer are delivered again. Default: 30 s. At least 1 s.
    ///
    /// Consumers renew the leases of messages that take longer.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.endpoint.lease = Some(lease);
        self
    }

    /// Sets the largest number of connections that the sources share. Default: 4. At least 1.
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
    /// `Disconnected` after 30 s, or at once if the connection cannot be encrypted.
    pub async fn connect(self) -> Result<Broker> {
        let connected = Box::pin(backend::connect(self.options()?)).await;
        connected.map_err(|error| self.endpoint.url.clarity.conceal(error))
    }

    fn options(&self) -> Result<Options> {
        let variable = |name: &str| {
            let value =
                std::env::var_os(name).filter(|_| self.config.is_none() || name.starts_with("PGSSL"))?;
            Some(value.to_string_lossy().into_owned())
        };
        let options =
            Options::read(self.endpoint.clone(), &self.config.clone().unwrap_or_default(), &variable);
        options.map_err(|error| self.endpoint.url.clarity.conceal(error))
    }
}

/// Hides the user and the password.
impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = &self.endpoint.url;
        let hosts = url.hosts.iter().map(|host| &host.name).filter(|_| url.clarity == Clarity::Clear);
        f.debug_struct("Postgres").field("hosts", &hosts.collect::<Vec<_>>()).finish_non_exhaustive()
    }
}
