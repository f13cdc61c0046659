//! The methods of a broker on SQLite.

use std::sync::Arc;
use std::time::Duration;

use super::database::{Call, Database};
use super::driver::SqliteDriver;
use super::errors::Failure;
use super::exclusive::SqliteRegistry;
use super::jobs::Access;
use super::leases::Source;
use super::options::{Mode, Options};
use super::{browse, changes, keyed, limits, publisher, queues, schema};
use crate::broker::{
    Broker, Change, Grant, Hold, Key, ListedQueue, Migration, Pause, Published, QueueStats, Reservation,
    Survey, Visitor,
};
use crate::clock::SystemClock;
use crate::drivers::connecting::endpoint::Endpoint;
use crate::drivers::contract::backend::{BrokerFacts, BuiltinBackend, Publish, PublishOnce, View};
use crate::drivers::contract::driver::BuiltinDriver;
use crate::drivers::exclusive::{Owner, Owners};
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
    let owners = Owners::new(SqliteRegistry(Arc::clone(&database)), Arc::new(SystemClock), options.lease);
    Ok(SqliteBackend { database, options, owners }.into_broker())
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

impl BuiltinBackend for SqliteBackend {
    const FACTS: BrokerFacts = BrokerFacts::SQLITE;

    async fn source(&self, view: View<'_>) -> Result<Arc<dyn MessageSource>> {
        SqliteDriver::new(
            &self.database,
            Source::new(&self.database, view, self.options.lease),
            self.options.retention,
        )
        .open()
        .await
    }

    async fn publish(&self, request: Publish<'_>) -> Result<()> {
        let published = publisher::publish(&self.database, self.options.publish_limit, request).await;
        published.inspect_err(|error| self.sweep_after(error))
    }

    async fn publish_once(&self, request: PublishOnce<'_>) -> Result<Published> {
        let published = publisher::publish_once(&self.database, self.options.publish_limit, request).await;
        published.inspect_err(|error| self.sweep_after(error))
    }

    async fn broadcast(&self, topic: &str, message: Message) -> Result<()> {
        publisher::broadcast(&self.database, self.options.publish_limit, topic, message).await?;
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
        queues::create(&self.database, queue).await
    }

    async fn create_keyed_queue(&self, queue: &str, max_per_key: u32) -> Result<Option<u32>> {
        keyed::create(&self.database, queue, max_per_key).await
    }

    async fn convert_queue(&self, queue: &str, max_per_key: Option<u32>) -> Result<()> {
        keyed::convert(&self.database, queue, max_per_key).await
    }

    async fn max_per_key(&self, queue: &str) -> Result<Option<u32>> {
        keyed::max_per_key(&self.database, queue).await
    }

    async fn reserve(&self, limit: &str, request: Reservation) -> Result<Grant> {
        limits::reserve(&self.database, limit, request).await
    }

    async fn pause_limit(&self, limit: &str, request: Pause) -> Result<i64> {
        limits::pause(&self.database, limit, request).await
    }

    async fn delete_queue(&self, queue: &str) -> Result<()> {
        queues::delete(&self.database, queue).await
    }

    async fn stats(&self, View { queue, .. }: View<'_>) -> Result<QueueStats> {
        browse::stats(&self.database, queue).await
    }

    async fn survey(&self, View { queue, .. }: View<'_>) -> Result<Survey> {
        browse::survey(&self.database, queue).await
    }

    async fn change(&self, View { queue, .. }: View<'_>, change: Change, keys: &[Key]) -> Result<u64> {
        changes::apply(&self.database, queue, change, keys).await
    }

    async fn hold(&self, View { queue, .. }: View<'_>, step: Hold, key: &Key) -> Result<bool> {
        changes::hold(&self.database, queue, step, key).await
    }

    async fn ping(&self) -> Result<()> {
        check_file(&self.database, &self.options, "check health").await
    }

    async fn scan(&self, View { queue, .. }: View<'_>, visitor: Visitor<'_>) -> Result<()> {
        browse::scan(&self.database, queue, visitor).await
    }

    async fn list_queues(&self) -> Result<Vec<ListedQueue>> {
        browse::list(&self.database).await
    }

    async fn age_of_oldest(&self, View { queue, .. }: View<'_>) -> Result<Option<Duration>> {
        browse::age_of_oldest(&self.database, queue).await
    }

    async fn migrate(&self, lock_wait: Duration) -> Result<Option<Migration>> {
        let call = Call::new("migrate", Access::Create);
        let call = Call { limit: call.limit.max(lock_wait), ..call };
        self.database.run(call, |transaction| schema::migrate(transaction.connection)).await.map(Some)
    }

    async fn close(&self) {
        self.owners.close().await;
        self.database.close().await;
    }
}
