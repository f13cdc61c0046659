//! Connects to the broker that a URL names.

#[cfg(feature = "admin")]
mod deployment;
mod foreign;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(all(test, feature = "cli", feature = "kafka"))]
mod hosting_page;
mod request;
mod schemes;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

pub use request::ConnectRequest;
pub use schemes::register_scheme;

use crate::broker::backend::Catalog;
use crate::broker::{Broker, Deploy, Migration};
use crate::clock::is_tokio_paused;
use crate::drivers::shared::connecting::endpoint::{Endpoint, GetCredentials, OldSchema, OnEvent};
use crate::drivers::shared::connecting::first_connect::FirstConnect;
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::{ConnectionEvent, Credentials, Settings};
use crate::network::url::split_scheme;
use crate::precompiled::Precompiled;

/// Connects to the broker of this URL. Tries for up to 30 s while the broker does not answer.
///
/// ```no_run
/// # async fn connect() -> windlass::Result<()> {
/// let broker = windlass::open("amqp://user:password@host/virtual-host").await?;
/// # Ok(())
/// # }
/// ```
///
/// | URL | broker | feature and module |
/// |---|---|---|
/// | `memory:` | a new, empty broker in this process | [`memory`](crate::memory), always on |
/// | `amqp://`, `amqps://` | RabbitMQ | `rabbitmq` |
/// | `amqp10://`, `amqps10://` | RabbitMQ 4.3 and later, over AMQP 1.0 | `amqp10` |
/// | `postgres://`, `postgresql://` | PostgreSQL | `postgres` |
/// | `sqlite://queue.db` | a SQLite file | `sqlite` |
/// | `redis://`, `rediss://`, `valkey://`, `valkeys://`, `redis+sentinel://`, `rediss+sentinel://` | Redis or Valkey | `redis` |
/// | `bullmq://`, `bullmqs://`, `bullmq+sentinel://`, `bullmqs+sentinel://` | BullMQ | `bullmq` |
/// | `kafka://` | Apache Kafka | `kafka` |
/// | `nats://` | NATS JetStream | `nats` |
/// | `sqs:`, `sqs://region` | Amazon SQS, which connects at the first use | `sqs` |
/// | a scheme from [`register_scheme`] | your own driver | |
///
/// Each URL can have the parameters of [`Settings`], besides those of its broker. [`Connector`] has more options.
///
/// On PostgreSQL and SQLite, this also [migrates](Connector::auto_migrate) the schema of an earlier release.
///
/// # Errors
///
/// `Invalid` for an unknown or [ambiguous](crate::guide::connecting#special-characters) URL, and the errors of the broker.
/// For a connection string or an address that is meant for another client, the error shows the URL to write. No error
/// contains the password.
pub async fn open(url: &str) -> Result<Broker> {
    Connector::new(Settings::new(url)).connect_boxed().await
}

/// Connects to any broker, with changing credentials or an observer of its connections.
///
/// ```no_run
/// # async fn token_from_vault() -> windlass::Result<String> { Ok(String::new()) }
/// # async fn connect() -> windlass::Result<()> {
/// use windlass::Connector;
/// use windlass::connection::{Credentials, Settings};
///
/// let broker = Connector::new(Settings::new("postgres://localhost").with_env("QUEUE")?)
///     .credentials(|| async { Ok(Credentials::new(token_from_vault().await?)) })
///     .on_event(|event| println!("{event}"))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Connector {
    settings: Settings,
    credentials: Option<GetCredentials>,
    on_event: Option<OnEvent>,
    old_schema: OldSchema,
    prepare: Option<Prepare>,
    find_catalog: Option<FindCatalog>,
}

/// Prepares the broker for the connection. Can return a function that creates queues.
type Prepare = Arc<dyn Fn(Endpoint) -> BoxFuture<'static, Result<Option<Deploy>>> + Send + Sync>;

/// Returns a function that lists queues, if the broker needs one.
type FindCatalog = Arc<dyn Fn(&Endpoint) -> Option<Catalog> + Send + Sync>;

