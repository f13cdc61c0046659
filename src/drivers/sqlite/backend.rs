//! Implements [`Backend`] and [`Tools`] for SQLite, by passing each call to the file that has its statements.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::database::{Call, Database};
use super::driver::{Source, SqliteDriver};
use super::errors::Failure;
use super::exclusive::SqliteRegistry;
use super::options::{Mode, Options};
use super::transaction::Access;
use super::{browse, changes, keyed, limits, publisher, queues, schema};
use crate::broker::backend::{
    Backend, BrokerFacts, Change, Grant, Hold, Pause, Publish, PublishOnce, RegisterSchedule, Registration,
    Reservation, StorageKey, Survey, Tools, View, Visitor,
};
use crate::broker::{Broker, ListedQueue, Migration, Published, QueueStats};
use crate::clock::SystemClock;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::exclusive::{Owner, Owners};
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::MessageSource;

struct SqliteBackend {
    database: Arc<Database>,
    options: Options,
    owners: Arc<Owners<SqliteRegistry>>,
}

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    let options = Options::read(endpoint)?;
    let database = Arc::new(Database::start(&options)?);
    check_file(&database, &options, "open").await?;
    schema::open(&database, &options).await?;
    let owners = Owners::new(SqliteRegistry(Arc::clone(&database)), Arc::new(SystemClock), options.lease);
    Ok(Broker::new(SqliteBackend { database, options, owners }))
}

/// Returns an error if the file cannot be read. Its tables may still be missing.
async fn check_file(database: &Database, options: &Options, operation: &'static str) -> Result<()> {
    let call = Call::new(operation, Access::Read);
    match database.try_run(call, |_| Ok(())).await {
        Ok(()) | Err(Failure::NoSchema) => Ok(()),
        Err(Failure::NoFile) if options.mode == Mode::CreateLater => Ok(()),
        Err(failure) => Err(database.explain(call, failure)),
    }
}

impl SqliteBackend {
    /// Removes expired queues if a publish has missed its queue, which may be that of a crashed owner.
    fn sweep_after(&self, error: &Error) {
        if error.kind() == ErrorKind::Unroutable {
            self.owners.sweep();
        }
    }

    async fn open_exclusive(&self, owner: Owner<SqliteRegistry>) -> Result<Arc<dyn MessageSource>> {
        let source = Source::exclusive(&self.database, owner.ownership());
        owner.open(SqliteDriver::new(&self.database, source, self.options.retention)).await
    }
}

impl Backend for SqliteBackend {
    fn facts(&self) -> BrokerFacts {
        BrokerKind::SQLITE.facts
    }

    fn source<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let source = Source::new(&self.database, view, self.options.lease);
            open_source(SqliteDriver::new(&self.database, source, self.options.retention)).await
        })
    }

    fn publish<'a>(&'a self, request: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let published = publisher::publish(&self.database, self.options.publish_timeout, request).await;
            published.inspect_err(|error| self.sweep_after(error))
        })
    }

    fn register_schedule<'a>(&'a self, request: RegisterSchedule<'a>) -> BoxFuture<'a, Result<Registration>> {
        Box::pin(super::schedules::register(&self.database, request))
    }

    fn republish<'a>(&'a self, View { queue, .. }: View<'a>, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let published =
                publisher::republish(&self.database, self.options.publish_timeout, queue, message).await;
            published.inspect_err(|error| self.sweep_after(error))
        })
    }

    fn publish_once<'a>(&'a self, request: PublishOnce<'a>) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let published =
                publisher::publish_once(&self.database, self.options.publish_timeout, request).await;
            published.inspect_err(|error| self.sweep_after(error))
        })
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            publisher::broadcast(&self.database, self.options.publish_timeout, topic, message).await?;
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
        Box::pin(queues::create(&self.database, queue))
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(keyed::create(&self.database, queue, max_per_key))
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(keyed::convert(&self.database, queue, max_per_key))
    }

    fn reserve<'a>(&'a self, limit: &'a str, request: Reservation) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(limits::reserve(&self.database, limit, request))
    }

    fn pause_limit<'a>(&'a self, limit: &'a str, request: Pause) -> BoxFuture<'a, Result<i64>> {
        Box::pin(limits::pause(&self.database, limit, request))
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(queues::delete(&self.database, queue))
    }

    fn stats<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(browse::stats(&self.database, queue))
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(check_file(&self.database, &self.options, "check health"))
    }

    fn scan<'a>(&'a self, View { queue, .. }: View<'a>, visitor: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(browse::scan(&self.database, queue, visitor))
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(browse::list(&self.database))
    }

    fn migrate(&self, lock_wait: Duration) -> BoxFuture<'_, Result<Option<Migration>>> {
        Box::pin(async move {
            let call = Call::new("migrate", Access::Create);
            let call = Call { timeout: call.timeout.max(lock_wait), ..call };
            self.database.run(call, |transaction| schema::migrate(transaction.connection)).await.map(Some)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.owners.close().await;
            self.database.close().await;
        })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for SqliteBackend {
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(keyed::max_per_key(&self.database, queue))
    }

    fn survey<'a>(&'a self, View { queue, .. }: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(browse::survey(&self.database, queue)))
    }

    fn change<'a>(
        &'a self,
        View { queue, .. }: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(changes::apply(&self.database, queue, change, keys))
    }

    fn hold<'a>(
        &'a self,
        View { queue, .. }: View<'a>,
        step: Hold,
        key: &'a StorageKey,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(changes::hold(&self.database, queue, step, key))
    }

    fn age_of_oldest<'a>(&'a self, View { queue, .. }: View<'a>) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(browse::age_of_oldest(&self.database, queue))
    }
}
