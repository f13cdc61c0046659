//! The methods of a broker on BullMQ.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::driver::BullDriver;
use super::failed::{self, FailedDriver};
use super::job::Job;
use super::options::Options;
use super::queue::{Part, Queue};
use super::{LOG, browse, publisher, scripts};
use crate::broker::{Backend, Broker, ListedQueue, QueueStats, Visitor, browse_by_scan};
use crate::clock::SystemClock;
use crate::drivers::common::dialer::log_events;
use crate::drivers::common::redis::connection::Connection;
use crate::drivers::common::redis::listener::Listener;
use crate::drivers::common::redis::options as server;
use crate::drivers::common::redis::sender::{Addition, Sender};
use crate::drivers::common::redis::servers::Servers;
use crate::drivers::common::redis::startup::Profile;
use crate::engine::{Driver, Engine};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, is_dead_letter_queue, origin_of};
use crate::source::{MessageSource, SourceOptions};

pub(super) async fn connect(options: Options, server: server::Options) -> Result<Broker> {
    let servers = Servers::new(server, log_events!(LOG, "BullMQ"));
    let connection = Connection::new(&servers, "publish");
    let profile = Profile::read(&servers, &connection, &scripts::frequent()).await?;
    check_eviction(&profile)?;
    let sender = Sender::new(servers.options.endpoint.publish_timeout);
    Ok(Broker::new(BullBackend { servers, connection, sender, options, in_cluster: profile.in_cluster }))
}

fn check_eviction(profile: &Profile) -> Result<()> {
    const FIX: &str = "set `maxmemory-policy noeviction`";
    if profile.setting("maxmemory") == "0" {
        return Ok(());
    }
    if profile.evicts_any_key() {
        let text = format!("Redis deletes jobs when its memory is full; {FIX}");
        return Err(Error::new(ErrorKind::Refused, "connect").with_message(text).with_transient(false));
    }
    if profile.setting("maxmemory_policy").starts_with("volatile") {
        tracing::warn!(target: LOG, "Redis may delete locks to free memory, so that jobs run twice; {FIX}");
    }
    Ok(())
}

struct BullBackend {
    servers: Arc<Servers>,
    connection: Arc<Connection>,
    sender: Sender,
    options: Options,
    in_cluster: bool,
}

impl BullBackend {
    fn queue(&self, name: &str, part: Part) -> Queue {
        let prefix = self.options.prefix.clone();
        Queue {
            connection: Arc::clone(&self.connection),
            name: name.to_owned(),
            part,
            meta: format!("{prefix}:{name}:meta"),
            prefix,
            lease: self.servers.options.lease,
        }
    }

    /// Reads a name. `orders.dlq` stands for the failed jobs of `orders`, unless a queue has that very name. With the
    /// options of [`DeadLetters`](crate::dead_letters::DeadLetters), it always does.
    async fn find(&self, operation: &'static str, name: &str, options: &SourceOptions) -> Result<Queue> {
        let usual = options.dead_letter_queue.clone().filter(|chosen| *chosen == dead_letter_queue(name));
        let names_itself = usual.as_deref() == Some(name);
        options.refuse_beyond(&SourceOptions { dead_letter_queue: usual, ..SourceOptions::default() })?;
        let queue = self.queue(name, Part::All);
        queue.check_name(operation, self.in_cluster)?;
        match origin_of(name) {
            Some(origin) if names_itself || !queue.is_visible(operation).await? => {
                Ok(self.queue(origin, Part::Failed))
            }
            _ => Ok(queue),
        }
    }
}

fn source_of(driver: impl Driver) -> Arc<dyn MessageSource> {
    Arc::new(Engine::new(driver, Arc::new(SystemClock)))
}

impl Backend for BullBackend {
    fn system(&self) -> &'static str {
        "bullmq"
    }

    fn source<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move { self.source_with(name, &SourceOptions::default()).await })
    }

    fn source_with<'a>(
        &'a self,
        name: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let queue = self.find("open", name, options).await?;
            // Large messages of publishers must not delay the consumer.
            let queue = Arc::new(Queue { connection: Connection::new(&self.servers, "consume"), ..queue });
            queue.check_permissions().await?;
            let listener = Listener::new(Connection::new(&self.servers, "wait"));
            if queue.part == Part::Failed {
                return Ok(source_of(FailedDriver::new(queue, listener, name)));
            }
            BullDriver::open(queue, listener, self.options.keep_completed).await.map(source_of)
        })
    }

    fn publish<'a>(&'a self, name: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        self.publish_after(name, message, Duration::ZERO)
    }

    fn publish_after<'a>(
        &'a self,
        name: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let queue = self.find("publish", name, &SourceOptions::default()).await?;
            if queue.part == Part::Failed {
                let text =
                    format!("{name:?} stands for the failed jobs of {:?}; publish to that queue", queue.name);
                return Err(Error::new(ErrorKind::Unsupported, "publish").with_message(text));
            }
            let mut command = queue.script(&scripts::PUBLISH);
            publisher::write(&mut command, &message, delay)?;
            let addition = Addition { key: &queue.meta, command: &command, may_repeat: false };
            self.sender.send(&queue.connection, addition).await.map_err(|error| queue.explain(error))
        })
    }

    /// Moves the failed job itself, so that it keeps its id, its options and its place in a flow.
    fn republish<'a>(
        &'a self,
        name: &'a str,
        _: &'a SourceOptions,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match message.metadata::<Job>() {
                Some(job) if is_dead_letter_queue(name) => failed::pass_over(job).await,
                Some(job) => failed::redrive(job).await,
                None => self.publish(name, message).await,
            }
        })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.queue(queue, Part::All).check_name("create queue", self.in_cluster) })
    }

    fn create_queue<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            async move { self.find("create queue", name, &SourceOptions::default()).await?.create().await },
        )
    }

    fn delete_queue<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            async move { self.find("delete queue", name, &SourceOptions::default()).await?.delete().await },
        )
    }

    fn stats<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move { self.stats_with(name, &SourceOptions::default()).await })
    }

    fn stats_with<'a>(
        &'a self,
        name: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let queue = self.find("stats", name, options).await?;
            queue.count().await
        })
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
        Box::pin(
            async move { browse::scan(&Arc::new(self.find("browse", queue, options).await?), visitor).await },
        )
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(browse::list(&self.connection, &self.options.prefix, self.in_cluster))
    }

    fn age_of_oldest<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(async move { browse::age_of_oldest(&self.find("stats", queue, options).await?).await })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.connection.close() })
    }
}
