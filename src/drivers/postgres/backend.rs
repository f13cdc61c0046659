//! Implements [`Backend`] and [`Tools`] for PostgreSQL. Owns the connections of a broker, and passes each call to the
//! file that has its statements.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::checks::Access;
use super::connection::Connection;
use super::driver::PostgresDriver;
use super::limits::Limits;
use super::notifier::Notifier;
use super::options::Options;
use super::publisher::{Broadcaster, NewRow, OncePublisher, PriorityGuard, Publisher};
use super::registry::PostgresRegistry;
use super::session::{Profile, Server, TIMEOUT};
use super::watcher::Watchers;
use super::{browse, changes, keyed, queues, schema};
use crate::broker::backend::{
    Backend, BrokerFacts, Change, Grant, Hold, Pause, Publish, PublishOnce, RegisterSchedule, Registration,
    Reservation, StorageKey, Survey, Tools, View, Visitor,
};
use crate::broker::{Broker, ListedQueue, Migration, Published, QueueStats};
use crate::clock::{LONGEST_WAIT, SystemClock};
use crate::drivers::shared::exclusive::{Owner, Owners};
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::drivers::shared::publishing::batcher::Batcher;
use crate::drivers::shared::retention::Retention;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::MessageSource;

const LEASE: Duration = Duration::from_secs(30);

/// The timeout for counting the messages of a queue.
const COUNT_TIMEOUT: Duration = Duration::from_secs(60);

struct PostgresBackend {
    server: Arc<Server>,
    /// For everything but the sources, `counting`, `once` and `limits`.
    connection: Arc<Connection>,
    /// For `stats`, trimming and conversions, which take long if a queue has millions of messages.
    counting: Arc<Connection>,
    batcher: Batcher<Publisher>,
    broadcasts: Batcher<Broadcaster>,
    once: OncePublisher,
    priority_guard: PriorityGuard,
    limits: Limits,
    owners: Arc<Owners<PostgresRegistry>>,
    retention: Retention,
    notifier: Arc<Notifier>,
    watchers: Arc<Watchers>,
    lease: Duration,
}

pub(super) async fn connect(options: Options) -> Result<Broker> {
    let lease = options.endpoint.lease.unwrap_or(LEASE).min(LONGEST_WAIT);
    if lease < Duration::from_secs(1) {
        let text = "the lease is shorter than 1 s; use at least 1 s";
        return Err(Error::new(ErrorKind::Invalid, "connect").with_message(text));
    }
    let (timeout, connections) =
        (options.endpoint.publish_timeout.unwrap_or(TIMEOUT), options.source_connections);
    let (retention, old_schema) = (options.endpoint.retention, options.endpoint.old_schema);
    let publishing = match options.sets_synchronous_commit() {
        true => Profile::new(timeout),
        false => Profile::new(timeout).with_flush(),
    };
    let server = Server::new(options);
    let connection = Arc::new(Connection::new(&server, "publish", Profile::new(TIMEOUT).with_indexes()));
    let open = || async {
        connection.session().await?;
        match schema::open(&connection, old_schema).await {
            Err(error) if error.kind() == ErrorKind::Disconnected => Err(error),
            // Only a lost connection is worth another attempt.
            opened => Ok(opened),
        }
    };
    let opened = server.dialer.start(open).await??;
    let notifier = Arc::new(Notifier::default());
    let publisher = Publisher {
        connection: Arc::clone(&connection),
        profile: publishing,
        notifier: Arc::clone(&notifier),
        waiters: Arc::clone(&server.waiters),
    };
    Ok(Broker::new(PostgresBackend {
        owners: Owners::new(PostgresRegistry::new(Arc::clone(&connection)), Arc::new(SystemClock), lease),
        connection,
        counting: Arc::new(Connection::new(&server, "count", Profile::new(COUNT_TIMEOUT).with_indexes())),
        broadcasts: Batcher::new(Broadcaster(publisher.clone()), timeout),
        once: OncePublisher::new(&server, publisher.clone()),
        priority_guard: PriorityGuard::new(opened.lacks_priority_index),
        limits: Limits::new(&server),
        retention,
        batcher: Batcher::new(publisher, timeout),
        notifier,
        watchers: Watchers::new(&server, connections),
        server,
        lease,
    }))
}

