//! The methods of a broker on PostgreSQL.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::bookmark::Bookmark;
use super::connection::{Connection, LIMIT};
use super::driver::PostgresDriver;
use super::head::Surveyor;
use super::member::Watchers;
use super::notifier::Notifier;
use super::options::Options;
use super::publisher::{NewRow, Publisher};
use super::schema::{self, SchemaCheck};
use super::server::Server;
use super::session::Profile;
use super::{browse, queues};
use crate::broker::{Broker, ListedQueue, Migration, QueueStats, Visitor};
use crate::clock::LONGEST_WAIT;
use crate::drivers::common::backend::{BrokerFacts, BuiltinBackend, Publish, View};
use crate::drivers::common::batcher::Batcher;
use crate::drivers::common::driver::BuiltinDriver;
use crate::error::{Error, ErrorKind, Result};
use crate::source::MessageSource;

const LEASE: Duration = Duration::from_secs(30);

/// The time limit for counting the messages of a queue.
const COUNT_LIMIT: Duration = Duration::from_secs(60);

struct PostgresBackend {
    /// For everything but the sources and `counting`.
    connection: Arc<Connection>,
    /// For `stats`, which takes long if the queue has millions of messages, and for `migrate`, which waits for locks.
    counting: Connection,
    batcher: Batcher<Publisher>,
    notifier: Arc<Notifier>,
    schema: Arc<SchemaCheck>,
    watchers: Arc<Watchers>,
    lease: Duration,
}

pub(super) async fn connect(options: Options) -> Result<Broker> {
    let lease = options.endpoint.lease.unwrap_or(LEASE).min(LONGEST_WAIT);
    if lease < Duration::from_secs(1) {
        let text = "the lease is shorter than 1 s; use at least 1 s";
        return Err(Error::new(ErrorKind::Invalid, "connect").with_message(text));
    }
    let (limit, connections) =
        (options.endpoint.publish_timeout.unwrap_or(LIMIT), options.source_connections);
    let server = Server::new(options);
    let connection = Arc::new(Connection::new(&server, "publish", Profile::new(LIMIT).with_indexes()));
    server.dialer.start(|| connection.session()).await?;
    let notifier = Arc::new(Notifier::default());
    let schema = Arc::new(SchemaCheck::default());
    let publisher = Publisher {
        connection: Arc::clone(&connection),
        profile: Profile::new(limit),
        notifier: Arc::clone(&notifier),
        schema: Arc::clone(&schema),
        waiters: Arc::clone(&server.waiters),
    };
    Ok(PostgresBackend {
        connection,
        counting: Connection::new(&server, "count", Profile::new(COUNT_LIMIT).with_indexes()),
        batcher: Batcher::new(publisher, limit),
        notifier,
        schema,
        watchers: Watchers::new(&server, connections),
        lease,
    }
    .into_broker())
}

impl BuiltinBackend for PostgresBackend {
    const FACTS: BrokerFacts = BrokerFacts::POSTGRES;

    async fn source(&self, View { queue, options }: View<'_>) -> Result<Arc<dyn MessageSource>> {
        let driver = PostgresDriver {
            member: self.watchers.join(queue),
            queue: queue.to_owned(),
            options: options.clone(),
            lease: self.lease,
            bookmark: (options.dead_letters_of(queue) == queue).then(Bookmark::default),
            schema: Arc::clone(&self.schema),
            surveyor: Surveyor::default(),
            empty_fetches: 0.into(),
            row_key: Mutex::default(),
            opener: Arc::downgrade(&self.connection),
        };
        let source = driver.open().await?;
        Ok(source)
    }

    async fn publish(&self, Publish { queue, message, delay }: Publish<'_>) -> Result<()> {
        self.batcher.publish(NewRow::new(queue, message, delay.unwrap_or_default())?).await
    }

    async fn create_queue(&self, queue: &str) -> Result<()> {
        queues::create(&self.connection, queue).await
    }

    async fn delete_queue(&self, queue: &str) -> Result<()> {
        queues::delete(&self.connection, queue).await
    }

    async fn stats(&self, View { queue, .. }: View<'_>) -> Result<QueueStats> {
        browse::stats(&self.counting, queue).await
    }

    async fn scan(&self, View { queue, .. }: View<'_>, visitor: Visitor<'_>) -> Result<()> {
        browse::scan(&self.connection, queue, visitor).await
    }

    async fn list_queues(&self) -> Result<Vec<ListedQueue>> {
        browse::list(&self.counting).await
    }

    async fn age_of_oldest(&self, View { queue, .. }: View<'_>) -> Result<Option<Duration>> {
        browse::age_of_oldest(&self.counting, queue).await
    }

    async fn migrate(&self) -> Result<Option<Migration>> {
        schema::migrate(&self.counting).await.map(Some)
    }

    async fn close(&self) {
        self.notifier.close().await;
        self.connection.close().await;
        self.counting.close().await;
    }
}
