//! The methods of a broker on PostgreSQL.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::bookmark::Bookmark;
use super::connection::{Connection, LIMIT};
use super::driver::{Access, PostgresDriver};
use super::head::Surveyor;
use super::limits::Limits;
use super::member::Watchers;
use super::notifier::Notifier;
use super::once::OncePublisher;
use super::options::Options;
use super::publisher::{Broadcaster, NewRow, Publisher};
use super::registry::PostgresRegistry;
use super::schema::{self, SchemaCheck};
use super::server::Server;
use super::session::Profile;
use super::{browse, changes, keyed, progress, queues};
use crate::broker::{
    Broker, Change, Grant, Hold, Key, ListedQueue, Migration, Pause, Published, QueueStats, Reservation,
    Survey, Visitor,
};
use crate::clock::{LONGEST_WAIT, SystemClock};
use crate::drivers::contract::backend::{BrokerFacts, BuiltinBackend, Publish, PublishOnce, View};
use crate::drivers::contract::driver::BuiltinDriver;
use crate::drivers::exclusive::{Owner, Owners};
use crate::drivers::publishing::batcher::Batcher;
use crate::drivers::retention::Retention;
use crate::drivers::retention::trimmer::Trimmer;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{LastKeyFacts, MessageSource};

const LEASE: Duration = Duration::from_secs(30);

/// The time limit for counting the messages of a queue.
const COUNT_LIMIT: Duration = Duration::from_secs(60);

struct PostgresBackend {
    server: Arc<Server>,
    /// For everything but the sources, `counting`, `once` and `limits`.
    connection: Arc<Connection>,
    /// For `stats`, trimming and conversions, which take long if a queue has millions of messages.
    counting: Arc<Connection>,
    batcher: Batcher<Publisher>,
    broadcasts: Batcher<Broadcaster>,
    once: OncePublisher,
    limits: Limits,
    owners: Arc<Owners<PostgresRegistry>>,
    retention: Retention,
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
    let retention = options.endpoint.retention;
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
        owners: Owners::new(PostgresRegistry::new(Arc::clone(&connection)), Arc::new(SystemClock), lease),
        connection,
        counting: Arc::new(Connection::new(&server, "count", Profile::new(COUNT_LIMIT).with_indexes())),
        broadcasts: Batcher::new(Broadcaster(publisher.clone()), limit),
        once: OncePublisher::new(&server, publisher.clone()),
        limits: Limits::new(&server),
        retention,
        batcher: Batcher::new(publisher, limit),
        notifier,
        schema,
        watchers: Watchers::new(&server, connections),
        server,
        lease,
    }
    .into_broker())
}

impl PostgresBackend {
    fn driver(&self, queue: &str, access: Access) -> PostgresDriver {
        let (connection, dead_letters) = (Arc::clone(&self.counting), access.dead_letters.clone());
        let trimmer = Trimmer::new(self.retention, queue, &access.dead_letters, move |request| {
            let (connection, queue) = (Arc::clone(&connection), dead_letters.clone());
            async move { queues::trim(&connection, &queue, request).await }
        });
        let member = Arc::new(self.watchers.join(queue));
        PostgresDriver {
            progress: progress::writer(&member, queue),
            member,
            queue: queue.to_owned(),
            lease: self.lease,
            bookmark: (access.dead_letters == queue).then(Bookmark::default),
            access,
            schema: Arc::clone(&self.schema),
            surveyor: Surveyor::default(),
            empty_fetches: 0.into(),
            row_key: Mutex::default(),
            opener: Arc::downgrade(&self.connection),
            trimmer,
            keys: LastKeyFacts::default(),
            promotes: false.into(),
            is_drained: false.into(),
        }
    }

    /// Removes expired queues if a publish has missed its queue, which may be one of them.
    fn sweep_after(&self, error: &Error) {
        if error.kind() == ErrorKind::Unroutable {
            self.owners.sweep();
        }
    }

    async fn open_exclusive(&self, owner: Owner<PostgresRegistry>) -> Result<Arc<dyn MessageSource>> {
        let ownership = owner.ownership();
        let access = Access {
            dead_letters: ownership.dead_letter_queue(),
            is_chosen: false,
            discards: false,
            is_owner: true,
        };
        let driver = self.driver(&ownership.queue, access);
        owner.open(driver).await
    }
}

fn read_only() -> Error {
    Error::new(ErrorKind::Refused, "check health")
        .with_message("the database is read-only; connect to the primary")
}

