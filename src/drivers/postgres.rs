//! PostgreSQL 13 and later. Messages are rows of a table.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("postgres://user:password@host/database").await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Postgres`] has more options. Consumers poll every 100 ms. They do not use `NOTIFY`, because it makes commits wait
//! for each other.
//!
//! Behind PgBouncer, use the session mode, because each connection changes settings of its session.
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
//! # Schema
//!
//! [`create_queue`](crate::Broker::create_queue) runs [`SCHEMA`] if the tables are missing. You can run it in a
//! migration instead. The changelog says when a new version changes it. A service then needs only these permissions:
//!
//! ```sql
//! GRANT USAGE ON SCHEMA windlass TO service;
//! GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA windlass TO service;
//! ```

mod connection;
mod driver;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use percent_encoding::percent_decode_str;
use tokio_postgres::config::{LoadBalanceHosts, TargetSessionAttrs};
use tokio_postgres::types::Type;

pub use tokio_postgres::Config;

use self::connection::Connection;
use self::driver::{PostgresDriver, Token, properties, read};
use crate::broker::{Backend, Broker, QueueStats};
use crate::clock::{LONGEST_WAIT, SystemClock};
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::handler::Context;
use crate::message::Message;
use crate::queue::{dead_letter_queue, missing};
use crate::source::MessageSource;

/// The SQL script that creates the schema `windlass` with its tables and functions. It can run again.
pub const SCHEMA: &str = include_str!("postgres/schema.sql");

const PUBLISH: &str = "SELECT windlass.publish($1, $2, $3, $4, $5)";

const CREATE: &str = "INSERT INTO windlass.queues SELECT unnest($1::text[]) ON CONFLICT DO NOTHING";

/// Deletes up to 10,000 messages, so that no statement takes long.
const PURGE: &str = "
WITH batch AS MATERIALIZED (
    SELECT number FROM windlass.messages WHERE queue = $1 LIMIT 10000 FOR UPDATE SKIP LOCKED
)
DELETE FROM windlass.messages AS message USING batch WHERE message.number = batch.number RETURNING 1";

/// Waits for open transactions that have locked messages, and fails after 5 s.
const DELETE: &str = "DELETE FROM windlass.queues WHERE name = $1";

/// The time limit for [`STATS`].
const COUNT_LIMIT: Duration = Duration::from_secs(60);

const STATS: &str = "
SELECT
    count(*) FILTER (WHERE due_at <= now() AND leased_until <= now()) AS ready,
    count(*) FILTER (WHERE due_at > now()) AS delayed,
    count(*) FILTER (WHERE leased_until > now()) AS in_flight
FROM windlass.queues LEFT JOIN windlass.messages ON queue = name WHERE name = $1 GROUP BY name";

const BROWSE: &str = "
SELECT number, delivery, attempt, unsettled, id, body, properties::text
FROM windlass.queues LEFT JOIN (
    SELECT * FROM windlass.messages
    WHERE queue = $1 AND due_at <= now() AND leased_until <= now() ORDER BY due_at, number LIMIT $2
) AS message ON true WHERE name = $1 ORDER BY due_at, number";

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

/// The options of a connection to PostgreSQL.
///
/// The broker opens one connection for each source, one for counting messages, and one for everything else.
#[must_use]
pub struct Postgres {
    config: Config,
    ca_file: Option<PathBuf>,
    lease: Duration,
}

impl Postgres {
    /// Uses this configuration.
    ///
    /// By default, the connection is encrypted if the server supports it. The certificate of the server is always
    /// checked. If it is self-signed, set [`ca_file`](Self::ca_file), or turn off encryption with `sslmode=disable`.
    ///
    /// With several hosts, tries them in random order, and uses the first one that allows writes.
    pub fn new(mut config: Config) -> Self {
        if config.get_application_name().is_none() {
            config.application_name("windlass");
        }
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(Duration::from_secs(2));
        }
        if config.get_target_session_attrs() == TargetSessionAttrs::Any {
            config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        // A host that accepts connections and then hangs uses up the time of one try.
        config.load_balance_hosts(LoadBalanceHosts::Random);
        Self { config, ca_file: None, lease: Duration::from_secs(30) }
    }

    /// Reads a URL such as `postgres://user:password@host-1,host-2:5433/database?sslmode=require`.
    ///
    /// Special characters are percent-encoded. The parameters are those of [`Config`], and `sslrootcert` for
    /// [`ca_file`](Self::ca_file). `sslmode` is `disable`, `prefer`, `require` or `verify-full`. The last two mean the
    /// same.
    ///
    /// # Errors
    ///
    /// `Invalid` if the URL cannot be read. The error does not contain the password.
    pub fn from_url(url: &str) -> Result<Self> {
        let (start, parameters) = url.split_once('?').unwrap_or((url, ""));
        let mut ca_file = None;
        let parameters = parameters.split('&').filter_map(|parameter| match parameter.split_once('=') {
            Some(("sslrootcert", file)) => {
                ca_file = Some(percent_decode_str(file).decode_utf8_lossy().into_owned());
                None
            }
            Some(("sslmode", "verify-full")) => Some("sslmode=require"),
            _ => Some(parameter),
        });
        let url = format!("{start}?{}", parameters.collect::<Vec<_>>().join("&"));
        let config = url.parse().map_err(|error: tokio_postgres::Error| {
            let invalid = Error::new(ErrorKind::Invalid, "read URL");
            // The error could quote a part of the password.
            match url.matches('@').count() {
                0 | 1 => invalid.with_source(error),
                _ => invalid.with_message("write `%40` for each `@` in the user and in the password"),
            }
        })?;
        Ok(Self { ca_file: ca_file.map(PathBuf::from), ..Self::new(config) })
    }