impl Connector {
    /// Uses these settings.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            credentials: None,
            on_event: None,
            old_schema: OldSchema::Migrate,
            prepare: None,
            find_catalog: None,
        }
    }

    /// Calls a function for the login of each connection, so that rotated passwords are used. The call may take up to
    /// 10 s. On RabbitMQ, it also [renews a token](crate::guide::reference::connecting#oauth-2-on-rabbitmq) on an open connection.
    pub fn credentials<F: Future<Output = Result<Credentials>> + Send + 'static>(
        mut self,
        credentials: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self {
        self.credentials = Some(Arc::new(move || Box::pin(credentials())));
        self
    }

    /// Calls a function when a connection opens, is lost or is blocked. It must not block. The events are also logged.
    pub fn on_event(mut self, observe: impl Fn(ConnectionEvent) + Send + Sync + 'static) -> Self {
        self.on_event = Some(Arc::new(observe));
        self
    }

    /// Sets whether [`connect`](Self::connect) migrates an old schema of PostgreSQL or SQLite. Default: true.
    ///
    /// It does so only if the user may, and if no table stays locked for long. A schema that remains old causes a warning,
    /// or the error `Unsupported` if this release cannot run on it.
    pub fn auto_migrate(mut self, migrates: bool) -> Self {
        self.old_schema = if migrates { OldSchema::Migrate } else { OldSchema::Report };
        self
    }

    /// Connects, runs [`Broker::migrate`] and disconnects, as `windlass migrate` does. This also works for a schema that
    /// [`connect`](Self::connect) refuses.
    ///
    /// `lock_wait` limits the wait for open transactions. On PostgreSQL, publishers and consumers can be held up for this
    /// long. SQLite always waits for at least 30 s.
    ///
    /// # Errors
    ///
    /// The errors of [`connect`](Self::connect) and of [`Broker::migrate`].
    pub async fn migrate(self, lock_wait: Duration) -> Result<Option<Migration>> {
        let broker = Self { old_schema: OldSchema::Ignore, ..self }.connect_boxed().await?;
        let migration = broker.migrate_with_lock_wait(lock_wait).await;
        let closed = broker.close().await;
        migration.and_then(|migration| closed.map(|()| migration))
    }

    /// Connects. Later, lost connections are opened again without a limit.
    ///
    /// # Errors
    ///
    /// At once: `Invalid` for a wrong setting, `Unauthorized` for a wrong login, `NotFound` for a missing database, and
    /// `Disconnected` if the connection cannot be encrypted. After
    /// [`startup_timeout_ms`](Settings::startup_timeout_ms): the last error of each host.
    pub async fn connect(self) -> Result<Broker> {
        self.connect_boxed().await
    }

    #[inline(never)]
    fn connect_boxed(self) -> Precompiled<'static, Result<Broker>> {
        Box::pin(self.run_driver())
    }

    /// Connects with the driver for the scheme of the URL.
    async fn run_driver(self) -> Result<Broker> {
        let (scheme, rest) = split_scheme(&self.settings.url);
        let Some(feature) = schemes::feature(&scheme) else { return self.run_registered(&scheme).await };
        // The setting `host` replaces whatever the driver would take for the hosts.
        if self.settings.host.is_none()
            && let Some(advice) = foreign::advise_lookalike(feature, &self.settings.url)
        {
            return Err(malformed_url(advice));
        }
        match feature {
            "memory" => self.run(crate::drivers::memory::connect).await,
            #[cfg(feature = "rabbitmq")]
            "rabbitmq" => self.run(crate::drivers::rabbitmq::amqp091::connect).await,
            #[cfg(feature = "amqp10")]
            "amqp10" => self.run(crate::drivers::rabbitmq::amqp10::connect).await,
            #[cfg(feature = "postgres")]
            "postgres" => self.run(crate::drivers::postgres::connect).await,
            #[cfg(feature = "redis")]
            "redis" => self.run(crate::drivers::redis::streams::connect).await,
            #[cfg(feature = "bullmq")]
            "bullmq" => self.run(crate::drivers::redis::bullmq::connect).await,
            #[cfg(feature = "kafka")]
            "kafka" => self.run(crate::drivers::kafka::connect).await,
            #[cfg(feature = "nats")]
            "nats" => {
                let settings = crate::drivers::nats::join_urls(self.settings)?;
                Self { settings, ..self }.run(crate::drivers::nats::connect).await
            }
            #[cfg(feature = "sqlite")]
            "sqlite" => {
                let settings = crate::drivers::sqlite::encode_path(self.settings)?;
                Self { settings, ..self }.run(crate::drivers::sqlite::connect).await
            }
            #[cfg(feature = "sqs")]
            "sqs" => self.run(crate::drivers::sqs::connect).await,
            feature => {
                let slashes = if rest.starts_with("//") { "//" } else { "" };
                Err(invalid(format!(
                    "this build does not support `{scheme}:{slashes}` URLs; enable the `{feature}` feature \
                     of windlass"
                )))
            }
        }
    }

    /// Connects with a driver from `register_scheme`. Unlike a built-in one, it leaves two jobs to this function:
    /// repeating the first connect, and removing passwords from its errors.
    async fn run_registered(self, scheme: &str) -> Result<Broker> {
        let url = self.settings.url.clone();
        let connect = schemes::find_registered(scheme)
            .map_err(|error| foreign::advise(&url).map_or(error, malformed_url))?;
        self.run(|endpoint| async move {
            let first_connect = FirstConnect::new(&endpoint);
            let request = ConnectRequest::new(url, endpoint);
            let attempt = || async {
                connect(request.clone()).await.map_err(|error| request.passwords().conceal(error))
            };
            first_connect.run(attempt).await
        })
        .await
    }

    /// Runs the steps that all drivers share around `connect`. `prepare` comes first, because it can create the virtual
    /// host and the user with which the driver logs in.
    async fn run<F: Future<Output = Result<Broker>>>(
        self,
        connect: impl FnOnce(Endpoint) -> F,
    ) -> Result<Broker> {
        let Self { settings, credentials, on_event, old_schema, prepare, find_catalog } = self;
        let feature = schemes::feature(&split_scheme(&settings.url).0);
        let endpoint = Endpoint { credentials, on_event, old_schema, ..Endpoint::new(settings)? };
        endpoint.retention.check_broker(feature)?;
        let catalog = find_catalog.and_then(|find| find(&endpoint));
        let deploy = match prepare {
            Some(prepare) => prepare(endpoint.clone()).await?,
            None => None,
        };
        let compression = endpoint.compression;
        // Only the driver of another crate knows which parts of its URL are secret.
        let location = feature.map(|_| endpoint.url.location());
        let virtual_host = schemes::virtual_host(&endpoint.url).map(str::to_owned);
        let connected = Box::pin(connect(endpoint)).await;
        let broker = connected.map_err(explain_paused_time)?;
        if let Some(deploy) = deploy {
            broker.deploy_with(deploy);
        }
        broker.set_location(location.unwrap_or_default());
        if let Some(name) = virtual_host {
            broker.set_virtual_host(name);
        }
        if let Some(catalog) = catalog {
            broker.list_with(catalog);
        }
        Ok(broker.with_compression(compression))
    }
}

