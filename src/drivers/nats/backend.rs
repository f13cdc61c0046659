//! Implements [`Backend`] and [`Tools`] for NATS, by passing each call to the module for its job.
//!
//! Calls that a program can make right after connecting go through [`Startup`], which waits until JetStream is ready.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;

use super::api::Api;
use super::connection::{self, Servers, Session};
use super::driver::NatsDriver;
use super::errors::is_unready;
use super::exclusive::NatsRegistry;
use super::names::{Names, check_length, check_topic};
use super::options::Options;
use super::pool::Pool;
use super::publisher::Publisher;
use super::{LOG, browse, queues};
use crate::broker::backend::{
    Backend, BrokerFacts, Change, Publish, PublishOnce, RegisterSchedule, Registration, Routed, StorageKey,
    Survey, Tools, View, Visitor,
};
use crate::broker::{Broker, ListedQueue, Published, QueueStats};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after};
use crate::codec::queue::check_name;
use crate::drivers::shared::connecting::dialer::{Dialer, log_events};
use crate::drivers::shared::connecting::endpoint::{Endpoint, STARTUP_LIMIT};
use crate::drivers::shared::connecting::reconnect::Reconnecting;
use crate::drivers::shared::exclusive::{Owner, Owners};
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::error::{Chain, Escaped, Result};
use crate::message::Message;
use crate::source::MessageSource;

const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The time between two warnings that JetStream is not ready.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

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
    Ok(Broker::new(Nats { startup, connection, pool: Pool::new(servers), publisher, owners }))
}

struct Nats {
    startup: Startup,
    /// Serves all calls except those of sources.
    connection: Arc<Reconnecting<Session>>,
    /// The connections of the sources.
    pool: Arc<Pool>,
    publisher: Publisher,
    /// Renews the leases of this broker's exclusive queues.
    owners: Arc<Owners<NatsRegistry>>,
}

impl Nats {
    async fn open_exclusive(&self, owner: Owner<NatsRegistry>) -> Result<Arc<dyn MessageSource>> {
        let connect = || NatsDriver::new(self.pool.add_source(), Names::exclusive(owner.ownership()));
        let driver = self.startup.repeat(connect).await?;
        owner.open(driver).await
    }
}

impl Backend for Nats {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts {
            caveats: super::message::caveats,
            // Further messages would only wait for the window.
            max_unconfirmed: super::publisher::WINDOW_SLOTS as usize,
            ..BrokerKind::NATS.facts
        }
    }

    fn source<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let connect = || async {
                let names = Names::new("open", queue, options)?;
                NatsDriver::new(self.pool.add_source(), names).await
            };
            open_source(self.startup.repeat(connect).await?).await
        })
    }

    fn publish<'a>(&'a self, Publish { queue, message, delay }: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match delay {
                None => self.startup.if_first(|| self.publisher.publish(queue, &message)).await,
                Some(delay) => {
                    Box::pin(self.startup.if_first(|| self.publisher.publish_after(queue, &message, delay)))
                        .await
                }
            }
        })
    }

    fn register_schedule<'a>(&'a self, request: RegisterSchedule<'a>) -> BoxFuture<'a, Result<Registration>> {
        Box::pin(self.startup.repeat(move || async move {
            let session = self.connection.get().await?;
            super::schedules::register(Api { session: &session, operation: "start schedule" }, request).await
        }))
    }

    fn publish_once<'a>(
        &'a self,
        PublishOnce { queue, message, once }: PublishOnce<'a>,
    ) -> BoxFuture<'a, Result<Published>> {
        Box::pin(
            async move { self.startup.if_first(|| self.publisher.publish_once(queue, &message, once)).await },
        )
    }

    fn republish<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            async move { self.publisher.republish(&Names::new("publish", queue, options)?, &message).await },
        )
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { check_length("create queue", queue) })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let create = || async {
                let session = self.connection.get().await?;
                queues::create(Api { session: &session, operation: "create queue" }, queue).await
            };
            self.startup.repeat(create).await
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check_name("delete queue", queue)?;
            let delete = || async {
                let session = self.connection.get().await?;
                queues::delete(Api { session: &session, operation: "delete queue" }, queue).await
            };
            self.startup.if_first(delete).await
        })
    }

    fn stats<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let count = || async {
                let (names, session) = (Names::new("stats", queue, options)?, self.connection.get().await?);
                browse::stats(Api { session: &session, operation: "stats" }, &names).await
            };
            self.startup.if_first(count).await
        })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.connection.get().await?.ping().await })
    }

    fn scan<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (names, session) = (Names::new("browse", queue, options)?, self.connection.get().await?);
            browse::scan(Api { session: &session, operation: "browse" }, &names, visitor).await
        })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(async move {
            let list = || async {
                let session = self.connection.get().await?;
                browse::list(Api { session: &session, operation: "list queues" }).await
            };
            self.startup.if_first(list).await
        })
    }

    fn publish_to<'a>(
        &'a self,
        Routed { exchange, key, message, .. }: Routed<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            async move { self.startup.if_first(|| self.publisher.publish_to(exchange, key, &message)).await },
        )
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.startup.if_first(|| self.publisher.broadcast(topic, &message)).await })
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            check_topic("subscribe", topic)?;
            self.open_exclusive(self.startup.repeat(|| self.owners.subscribe(topic)).await?).await
        })
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            check_length("claim", queue)?;
            self.open_exclusive(self.startup.repeat(|| self.owners.claim(queue)).await?).await
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.owners.close().await;
            self.connection.close();
        })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for Nats {
    fn find_limits<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Vec<&'static str>>> {
        Box::pin(async move {
            let has_age = self.publisher.copies_expire(&Names::new("find queue", queue, options)?).await?;
            Ok(Vec::from_iter(has_age.then_some("max_age")))
        })
    }

    fn redrive_caveats<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Option<Vec<&'static str>>>> {
        Box::pin(async move {
            let is_private = self.publisher.is_private(&Names::new("find queue", queue, options)?).await?;
            // A redrive to a stream without other readers keeps its stream and its subject.
            Ok(is_private.then(|| vec![super::message::MOVED_HEADERS]))
        })
    }

    fn survey<'a>(&'a self, View { queue, options }: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(async move {
            let count = || async {
                let (names, session) = (Names::new("stats", queue, options)?, self.connection.get().await?);
                browse::survey(Api { session: &session, operation: "stats" }, &names).await
            };
            self.startup.if_first(count).await
        }))
    }

    fn change<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let (operation, session) = ("change messages", self.connection.get().await?);
            browse::change_messages(
                Api { session: &session, operation },
                &Names::new(operation, queue, options)?,
                change,
                keys,
            )
            .await
        })
    }

    fn age_of_oldest<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(async move {
            let (names, session) = (Names::new("stats", queue, options)?, self.connection.get().await?);
            browse::age_of_oldest(Api { session: &session, operation: "stats" }, &names).await
        })
    }

    fn dead_letter_queue<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move { Names::new("find queue", queue, options).map(|names| names.dead_letters) })
    }
}

