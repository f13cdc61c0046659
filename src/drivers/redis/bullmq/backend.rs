//! Implements [`Backend`] and [`Tools`] for BullMQ.
//!
//! BullMQ has no dead-letter queues. The name `orders.dlq` is a view of the failed jobs of `orders`, so each method
//! first resolves its name with [`BullBackend::find`].

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::browse::{self, ClientNames};
use super::driver::BullDriver;
use super::failed::{self, FailedDriver};
use super::job::Job;
use super::options::Options;
use super::queue::{Part, Queue};
use super::{LOG, publisher, scripts};
use crate::broker::backend::{
    Backend, BrokerFacts, Change, Publish, PublishOnce, RegisterSchedule, Registration, StorageKey, Survey,
    Tools, View, Visitor,
};
use crate::broker::{Broker, ListedQueue, Published, QueueStats};
use crate::codec::queue::{dead_letter_queue, is_dead_letter_queue, origin_of};
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::listener::Listener;
use crate::drivers::redis::client::options as server;
use crate::drivers::redis::client::sender::{PublishCommand, Sender};
use crate::drivers::redis::client::servers::Servers;
use crate::drivers::redis::client::startup::{Locks, Profile};
use crate::drivers::shared::connecting::dialer::log_events;
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::open_source;
use crate::drivers::shared::publishing::schedules;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{MessageSource, SourceOptions};

pub(super) async fn connect(options: Options, server: server::Options) -> Result<Broker> {
    let servers = Servers::new(server, log_events!(LOG, "BullMQ"));
    let connection = Connection::new(&servers, "publish");
    let profile = Profile::read(&servers, &connection, &scripts::frequent(), Locks::Expire).await?;
    let sender = Sender::new(servers.options.endpoint.publish_timeout);
    Ok(Broker::new(BullBackend {
        servers,
        connection,
        sender,
        options,
        profile,
        clients: ClientNames::default(),
    }))
}

struct BullBackend {
    servers: Arc<Servers>,
    connection: Arc<Connection>,
    sender: Sender,
    options: Options,
    profile: Profile,
    clients: ClientNames,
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
            removes_failed_jobs: false,
        }
    }

    /// Resolves a name, and refuses the options that BullMQ does not support.
    ///
    /// `orders.dlq` stands for the failed jobs of `orders`, unless a queue has that very name. With the options of
    /// [`DeadLetters`](crate::dead_letters::DeadLetters), it always does.
    async fn find(&self, operation: &'static str, name: &str, options: &SourceOptions) -> Result<Queue> {
        let usual = options.dead_letter_queue.clone().filter(|chosen| *chosen == dead_letter_queue(name));
        let names_itself = usual.as_deref() == Some(name);
        let supported = SourceOptions::default().with_discard_dead_letters(options.discard_dead_letters);
        options.refuse_beyond(&SourceOptions { dead_letter_queue: usual, ..supported })?;
        let queue = self.queue(name, Part::All);
        queue.check_name(operation, self.profile.in_cluster)?;
        match origin_of(name) {
            Some(origin) if names_itself || !queue.is_visible(operation).await? => {
                Ok(self.queue(origin, Part::Failed))
            }
            _ => Ok(queue),
        }
    }

    /// Returns the queue for a new job.
    async fn destination(&self, name: &str) -> Result<Queue> {
        let queue = self.find("publish", name, &SourceOptions::default()).await?;
        if queue.part == Part::Failed {
            let text = format!(
                "cannot publish to {name:?}, because it is only a view of failed jobs; publish to {:?} \
                 instead",
                queue.name
            );
            return Err(Error::new(ErrorKind::Unsupported, "publish").with_message(text));
        }
        Ok(queue)
    }
}

