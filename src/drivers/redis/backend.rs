//! The methods of a broker on Redis.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use redis::cmd;

use super::driver::RedisDriver;
use super::message::GROUP_HEADER;
use super::names::{DEFAULT_GROUP, Stream, dead_letters_of};
use super::publisher::Publisher;
use super::queue::Queue;
use super::{LOG, browse, scripts};
use crate::broker::{Backend, Broker, ListedQueue, QueueStats, Visitor, browse_by_scan};
use crate::clock::SystemClock;
use crate::drivers::common::dialer::log_events;
use crate::drivers::common::redis::connection::Connection;
use crate::drivers::common::redis::errors::is_denial;
use crate::drivers::common::redis::options::Options;
use crate::drivers::common::redis::servers::Servers;
use crate::drivers::common::redis::startup::Profile;
use crate::engine::Engine;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};
use crate::source::{Body, MessageSource, SourceOptions};

pub(super) async fn connect(options: Options) -> Result<Broker> {
    let servers = Servers::new(options, log_events!(LOG, "Redis"));
    let connection = Connection::new(&servers, "publish");
    let in_cluster = Profile::read(&servers, &connection, &scripts::frequent()).await?.in_cluster;
    let publisher = Publisher::new(servers.options.endpoint.publish_timeout, in_cluster);
    Ok(Broker::new(RedisBackend { servers, connection, publisher, in_cluster }))
}

struct RedisBackend {
    servers: Arc<Servers>,
    connection: Arc<Connection>,
    publisher: Publisher,
    in_cluster: bool,
}

impl RedisBackend {
    fn queue(&self, name: &str, stream: Stream, options: &SourceOptions) -> Result<Queue> {
        let group = group(options)?;
        Ok(Queue {
            connection: Arc::clone(&self.connection),
            name: name.to_owned(),
            dead_letters: stream.dead_letters(group),
            stream,
            group: group.to_owned(),
            body: options.body.clone(),
            lease: self.servers.options.lease,
        })
    }

    /// Returns a queue at the place where windlass creates it.
    fn own(&self, name: &str) -> Result<Queue> {
        self.queue(name, Stream::of(name, self.in_cluster), &SourceOptions::default())
    }

    /// Returns a queue. If another program has created `orders.dlq`, its key has no braces.
    async fn find(&self, name: &str, options: &SourceOptions) -> Result<Queue> {
        let own = Stream::of(name, self.in_cluster);
        let is_plain = own.key != name && !self.sees(&own.key).await? && self.sees(name).await?;
        self.queue(name, if is_plain { Stream::at(name, self.in_cluster) } else { own }, options)
    }

    /// Sends to the queue that [`find`](Self::find) would return, and searches only if the usual key is missing.
    async fn send_to<F: Future<Output = Result<()>>>(
        &self,
        name: &str,
        options: &SourceOptions,
        send: impl Fn(Queue) -> F,
    ) -> Result<()> {
        let own = Stream::of(name, self.in_cluster);
        let has_braces = own.key != name;
        let sent = send(self.queue(name, own, options)?).await;
        let is_missing = |error: &Error| error.kind() == ErrorKind::Unroutable || is_denial(error);
        if has_braces && sent.as_ref().is_err_and(is_missing) {
            return send(self.find(name, options).await?).await;
        }
        sent
    }

    /// Returns true if a key exists, and the user may know that.
    async fn sees(&self, key: &str) -> Result<bool> {
        match Box::pin(self.connection.run("find queue", key, cmd("EXISTS").arg(key))).await {
            Err(error) if is_denial(&error) => Ok(false),
            exists => exists,
        }
    }
}

/// Returns the group of the options, or an error for an option of another broker.
fn group(options: &SourceOptions) -> Result<&str> {
    let body = if options.body == Body::Sns { Body::Standard } else { options.body.clone() };
    options.refuse_beyond(&options.clone().with_native_dead_letters(false).with_body(body))?;
    Ok(options.group.as_deref().unwrap_or(DEFAULT_GROUP))
}

impl Backend for RedisBackend {
    fn system(&self) -> &'static str {
        "redis"
    }

    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.source_with(queue, &SourceOptions::default()).await })
    }

    fn source_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            // Large messages of publishers must not delay the consumer.
            let connection = Connection::new(&self.servers, "consume");
            let queue = Queue { connection: Arc::clone(&connection), ..self.find(queue, options).await? };
            let chosen = match &options.dead_letter_queue {
                Some(name) => Some(Queue { connection, ..self.find(name, options).await? }),
                None => None,
            };
            let waiting = Connection::new(&self.servers, "wait");
            let driver = RedisDriver::open(queue, chosen, waiting, self.in_cluster).await?;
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
            let message = &message;
            let send = |queue| async move { self.publisher.publish(&queue, message, delay).await };
            self.send_to(queue, &SourceOptions::default(), send).await
        })
    }

    fn republish<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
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

    fn dead_letter_queue<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<String>> {
        let default = group(options).map(|group| dead_letters_of(queue, group));
        Box::pin(ready(default.map(|default| options.dead_letter_queue.clone().unwrap_or(default))))
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.own(queue)?.create().await })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.own(queue)?.delete().await })
    }

    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { self.stats_with(queue, &SourceOptions::default()).await })
    }

    fn stats_with<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { self.find(queue, options).await?.stats().await })
    }

    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        browse_by_scan(self, queue, limit)
    }

    fn scan<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.find(queue, options).await?.scan(visitor).await })
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(browse::list(&self.connection, self.in_cluster))
    }

    fn age_of_oldest<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(async move { self.find(queue, options).await?.age_of_oldest().await })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.connection.close() })
    }
}
