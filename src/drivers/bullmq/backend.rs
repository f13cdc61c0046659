//! The methods of a broker on BullMQ.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use super::driver::BullDriver;
use super::failed::{self, FailedDriver};
use super::job::Job;
use super::options::Options;
use super::queue::Queue;
use super::stored::{Failure, Stored};
use super::{LOG, new_job, scripts};
use crate::broker::{Backend, Broker, QueueStats};
use crate::clock::SystemClock;
use crate::drivers::common::dialer::log_events;
use crate::drivers::common::redis::connection::Connection;
use crate::drivers::common::redis::options as server;
use crate::drivers::common::redis::sender::{Addition, Sender};
use crate::drivers::common::redis::servers::Servers;
use crate::drivers::common::redis::startup::Profile;
use crate::engine::{Driver, Engine};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{is_dead_letter_queue, origin_of};
use crate::source::{MessageSource, SourceOptions};

/// The number of jobs that one script reads for `browse`.
const PAGE: usize = 100;

pub(super) async fn connect(options: Options, server: server::Options) -> Result<Broker> {
    let servers = Servers::new(server, log_events!(LOG, "BullMQ"));
    let connection = Connection::new(&servers, "publish");
    let profile = Profile::read(&servers, &connection).await?;
    if profile.evicts_any_key() && profile.setting("maxmemory") != "0" {
        let text = "Redis deletes jobs when its memory is full; set `maxmemory-policy noeviction`";
        return Err(Error::new(ErrorKind::Refused, "connect").with_message(text).with_transient(false));
    }
    let sender = Sender::new(servers.options.endpoint.publish_timeout);
    Ok(Broker::new(BullBackend { servers, connection, sender, options, in_cluster: profile.in_cluster }))
}

struct BullBackend {
    servers: Arc<Servers>,
    connection: Arc<Connection>,
    sender: Sender,
    options: Options,
    in_cluster: bool,
}

impl BullBackend {
    /// Returns the queue that has the jobs. For `orders.dlq`, that is `orders`.
    fn queue(&self, operation: &'static str, name: &str) -> Result<Queue> {
        let (prefix, name) = (&self.options.prefix, origin_of(name).unwrap_or(name));
        let queue = Queue {
            connection: Arc::clone(&self.connection),
            name: name.to_owned(),
            prefix: prefix.clone(),
            meta: format!("{prefix}:{name}:meta"),
            lease: self.servers.options.lease,
        };
        queue.check_name(operation, self.in_cluster).map(|()| queue)
    }

    /// Like [`queue`](Self::queue), for an operation that the set `failed` lacks.
    fn whole_queue(&self, operation: &'static str, name: &str, advice: &str) -> Result<Queue> {
        let queue = self.queue(operation, name)?;
        if !is_dead_letter_queue(name) {
            return Ok(queue);
        }
        let text = format!("{name:?} stands for the failed jobs of {:?}; {advice}", queue.name);
        Err(Error::new(ErrorKind::Unsupported, operation).with_message(text))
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
        Box::pin(async move {
            // Large messages of publishers must not delay the consumer.
            let connection = Connection::new(&self.servers, "consume");
            let queue = Arc::new(Queue { connection, ..self.queue("open", name)? });
            queue.check_permissions().await?;
            if is_dead_letter_queue(name) {
                return Ok(source_of(FailedDriver::new(queue, name)));
            }
            let waiting = Connection::new(&self.servers, "wait");
            BullDriver::open(queue, waiting, self.options.keep_completed).await.map(source_of)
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
            let queue = self.whole_queue("publish", name, "publish to that queue")?;
            let mut command = queue.script(&scripts::PUBLISH);
            new_job::write(&mut command, &message, delay)?;
            let addition = Addition {
                key: &queue.meta,
                command: &command,
                bytes: message.body().len(),
                may_repeat: false,
            };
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
            match Job::of(&message) {
                Some(job) if is_dead_letter_queue(name) => failed::pass_over(job).await,
                Some(job) => failed::redrive(job).await,
                None => self.publish(name, message).await,
            }
        })
    }

    fn create_queue<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.queue("create queue", name)?.create().await })
    }

    fn delete_queue<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.whole_queue("delete queue", name, "purge them instead")?.delete().await })
    }

    fn stats<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<QueueStats>> {
        Box::pin(async move {
            let (of_queue, of_failed) = self.queue("stats", name)?.count().await?;
            Ok(if is_dead_letter_queue(name) { of_failed } else { of_queue })
        })
    }

    fn browse<'a>(&'a self, name: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>> {
        Box::pin(async move {
            let (queue, are_failed) = (Arc::new(self.queue("browse", name)?), is_dead_letter_queue(name));
            let mut list = queue.script(&scripts::LIST);
            list.arg(limit.clamp(1, u32::MAX as usize)).arg(are_failed);
            let ids: Vec<Vec<u8>> = queue.ask("browse", &list).await?;
            let mut messages = Vec::new();
            for page in ids[..limit.min(ids.len())].chunks(PAGE) {
                let jobs: Vec<(Stored, Failure)> =
                    queue.run("browse", queue.script(&scripts::BROWSE).arg(page)).await?;
                messages.extend(jobs.into_iter().filter_map(|(job, failure)| match are_failed {
                    true => Some(job.into_letter(&failure, &queue, "".into()).0),
                    false => job.exists().then(|| job.into_message(&queue, "".into()).0),
                }));
            }
            Ok(messages)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.connection.close() })
    }
}
