//! Implements [`Backend`] and [`Tools`] for Redis Streams.
//!
//! Most methods resolve a name to a [`Queue`], and pass the call to it or to the [`Publisher`]. Publishes, sources,
//! shared rate limits and the renewals of exclusive queues have separate connections, so that none delays the others.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use redis::cmd;

use super::checks::Checks;
use super::driver::RedisDriver;
use super::exclusive::RedisRegistry;
use super::limits::Limits;
use super::message::GROUP_HEADER;
use super::names::{DEFAULT_GROUP, Stream, dead_letters_of};
use super::publisher::Publisher;
use super::queue::Queue;
use super::shared_listener::SharedReads;
use super::{LOG, browse, retention, scripts};
use crate::broker::backend::{
    Backend, BrokerFacts, Change, Grant, Hold, Pause, Publish, PublishOnce, RegisterSchedule, Registration,
    Reservation, StorageKey, Survey, Tools, View, Visitor,
};
use crate::broker::{Broker, ListedQueue, Published, QueueStats};
use crate::clock::SystemClock;
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::errors::is_denial;
use crate::drivers::redis::client::options::Options;
use crate::drivers::redis::client::servers::Servers;
use crate::drivers::redis::client::startup::{Locks, Profile};
use crate::drivers::shared::connecting::dialer::log_events;
use crate::drivers::shared::exclusive::{Owner, Owners};
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::drivers::shared::publishing::schedules;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};
use crate::source::{MessageSource, SourceOptions};

pub(super) async fn connect(options: Options) -> Result<Broker> {
    let servers = Servers::new(options, log_events!(LOG, "Redis"));
    let connection = Connection::new(&servers, "publish");
    let profile = Profile::read(&servers, &connection, &scripts::frequent(), Locks::None).await?;
    let publisher = Publisher::new(servers.options.endpoint.publish_timeout, profile.in_cluster);
    let registry =
        RedisRegistry { connection: Connection::new(&servers, "claim"), in_cluster: profile.in_cluster };
    let owners = Owners::new(registry, Arc::new(SystemClock), servers.options.lease);
    let limits = Limits::new(Connection::new(&servers, "limit"), profile.in_cluster);
    // Large messages of publishers must not delay the consumers.
    let reads = SharedReads::new(Connection::new(&servers, "consume"), profile.in_cluster);
    Ok(Broker::new(RedisBackend { servers, connection, reads, limits, publisher, profile, owners }))
}

struct RedisBackend {
    servers: Arc<Servers>,
    connection: Arc<Connection>,
    reads: Arc<SharedReads>,
    limits: Limits,
    publisher: Publisher,
    profile: Profile,
    owners: Arc<Owners<RedisRegistry>>,
}

impl RedisBackend {
    fn queue(&self, name: &str, stream: Stream, options: &SourceOptions) -> Queue {
        let group = group(options);
        Queue {
            connection: Arc::clone(&self.connection),
            name: name.to_owned(),
            dead_letters: stream.dead_letters(group),
            stream,
            group: group.to_owned(),
            body: options.body.clone(),
            lease: self.servers.options.lease,
            is_owner: false,
        }
    }

    /// Creates the driver for a source. `dead_letters` is the queue for its dead letters, which the options may have chosen.
    fn driver(&self, queue: Queue, dead_letters: Queue, options: &SourceOptions) -> RedisDriver {
        let connection = Arc::clone(&self.reads.commands);
        let queue = Queue { connection: Arc::clone(&connection), ..queue };
        let dead_letters = Queue { connection, ..dead_letters };
        let limits = self.servers.options.endpoint.retention;
        let trimmer = retention::trimmer(
            limits,
            &queue.name,
            Queue { group: DEFAULT_GROUP.to_owned(), ..dead_letters.clone() },
        );
        let risks = if queue.is_owner { self.profile.watch_exclusive() } else { self.profile.watch() };
        let (reads, checks) = (Arc::clone(&self.reads), Checks::new(risks));
        RedisDriver::new(queue, dead_letters, options, reads, checks, trimmer, self.profile.in_cluster)
    }

    async fn open_exclusive(&self, owner: Owner<RedisRegistry>) -> Result<Arc<dyn MessageSource>> {
        let (ownership, options) = (owner.ownership(), SourceOptions::default());
        let queue = self.queue(&ownership.queue, self.owners.registry().stream(ownership), &options);
        let dead_letters = self.default_queue(&dead_letters_of(ownership.name(), DEFAULT_GROUP));
        let queue = Queue { is_owner: true, dead_letters: dead_letters.stream.key.clone(), ..queue };
        owner.open(self.driver(queue, dead_letters, &options)).await
    }

    /// Returns a queue with the key that `create_queue` uses, and with the default group. Does no I/O.
    fn default_queue(&self, name: &str) -> Queue {
        self.queue(name, Stream::of(name, self.profile.in_cluster), &SourceOptions::default())
    }

    /// Returns a queue with its actual key. windlass stores `orders.dlq` as `{orders}.dlq`, but another program may use
    /// the plain name.
    async fn find(&self, name: &str, options: &SourceOptions) -> Result<Queue> {
        let own = Stream::of(name, self.profile.in_cluster);
        let is_plain = own.key != name && !self.is_visible(&own.key).await? && self.is_visible(name).await?;
        Ok(self.queue(name, if is_plain { Stream::at(name, self.profile.in_cluster) } else { own }, options))
    }