impl PostgresBackend {
    fn driver(&self, queue: &str, access: Access) -> PostgresDriver {
        let watcher_handle = self.watchers.join(queue);
        PostgresDriver::new(
            queue,
            access,
            watcher_handle,
            self.lease,
            self.retention,
            &self.connection,
            &self.counting,
        )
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

impl Backend for PostgresBackend {
    fn facts(&self) -> BrokerFacts {
        BrokerKind::POSTGRES.facts
    }

    fn source<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let (dead_letters, is_chosen) =
                (options.dead_letters_of(queue), options.dead_letter_queue.is_some());
            let discards = options.discard_dead_letters;
            open_source(self.driver(queue, Access { dead_letters, is_chosen, discards, is_owner: false }))
                .await
        })
    }

    fn publish<'a>(&'a self, Publish { queue, message, delay }: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.priority_guard.check(&self.connection, "publish", &message).await?;
            let published =
                self.batcher.publish(NewRow::new(queue, message, delay.unwrap_or_default())?).await;
            published.inspect_err(|error| self.sweep_after(error))
        })
    }

    fn register_schedule<'a>(&'a self, request: RegisterSchedule<'a>) -> BoxFuture<'a, Result<Registration>> {
        Box::pin(super::schedules::register(&self.connection, request))
    }

    fn publish_once<'a>(&'a self, request: PublishOnce<'a>) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            self.priority_guard.check(&self.connection, "publish once", &request.message).await?;
            self.once.publish(request).await.inspect_err(|error| self.sweep_after(error))
        })
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.priority_guard.check(&self.connection, "broadcast", &message).await?;
            let send =
                async |message| self.broadcasts.publish(NewRow::new(topic, message, Duration::ZERO)?).await;
            match send(message.clone()).await {
                Err(error) if queues::is_missing(&error) => {
                    // The first subscriber creates the schema, perhaps just now.
                    if !schema::exists(&self.connection, "broadcast").await? {
                        return Ok(());
                    }
                    send(message).await?;
                }
                sent => sent?,
            }
            self.owners.sweep();
            Ok(())
        })
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.open_exclusive(self.owners.subscribe(topic).await?).await })
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.open_exclusive(self.owners.claim(queue).await?).await })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(queues::create(&self.connection, queue))
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(keyed::create(&self.connection, queue, max_per_key))
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(keyed::convert(&self.counting, queue, max_per_key))
    }

    fn reserve<'a>(&'a self, limit: &'a str, request: Reservation) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(self.limits.reserve(limit, request))
    }

    fn pause_limit<'a>(&'a self, limit: &'a str, request: Pause) -> BoxFuture<'a, Result<i64>> {
        Box::pin(self.limits.pause(limit, request))
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(queues::delete(&self.connection, queue))
    }

    fn stats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { Ok(browse::count(&self.counting, view.queue).await?.stats) })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            const READ_ONLY: &str = "SELECT WHERE current_setting('transaction_read_only')::bool";
            if self.connection.query("check health", READ_ONLY, &[]).await?.is_empty() {
                return Ok(());
            }
            // After a failover, the next connection finds the new primary. No publish may come that would do this.
            self.connection.current().into_iter().for_each(|session| session.lose(read_only()));
            Err(read_only())
        })
    }

    fn scan<'a>(&'a self, view: View<'a>, visitor: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(browse::scan(&self.connection, view, visitor))
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(browse::list(&self.counting))
    }

    fn migrate(&self, lock_wait: Duration) -> BoxFuture<'_, Result<Option<Migration>>> {
        Box::pin(async move { schema::migrate(&self.server, lock_wait).await.map(Some) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.owners.close().await;
            self.notifier.close().await;
            self.connection.close().await;
            self.counting.close().await;
            self.limits.connection.close().await;
            self.once.connection.close().await;
        })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for PostgresBackend {
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move {
            Ok(keyed::Settings::read(&self.connection, "find queue", queue).await?.max_per_key)
        })
    }

    fn survey<'a>(&'a self, View { queue, .. }: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(browse::survey(&self.counting, queue)))
    }

    fn change<'a>(
        &'a self,
        View { queue, .. }: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(changes::apply(&self.connection, queue, change, keys))
    }

    fn hold<'a>(
        &'a self,
        View { queue, .. }: View<'a>,
        step: Hold,
        key: &'a StorageKey,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(changes::hold(&self.connection, queue, step, key))
    }

    fn age_of_oldest<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(browse::age_of_oldest(&self.counting, queue))
    }
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::testing::defaults_page::{assert_row, time};

    assert_row(&["PostgreSQL", &time(TIMEOUT), &time(LEASE)]);
}