impl BuiltinBackend for PostgresBackend {
    const FACTS: BrokerFacts = BrokerFacts::POSTGRES;

    async fn source(&self, View { queue, options }: View<'_>) -> Result<Arc<dyn MessageSource>> {
        let (dead_letters, is_chosen) = (options.dead_letters_of(queue), options.dead_letter_queue.is_some());
        let discards = options.discard_dead_letters;
        self.driver(queue, Access { dead_letters, is_chosen, discards, is_owner: false }).open().await
    }

    async fn publish(&self, Publish { queue, message, delay }: Publish<'_>) -> Result<()> {
        let published = self.batcher.publish(NewRow::new(queue, message, delay.unwrap_or_default())?).await;
        published.inspect_err(|error| self.sweep_after(error))
    }

    async fn publish_once(&self, request: PublishOnce<'_>) -> Result<Published> {
        self.once.publish(request).await.inspect_err(|error| self.sweep_after(error))
    }

    async fn broadcast(&self, topic: &str, message: Message) -> Result<()> {
        let send =
            async |message| self.broadcasts.publish(NewRow::new(topic, message, Duration::ZERO)?).await;
        match send(message.clone()).await {
            Err(error) if queues::is_missing(&error) => {
                // The first subscriber creates the schema.
                if !schema::has_exclusive_queues(&self.connection, "broadcast").await? {
                    return Ok(());
                }
                send(message).await?;
            }
            sent => sent?,
        }
        self.owners.sweep();
        Ok(())
    }

    async fn subscribe(&self, topic: &str) -> Result<Arc<dyn MessageSource>> {
        self.open_exclusive(self.owners.subscribe(topic).await?).await
    }

    async fn claim(&self, queue: &str) -> Result<Arc<dyn MessageSource>> {
        self.open_exclusive(self.owners.claim(queue).await?).await
    }

    async fn create_queue(&self, queue: &str) -> Result<()> {
        queues::create(&self.connection, queue).await
    }

    async fn create_keyed_queue(&self, queue: &str, max_per_key: u32) -> Result<Option<u32>> {
        keyed::create(&self.connection, queue, max_per_key).await
    }

    async fn convert_queue(&self, queue: &str, max_per_key: Option<u32>) -> Result<()> {
        keyed::convert(&self.counting, queue, max_per_key).await
    }

    async fn max_per_key(&self, queue: &str) -> Result<Option<u32>> {
        Ok(keyed::Settings::read(&self.connection, "find queue", queue).await?.max_per_key)
    }

    async fn reserve(&self, limit: &str, request: Reservation) -> Result<Grant> {
        self.limits.reserve(limit, request).await
    }

    async fn pause_limit(&self, limit: &str, request: Pause) -> Result<i64> {
        self.limits.pause(limit, request).await
    }

    async fn delete_queue(&self, queue: &str) -> Result<()> {
        queues::delete(&self.connection, queue).await
    }

    async fn stats(&self, view: View<'_>) -> Result<QueueStats> {
        Ok(browse::count(&self.counting, view.queue).await?.stats)
    }

    async fn survey(&self, View { queue, .. }: View<'_>) -> Result<Survey> {
        browse::survey(&self.counting, queue).await
    }

    async fn change(&self, View { queue, .. }: View<'_>, change: Change, keys: &[Key]) -> Result<u64> {
        changes::apply(&self.connection, queue, change, keys).await
    }

    async fn hold(&self, View { queue, .. }: View<'_>, step: Hold, key: &Key) -> Result<bool> {
        changes::hold(&self.connection, queue, step, key).await
    }

    async fn ping(&self) -> Result<()> {
        const READ_ONLY: &str = "SELECT WHERE current_setting('transaction_read_only')::bool";
        if self.connection.query("check health", READ_ONLY, &[]).await?.is_empty() {
            return Ok(());
        }
        // After a failover, the next connection finds the new primary. No publish may come that would do this.
        self.connection.current().into_iter().for_each(|session| session.lose(read_only()));
        Err(read_only())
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

    async fn migrate(&self, lock_wait: Duration) -> Result<Option<Migration>> {
        schema::migration::migrate(&self.server, lock_wait).await.map(Some)
    }

    async fn close(&self) {
        self.owners.close().await;
        self.notifier.close().await;
        self.connection.close().await;
        self.counting.close().await;
        self.limits.connection.close().await;
        self.once.connection.close().await;
    }
}