    /// Sends to the queue that [`find`](Self::find) would return, and searches only if the usual key is missing.
    async fn send_to<T, F: Future<Output = Result<T>>>(
        &self,
        name: &str,
        options: &SourceOptions,
        send: impl Fn(Queue) -> F,
    ) -> Result<T> {
        let own = Stream::of(name, self.profile.in_cluster);
        let has_braces = own.key != name;
        let sent = send(self.queue(name, own, options)).await;
        let is_missing = |error: &Error| error.kind() == ErrorKind::Unroutable || is_denial(error);
        if has_braces && sent.as_ref().is_err_and(is_missing) {
            return send(self.find(name, options).await?).await;
        }
        sent
    }

    /// Returns true if a key exists, and the user may know that.
    async fn is_visible(&self, key: &str) -> Result<bool> {
        match Box::pin(self.connection.run("find queue", key, cmd("EXISTS").arg(key))).await {
            Err(error) if is_denial(&error) => Ok(false),
            exists => exists,
        }
    }
}

fn group(options: &SourceOptions) -> &str {
    options.group.as_deref().unwrap_or(DEFAULT_GROUP)
}

impl Backend for RedisBackend {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts { caveats: super::message::caveats, ..BrokerKind::REDIS.facts }
    }

    fn source<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let found = self.find(queue, options).await?;
            let dead_letters = match &options.dead_letter_queue {
                Some(name) => self.find(name, options).await?,
                None => self.default_queue(&dead_letters_of(queue, group(options))),
            };
            open_source(self.driver(found, dead_letters, options)).await
        })
    }

    fn publish<'a>(&'a self, Publish { queue, message, delay }: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (message, delay) = (&message, delay.unwrap_or_default());
            let send = |queue| async move { self.publisher.publish(&queue, message, delay).await };
            self.send_to(queue, &SourceOptions::default(), send).await
        })
    }

    fn register_schedule<'a>(&'a self, request: RegisterSchedule<'a>) -> BoxFuture<'a, Result<Registration>> {
        let register = move |queue: Queue| async move {
            let (stream, mut command) = (&queue.stream, cmd("EVAL"));
            command.arg(&*scripts::REGISTER_SCHEDULE).arg(2).arg(&stream.key).arg(stream.keys());
            command.arg(request.key).arg(schedules::expiry(request));
            schedules::registration(queue.run("start schedule", &command).await?)
        };
        Box::pin(async move { self.send_to(request.queue, &SourceOptions::default(), register).await })
    }

    fn publish_once<'a>(
        &'a self,
        PublishOnce { queue, message, once }: PublishOnce<'a>,
    ) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let message = &message;
            let send = |queue| async move { self.publisher.publish_once(&queue, message, once).await };
            self.send_to(queue, &SourceOptions::default(), send).await
        })
    }

    fn republish<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (mut options, mut headers) = (options.clone(), message.headers().clone());
            // A dead letter returns to the group that has failed.
            if options.dead_letters_of(queue) != queue
                && let Some(HeaderValue::Text(group)) = headers.remove(GROUP_HEADER)
            {
                options.group = Some(group);
            }
            let message = &message.with_headers(headers);
            let send = |queue| async move { self.publisher.republish(&queue, message).await };
            self.send_to(queue, &options, send).await
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.default_queue(queue).create().await })
    }

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move { self.default_queue(queue).create_keyed(max_per_key).await })
    }

    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.default_queue(queue).convert(max_per_key).await })
    }

    fn reserve<'a>(&'a self, limit: &'a str, request: Reservation) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(self.limits.reserve(limit, request))
    }

    fn pause_limit<'a>(&'a self, limit: &'a str, request: Pause) -> BoxFuture<'a, Result<i64>> {
        Box::pin(self.limits.pause(limit, request))
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.default_queue(queue).delete().await })
    }

    fn stats<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { Ok(self.find(queue, options).await?.count().await?.stats) })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.connection.ping())
    }

    fn scan<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.find(queue, options).await?.scan(visitor).await })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(browse::list(&self.connection, self.profile.in_cluster))
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.publisher.broadcast(&self.default_queue(topic), &message).await })
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.open_exclusive(self.owners.subscribe(topic).await?).await })
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.open_exclusive(self.owners.claim(queue).await?).await })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.owners.close().await;
            self.owners.registry().connection.close();
            self.limits.connection.close();
            self.reads.commands.close();
            self.connection.close()
        })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for RedisBackend {
    fn redrive_caveats<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Option<Vec<&'static str>>>> {
        Box::pin(async move { Ok(self.find(queue, options).await?.is_exclusive().await?.then(Vec::new)) })
    }

    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        Box::pin(async move { self.default_queue(queue).max_per_key().await })
    }

    fn survey<'a>(&'a self, View { queue, options }: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(async move { self.find(queue, options).await?.survey().await }))
    }

    fn change<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move { self.find(queue, options).await?.change(change, keys).await })
    }

    fn hold<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        step: Hold,
        key: &'a StorageKey,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move { self.find(queue, options).await?.hold(step, key).await })
    }

    fn age_of_oldest<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(async move { self.find(queue, options).await?.age_of_oldest().await })
    }

    fn dead_letter_queue<'a>(&'a self, View { queue, options }: View<'a>) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            Ok(options.dead_letter_queue.clone().unwrap_or_else(|| dead_letters_of(queue, group(options))))
        })
    }
}