    /// Trusts the certificate authorities in this PEM file, besides those of the system.
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(file.into());
        self
    }

    /// Sets the time after which the messages of a crashed consumer are delivered again. Default: 30 s. At least 1 s.
    ///
    /// Consumers renew the leases of messages that take longer.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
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
        if self.lease < Duration::from_secs(1) {
            let text = "the lease is shorter than 1 s; use at least 1 s";
            return Err(Error::new(ErrorKind::Invalid, "connect").with_message(text));
        }
        let connection = Connection::new(self.config, self.ca_file.as_deref())?;
        crate::drivers::common::connect::connect(|| connection.open()).await?;
        let counting = connection.another().with_limit(COUNT_LIMIT);
        let lease = self.lease.min(LONGEST_WAIT);
        Ok(Broker::new(PostgresBackend { connection, counting, lease }))
    }
}

/// Hides the user and the password.
impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Postgres").field("hosts", &self.config.get_hosts()).finish_non_exhaustive()
    }
}

struct PostgresBackend {
    /// For everything but the sources and `counting`.
    connection: Connection,
    /// For `stats`, which takes long if the queue has millions of messages.
    counting: Connection,
    lease: Duration,
}

impl PostgresBackend {
    /// Returns up to `limit` messages that wait. With a limit of 0, only checks that the queue exists.
    async fn look(&self, operation: &'static str, queue: &str, limit: usize) -> Result<Vec<Message>> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let parameters = [(&queue as _, Type::TEXT), (&limit as _, Type::INT8)];
        // The first queue creates the schema.
        let rows = self.connection.query(operation, BROWSE, &parameters).await.map_err(|error| {
            if error.kind() == ErrorKind::NotFound { missing(operation, queue) } else { error }
        })?;
        let messages = read(operation, &rows, queue)?;
        Ok(messages.into_iter().map(|(message, _)| message).collect())
    }
}

impl Backend for PostgresBackend {
    fn system(&self) -> &'static str {
        "postgresql"
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            self.look("open", queue, 0).await?;
            let driver = PostgresDriver {
                connection: self.connection.another(),
                queue: queue.to_owned(),
                lease: self.lease,
            };
            Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))) as Arc<dyn MessageSource>)
        })
    }

    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        self.publish_after(queue, message, Duration::ZERO)
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let properties = properties(&message)?;
            let delay = delay.min(LONGEST_WAIT).as_secs_f64();
            let parameters = [
                (&queue as _, Type::TEXT),
                (&&**message.body() as _, Type::BYTEA),
                (&message.id() as _, Type::TEXT),
                (&properties as _, Type::TEXT),
                (&delay as _, Type::FLOAT8),
            ];
            let published = self.connection.query("publish", PUBLISH, &parameters).await;
            published.map(drop).map_err(|error| match error.kind() {
                // The message was not sent.
                _ if error.operation() == "connect" => error,
                ErrorKind::NotFound => Error::new(ErrorKind::Unroutable, "publish"),
                ErrorKind::Disconnected | ErrorKind::Timeout => {
                    Error::new(ErrorKind::Unconfirmed, "publish").with_source(error)
                }
                _ => error,
            })
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let queues = [queue.to_owned(), dead_letter_queue(queue)];
            let parameters = [(&&queues[..] as _, Type::TEXT_ARRAY)];
            let create = || self.connection.query("create queue", CREATE, &parameters);
            match create().await {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    let created = self.connection.execute("create queue", SCHEMA).await;
                    created.map_err(|error| match error.kind() {
                        ErrorKind::Refused => error.with_message(
                            "the schema `windlass` is missing, and this user may not create it; run \
                             `postgres::SCHEMA` as the owner of the database",
                        ),
                        _ => error,
                    })?;
                    create().await.map(drop)
                }
                created => created.map(drop),
            }
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let delete = |statement| {
                let parameters = [(&queue as _, Type::TEXT)];
                async move { self.connection.query("delete queue", statement, &parameters).await }
            };
            while delete(PURGE).await?.len() == 10_000 {}
            delete(DELETE).await.map(drop)
        })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let rows = self.counting.query("stats", STATS, &[(&queue as _, Type::TEXT)]).await?;
            let row = rows.first().ok_or_else(|| missing("stats", queue))?;
            let count = |column| row.get::<_, i64>(column).unsigned_abs();
            let (delayed, in_flight) = (Some(count("delayed")), Some(count("in_flight")));
            Ok(QueueStats { ready: count("ready"), delayed, in_flight })
        })
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        Box::pin(self.look("browse", queue, limit))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.connection.close().await;
            self.counting.close().await;
        })
    }
}

#[test]
fn urls_are_read_and_errors_hide_the_password() {
    let postgres =
        Postgres::from_url("postgres://u:p%40@h:1/d?sslmode=verify-full&sslrootcert=/a%20b").unwrap();
    assert_eq!(postgres.ca_file, Some("/a b".into()));
    assert_eq!(postgres.config.get_password(), Some(&b"p@"[..]));
    assert_eq!(postgres.config.get_ssl_mode(), tokio_postgres::config::SslMode::Require);
    assert!(!format!("{postgres:?}").contains("p@"));
    for url in
        ["postgres://u:secret@h:port/d", "postgres://u:secret@h?a=b", "postgres://u:a@secret?secret=b@h"]
    {
        let error = crate::error::Chain(&Postgres::from_url(url).unwrap_err()).to_string();
        assert!(!error.contains("secret"), "{error}");
    }
}