/// Retries the first calls to a server that accepts connections before its JetStream is ready.
///
/// A cluster accepts connections before it has elected its leaders. Checking for that while connecting would need
/// another permission, so the calls wait instead.
struct Startup {
    /// The end of `startup_timeout_ms`. `None` stands for no limit.
    end: Option<Instant>,
    /// The time of the first call that JetStream has served.
    served_at: OnceLock<Instant>,
}

impl Startup {
    fn begin(endpoint: &Endpoint) -> Self {
        let timeout =
            Some(endpoint.startup_timeout.unwrap_or(STARTUP_LIMIT)).filter(|timeout| !timeout.is_zero());
        Self { end: timeout.map(|timeout| after(SystemClock.now(), timeout)), served_at: OnceLock::new() }
    }

    /// Repeats a call only if JetStream has not served any call yet. Afterwards, its own timeout applies.
    async fn if_first<T, F: Future<Output = Result<T>>>(&self, call: impl Fn() -> F) -> Result<T> {
        if self.served_at.get().is_some() { call().await } else { Box::pin(self.repeat(call)).await }
    }

    /// Repeats a call while JetStream is not ready, until the startup is over. Each stream has its own election.
    async fn repeat<T, F: Future<Output = Result<T>>>(&self, call: impl Fn() -> F) -> Result<T> {
        let mut next_warning = SystemClock.now();
        loop {
            let error = match call().await {
                Err(error) if is_unready(&error) && !self.is_over() => error,
                result => return result.inspect(|_| _ = self.served_at.set(SystemClock.now())),
            };
            if next_warning <= SystemClock.now() {
                next_warning = after(SystemClock.now(), WARNING_INTERVAL);
                tracing::warn!(
                    target: LOG, error = %Escaped(Chain(&error)),
                    "JetStream is not ready; retrying"
                );
            }
            SystemClock.sleep(STARTUP_RETRY_DELAY).await;
        }
    }

    /// Returns true once the startup timeout has expired. Without one, retries end [`STARTUP_LIMIT`] after the first
    /// served call.
    fn is_over(&self) -> bool {
        let end = self.end.or_else(|| self.served_at.get().map(|time| after(*time, STARTUP_LIMIT)));
        end.is_some_and(|end| end <= SystemClock.now())
    }
}
