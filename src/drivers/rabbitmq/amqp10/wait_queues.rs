//! Publishes through the wait queues over AMQP 1.0, and finds them. A quorum queue delays its own retries, so only the
//! retries of exclusive queues and copies that must keep their routing key take a [`DelayPath`].
//!
//! [`delay`](crate::drivers::rabbitmq::delay) defines the queues and decides what to declare. This file gives it the
//! I/O.

use std::sync::Arc;

use super::binder::Binder;
use super::connection::Server;
use super::errors::is_forbidden;
use super::exclusive::Claims;
use super::link::Slot;
use super::management::{Access, Management};
use super::names;
use super::publisher::Publisher;
use crate::broker::topology::QueueSpec;
use crate::drivers::rabbitmq::delay::{
    Commands, DECLARE_WAIT_QUEUE, DelayPath, DelayPathBuilder, FoundWaitQueues, Sender, possible_wait_queues,
};
use crate::drivers::rabbitmq::restore::lock::{Attempt, Locking};
use crate::drivers::rabbitmq::restore::{Object, Via};
use crate::drivers::rabbitmq::rules::rabbitmqctl::permission_refused;
use crate::drivers::shared::publishing::gate::OnOutage;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The queue at the end of a delay path.
pub(super) struct TargetQueue<'a> {
    pub(super) server: &'a Server,
    pub(super) queue: &'a str,
    /// The link of its source, if the queue is exclusive to that connection.
    pub(super) owner: Option<Arc<Slot>>,
}

impl<'a> TargetQueue<'a> {
    /// Publishes on the connection for the queue or the topic `name`. Wait queues share it, because they come and go.
    pub(super) async fn send(
        self,
        delay_paths: &DelayPathBuilder,
        publisher: &Publisher,
        name: &str,
        path: &DelayPath<'_>,
        message: &Message,
        on_outage: OnOutage,
    ) -> Result<()> {
        names::check_key("publish", path.key(message))?;
        let address = match path.exchange() {
            Some(exchange) => names::route(&exchange, path.key(message)),
            None => names::queue(&path.first_hop()),
        };
        let sender = match on_outage {
            OnOutage::Wait => Sender::Publisher(self.server.options.publish_timeout),
            OnOutage::Fail => Sender::Source,
        };
        let (queue, with_headers) = (self.queue, path.add_headers(message));
        let publish = || publisher.publish_for(name, &address, &with_headers, on_outage);
        delay_paths.send(path, sender, self.commands(), publish).await.map_err(|error| {
            if error.has_context("queue", queue) { error } else { error.with_context("queue", queue) }
        })
    }

    /// Returns the I/O for the delay paths of this queue.
    pub(super) fn commands(self) -> DelayPathCommands<'a> {
        DelayPathCommands { node: Management::new(self.server, DECLARE_WAIT_QUEUE), target: self }
    }
}

/// Creates the wait queues that their messages have not managed to create. Never returns.
pub(super) async fn finish(delay_paths: Arc<DelayPathBuilder>, server: Arc<Server>, claims: Arc<Claims>) {
    loop {
        for unfinished in delay_paths.next_unfinished().await {
            let target = TargetQueue {
                server: &server,
                queue: &unfinished.queue,
                owner: claims.slot(&unfinished.queue),
            };
            delay_paths.finish(&unfinished, target.commands()).await;
        }
    }
}

/// Finds the wait queues of a queue by their arguments, because another program can have a queue of such a name.
pub(super) async fn find(node: &mut Management<'_>, queue: &str) -> Result<FoundWaitQueues> {
    let mut found = FoundWaitQueues::new(queue);
    for possible in possible_wait_queues(queue) {
        if !has_exchange(node, &possible.entrance).await? {
            continue;
        }
        let mut queues = Vec::new();
        for name in &possible.queues {
            match node.describe(name).await {
                Ok(wait) if wait.declaration.text("x-dead-letter-exchange") == Some(name) => {
                    queues.push(name.clone());
                }
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        found.add(possible, queues);
    }
    Ok(found)
}

/// A missing exchange ends the session.
async fn has_exchange(node: &mut Management<'_>, exchange: &str) -> Result<bool> {
    Ok(!matches!(node.try_writing(names::exchange(exchange)).await?, Access::Missing))
}

pub(super) struct DelayPathCommands<'a> {
    node: Management<'a>,
    target: TargetQueue<'a>,
}

impl DelayPathCommands<'_> {
    async fn declare_one(&mut self, object: &Object) -> Result<()> {
        let has_own_settings = match object {
            Object::Exchange(exchange) => {
                return self.node.put_exchange(exchange).await?.body(self.node.operation).map(drop);
            }
            Object::Queue(queue) => self.node.put_queue(queue).await?,
            Object::Binding(binding) => {
                let queue = binding.destination.name();
                let claim = self.target.owner.clone().filter(|_| queue == self.target.queue);
                return Binder { node: &mut self.node, queue, claim }.declare(binding).await;
            }
        };
        if has_own_settings {
            return Ok(());
        }
        let text = format!("{object} already exists with different settings; rename or delete it");
        Err(Error::new(ErrorKind::Refused, self.node.operation).with_message(text))
    }

    fn explain(&self, error: Error) -> Error {
        match is_forbidden(&error) {
            true => permission_refused(&self.target.server.options.virtual_host, self.target.queue, error),
            false => error,
        }
    }
}

impl Locking for DelayPathCommands<'_> {
    async fn try_lock(&mut self, via: Via, lock: &QueueSpec) -> Result<Attempt> {
        self.node.try_lock(via, lock).await
    }

    async fn release_lock(&mut self) {
        self.node.release_lock().await;
    }
}

/// The [`Binder`] finds the connection of an exclusive queue, so no command needs its [`Via`].
impl Commands for DelayPathCommands<'_> {
    /// A source has caught up before its first message, and a publisher does not wait.
    async fn catch_up(&mut self) -> Result<()> {
        Ok(())
    }

    async fn look_up(&mut self) -> Result<()> {
        if self.target.owner.is_some() {
            return Ok(());
        }
        self.node.describe(self.target.queue).await.map(drop).map_err(|error| self.explain(error))
    }

    async fn has_exchange(&mut self, exchange: &str) -> Result<bool> {
        has_exchange(&mut self.node, exchange).await
    }

    async fn declare(&mut self, _: Via, objects: &[Object]) -> Result<()> {
        for object in objects {
            self.declare_one(object).await.map_err(|error| self.explain(error))?;
        }
        Ok(())
    }

    async fn delete_exchange(&mut self, exchange: &str) -> Result<()> {
        self.node.delete_exchange(exchange).await
    }

    async fn end(&mut self) {
        self.node.release_lock().await;
    }
}