impl Backend for BullBackend {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts { caveats: publisher::caveats, ..BrokerKind::BULLMQ.facts }
    }

    fn source<'a>(
        &'a self,
        View { queue: name, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        Box::pin(async move {
            let queue = self.find("open", name, options).await?;
            // Large messages of publishers must not delay the consumer.
            let connection = Connection::new(&self.servers, "consume");
            let queue =
                Arc::new(Queue { connection, removes_failed_jobs: options.discard_dead_letters, ..queue });
            let listener = Listener::new(Connection::new(&self.servers, "wait"));
            if queue.part == Part::Failed {
                return open_source(FailedDriver::new(queue, listener, name, self.profile.watch())).await;
            }
            open_source(BullDriver::new(queue, listener, self.options.keep_completed, self.profile.watch()))
                .await
        })
    }

    fn publish<'a>(
        &'a self,
        Publish { queue: name, message, delay }: Publish<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let queue = self.destination(name).await?;
            let script =
                if publisher::is_urgent(&message) { &scripts::PUBLISH_URGENT } else { &scripts::PUBLISH };
            let mut command = queue.script(script);
            publisher::write(&mut command, &message, delay.unwrap_or_default())?;
            let publish = PublishCommand { key: &queue.meta, command: &command, may_repeat: false };
            self.sender.send(&queue.connection, publish).await.map_err(|error| queue.explain(error))
        })
    }

    fn register_schedule<'a>(&'a self, request: RegisterSchedule<'a>) -> BoxFuture<'a, Result<Registration>> {
        Box::pin(async move {
            let queue = self.destination(request.queue).await?;
            let mut command = queue.script(&scripts::REGISTER_SCHEDULE);
            command.arg(request.key).arg(schedules::expiry(request));
            schedules::registration(queue.run("start schedule", &command).await?)
        })
    }

    fn publish_once<'a>(
        &'a self,
        PublishOnce { queue: name, message, once }: PublishOnce<'a>,
    ) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let queue = self.destination(name).await?;
            let mut command = queue.script(&scripts::PUBLISH_ONCE);
            publisher::write_once(&mut command, &message, once)?;
            // A repeated call would report the job as a duplicate of itself.
            let publish = PublishCommand { key: &queue.meta, command: &command, may_repeat: false };
            self.sender.send_once(&queue.connection, publish).await.map_err(|error| queue.explain(error))
        })
    }

    /// Moves the failed job itself, so that it keeps its id, its options and its place in a flow.
    fn republish<'a>(
        &'a self,
        View { queue: name, .. }: View<'a>,
        message: Message,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match message.metadata::<Job>() {
                Some(job) if is_dead_letter_queue(name) => failed::skip(job).await,
                Some(job) => failed::redrive(job, &message).await,
                None => self.publish(Publish { queue: name, message, delay: None }).await,
            }
        })
    }

    fn check_queue_name<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            async move { self.queue(queue, Part::All).check_name("create queue", self.profile.in_cluster) },
        )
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

    fn stats<'a>(&'a self, View { queue: name, options }: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let queue = self.find("stats", name, options).await?;
            queue.count().await
        })
    }

    fn ping(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.connection.ping())
    }

    fn scan<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        visitor: Visitor<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            async move { browse::scan(&Arc::new(self.find("browse", queue, options).await?), visitor).await },
        )
    }

    fn list_queues(&self) -> BoxFuture<'_, Result<Vec<ListedQueue>>> {
        Box::pin(browse::list(&self.connection, &self.options.prefix, self.profile.in_cluster))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.connection.close() })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

impl Tools for BullBackend {
    fn survey<'a>(&'a self, View { queue, options }: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        Some(Box::pin(async move {
            browse::survey(&self.find("stats", queue, options).await?, &self.clients, self.profile.in_cluster)
                .await
        }))
    }

    fn change<'a>(
        &'a self,
        View { queue, options }: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            browse::change(&self.find("change messages", queue, options).await?, change, keys).await
        })
    }

    fn age_of_oldest<'a>(
        &'a self,
        View { queue, options }: View<'a>,
    ) -> BoxFuture<'a, Result<Option<Duration>>> {
        Box::pin(async move { browse::age_of_oldest(&self.find("stats", queue, options).await?).await })
    }
}
