//! The methods of a broker.

use std::sync::Arc;
use std::time::Duration;

use super::LOG;
use super::api::Api;
use super::connection::{self, Session};
use super::driver::NatsDriver;
use super::names::{Names, check_length, check_topic};
use super::options::Options;
use super::publisher::Publisher;
use super::registry::NatsRegistry;
use super::servers::Servers;
use super::startup::Startup;
use super::{activity, browse, changes, queues};
use crate::broker::{Broker, Change, Key, ListedQueue, Published, QueueStats, Survey, Visitor};
use crate::clock::{LONGEST_WAIT, SystemClock};
use crate::drivers::connecting::dialer::{Dialer, log_events};
use crate::drivers::connecting::reconnect::Reconnecting;
use crate::drivers::contract::backend::{BrokerFacts, BuiltinBackend, Publish, PublishOnce, Routed, View};
use crate::drivers::contract::driver::BuiltinDriver;
use crate::drivers::exclusive::{Owner, Owners};
use crate::error::Result;
use crate::message::Message;
use crate::queue::check_name;
use crate::source::MessageSource;

struct Nats {
    servers: Arc<Servers>,
    startup: Startup,
    /// Serves all calls except those of sources, which have a connection each.
    connection: Arc<Reconnecting<Session>>,
    publisher: Publisher,
    owners: Arc<Owners<NatsRegistry>>,
}

pub(super) async fn connect(options: Options) -> Result<Broker> {
    let (dialer, startup) =
        (Dialer::new(&options.endpoint, log_events!(LOG, "NATS")), Startup::begin(&options.endpoint));
    let servers = Servers::new(options, dialer);
    let connection = Arc::new(connection::connection(&servers, "publish"));
    servers.dialer.start(|| connection.get()).await?;
    let endpoint = &servers.options.endpoint;
    let lease = endpoint.lease.unwrap_or(queues::DEFAULT_LEASE).min(LONGEST_WAIT);
    let owners = Owners::new(NatsRegistry::new(Arc::clone(&connection)), Arc::new(SystemClock), lease);
    let publisher = Publisher::new(Arc::clone(&connection), Arc::clone(&owners), endpoint.publish_timeout);
    Ok(Nats { servers, startup, connection, publisher, owners }.into_broker())
}

impl Nats {
    async fn open_exclusive(&self, owner: Owner<NatsRegistry>) -> Result<Arc<dyn MessageSource>> {
        let connect = || {
            NatsDriver::new(
                connection::connection(&self.servers, "consume"),
                Names::exclusive(owner.ownership()),
            )
        };
        let driver = self.startup.repeat(connect).await?;
        owner.open(driver).await
    }
}

impl BuiltinBackend for Nats {
    const FACTS: BrokerFacts = BrokerFacts {
        caveats: super::message::caveats,
        // Further messages would only wait for the window.
        max_unconfirmed: super::publisher::PLACES as usize,
        ..BrokerFacts::NATS
    };

    async fn source(&self, View { queue, options }: View<'_>) -> Result<Arc<dyn MessageSource>> {
        let connect = || async {
            let names = Names::new("open", queue, options)?;
            NatsDriver::new(connection::connection(&self.servers, "consume"), names).await
        };
        self.startup.repeat(connect).await?.open().await
    }

    async fn publish(&self, Publish { queue, message, delay }: Publish<'_>) -> Result<()> {
        match delay {
            None => self.startup.if_first(|| self.publisher.publish(queue, &message)).await,
            Some(delay) => {
                Box::pin(self.startup.if_first(|| self.publisher.publish_after(queue, &message, delay))).await
            }
        }
    }

    async fn publish_once(&self, PublishOnce { queue, message, once }: PublishOnce<'_>) -> Result<Published> {
        self.startup.if_first(|| self.publisher.publish_once(queue, &message, once)).await
    }

    async fn republish(&self, View { queue, options }: View<'_>, message: Message) -> Result<()> {
        self.publisher.republish(&Names::new("publish", queue, options)?, &message).await
    }

    async fn check_queue_name(&self, queue: &str) -> Result<()> {
        check_length("create queue", queue)
    }