/// Paused time jumps to the end of each timeout, so the error of the driver would name a wrong cause.
fn explain_paused_time(error: Error) -> Error {
    if error.kind() != ErrorKind::Timeout || !is_tokio_paused() {
        return error;
    }
    error.with_message(
        "tokio's clock is paused, so timeouts expire before the broker can respond; remove `start_paused`, \
         or use the memory broker",
    )
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("settings", &self.settings).finish_non_exhaustive()
    }
}

fn malformed_url(advice: &str) -> Error {
    invalid(format!("malformed URL; {advice}"))
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "open").with_message(text)
}

#[cfg(all(test, feature = "sqlite"))]
mod tests {
    use std::time::Duration;

    use crate::clock::{SystemClock, within};

    /// Unit tests have the fallbacks of macOS and Windows, so no inotify wakes this source.
    #[tokio::test]
    async fn polling_wakes_a_sqlite_source_for_the_commit_of_another_connection() {
        let folder = std::env::temp_dir().join(format!("windlass-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&folder).unwrap();
        let url = format!("sqlite://{}", folder.join("queue.db").display());
        let consuming = super::open(&url).await.unwrap();
        consuming.create_queue("orders").await.unwrap();
        let publishing = super::open(&url).await.unwrap();
        let source = consuming.source("orders").await.unwrap();

        for item in ["lamp", "desk", "sofa"] {
            let publish = async {
                // These writes wait behind the fetch that finds the queue empty.
                consuming.create_queues(["first", "second"]).await.unwrap();
                publishing.publish("orders", item).await.unwrap();
            };
            let receive = within(&SystemClock, Duration::from_secs(180), source.receive());
            let delivery = tokio::join!(receive, publish).0.expect("a poll finds the message").unwrap();
            assert_eq!(delivery.message.body(), item);
            source.ack(delivery.receipt).await.unwrap();
        }

        consuming.close().await.unwrap();
        publishing.close().await.unwrap();
        std::fs::remove_dir_all(folder).unwrap();
    }
}