    async fn create_queue(&self, queue: &str) -> Result<()> {
        let create = || async {
            let session = self.connection.get().await?;
            queues::create(Api { session: &session, operation: "create queue" }, queue).await
        };
        self.startup.repeat(create).await
    }

    async fn delete_queue(&self, queue: &str) -> Result<()> {
        check_name("delete queue", queue)?;
        let delete = || async {
            let session = self.connection.get().await?;
            queues::delete(Api { session: &session, operation: "delete queue" }, queue).await
        };
        self.startup.if_first(delete).await
    }

    async fn stats(&self, View { queue, options }: View<'_>) -> Result<QueueStats> {
        let count = || async {
            let (names, session) = (Names::new("stats", queue, options)?, self.connection.get().await?);
            browse::stats(Api { session: &session, operation: "stats" }, &names).await
        };
        self.startup.if_first(count).await
    }

    async fn find_limits(&self, View { queue, options }: View<'_>) -> Result<Vec<&'static str>> {
        let has_age = self.publisher.copies_expire(&Names::new("find queue", queue, options)?).await?;
        Ok(Vec::from_iter(has_age.then_some("max_age")))
    }

    async fn redrive_caveats(&self, View { queue, options }: View<'_>) -> Result<Option<Vec<&'static str>>> {
        let is_private = self.publisher.is_private(&Names::new("find queue", queue, options)?).await?;
        // A redrive to a stream without other readers keeps its stream and its subject.
        Ok(is_private.then(|| vec![super::message::MOVED_HEADERS]))
    }

    async fn survey(&self, View { queue, options }: View<'_>) -> Result<Survey> {
        let count = || async {
            let (names, session) = (Names::new("stats", queue, options)?, self.connection.get().await?);
            activity::survey(Api { session: &session, operation: "stats" }, &names).await
        };
        self.startup.if_first(count).await
    }

    async fn change(&self, View { queue, options }: View<'_>, change: Change, keys: &[Key]) -> Result<u64> {
        let (operation, session) = ("change messages", self.connection.get().await?);
        changes::apply(
            Api { session: &session, operation },
            &Names::new(operation, queue, options)?,
            change,
            keys,
        )
        .await
    }

    async fn ping(&self) -> Result<()> {
        self.connection.get().await?.ping().await
    }

    async fn scan(&self, View { queue, options }: View<'_>, visitor: Visitor<'_>) -> Result<()> {
        let (names, session) = (Names::new("browse", queue, options)?, self.connection.get().await?);
        browse::scan(Api { session: &session, operation: "browse" }, &names, visitor).await
    }

    async fn list_queues(&self) -> Result<Vec<ListedQueue>> {
        let list = || async {
            let session = self.connection.get().await?;
            browse::list(Api { session: &session, operation: "list queues" }).await
        };
        self.startup.if_first(list).await
    }

    async fn age_of_oldest(&self, View { queue, options }: View<'_>) -> Result<Option<Duration>> {
        let (names, session) = (Names::new("stats", queue, options)?, self.connection.get().await?);
        browse::age_of_oldest(Api { session: &session, operation: "stats" }, &names).await
    }

    async fn dead_letter_queue(&self, View { queue, options }: View<'_>) -> Result<String> {
        Names::new("find queue", queue, options).map(|names| names.dead_letters)
    }

    async fn publish_to(&self, Routed { exchange, key, message }: Routed<'_>) -> Result<()> {
        self.startup.if_first(|| self.publisher.publish_to(exchange, key, &message)).await
    }

    async fn broadcast(&self, topic: &str, message: Message) -> Result<()> {
        self.startup.if_first(|| self.publisher.broadcast(topic, &message)).await
    }

    async fn subscribe(&self, topic: &str) -> Result<Arc<dyn MessageSource>> {
        check_topic("subscribe", topic)?;
        self.open_exclusive(self.startup.repeat(|| self.owners.subscribe(topic)).await?).await
    }

    async fn claim(&self, queue: &str) -> Result<Arc<dyn MessageSource>> {
        check_length("claim", queue)?;
        self.open_exclusive(self.startup.repeat(|| self.owners.claim(queue)).await?).await
    }

    async fn close(&self) {
        self.owners.close().await;
        self.connection.close();
    }
}
