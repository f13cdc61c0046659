//! Publishes through the wait queues over AMQP 1.0, and finds them.
//!
//! A *wait queue* has no consumers, and holds messages until its TTL dead-letters them onwards. A [`DelayPath`] is the
//! chain of wait queues for one delay. It begins at an exchange, the *entrance* (`<queue>.wait.v2.in`), and ends at an
//! exchange that is bound only to the *target* queue. A quorum queue delays its own retries, so only two kinds of
//! messages take a path here:
//!
//! - The retries of an exclusive queue, which is a classic one, and cannot delay a message.
//! - Redriven, moved or imported messages that must keep their routing key. The default exchange would replace it with
//!   the name of the queue, so they take a path without wait queues, which is only that last exchange.
//!
//! [`delay`](crate::drivers::rabbitmq::delay) defines the names and the arguments. Its `DelayPathBuilder` decides what
//! to declare, and when to take the *lock* that lets one process at a time create or delete these queues
//! (`restore/lock.rs`). This file gives it the I/O.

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
    /// The link of the source that owns the queue, if that is an exclusive queue of this `Broker`. RabbitMQ lets only the
    /// owning connection bind such a queue.
    pub(super) owner: Option<Arc<Slot>>,
}

impl<'a> TargetQueue<'a> {
    /// Declares what is missing of `path`, publishes the message into it, and waits for the broker's confirmation.
    ///
    /// `path` leads to `self.queue`. `name` only chooses the publishing connection, of which there is one for each name,
    /// so that wait queues do not open one each. The two are equal except for a subscriber: its queue gets a new random
    /// name with each connection, and `name` is its topic.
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
        // Only a source fails on an outage: the broker may have requeued the original, which a late copy would duplicate.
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

/// Keeps trying to create the *unfinished* wait queues: those whose declaration has ended in a timeout or a lost
/// connection. Never returns.
///
/// No message depends on this. A message is published only after its whole path exists, so that of the failed attempt
/// still waits, unsettled, in its source. But a quorum queue that has failed to start leaves a worker behind in the
/// broker, which breaks dead-lettering on its node unless the queue appears within five minutes (see `delay/builder.rs`).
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

/// Finds the wait queues of a queue. AMQP cannot list queues, so this asks for each possible name. It skips a group of
/// names whose entrance is missing, because the entrance is created before its wait queues, and deleted after them.
///
/// Callers delete what this finds, and another program can have a queue of such a name. So a queue counts only if it
/// dead-letters to an exchange with its own name, as `DelayPath::lasting_queue` declares it.
///
/// `node` must not hold the lock, because `has_exchange` can release it.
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

/// Returns true if the exchange exists, even if the user may not write to it.
///
/// The test is to attach a link, and RabbitMQ refuses that by ending the whole session. `node` reconnects for its next
/// request, but a lock that it held is lost without an error. So unless the exchange exists and is writable, declare
/// nothing afterwards that needs the lock.
async fn has_exchange(node: &mut Management<'_>, exchange: &str) -> Result<bool> {
    Ok(!matches!(node.try_writing(names::exchange(exchange)).await?, Access::Missing))
}

/// The I/O of the `DelayPathBuilder`. The lock and the declarations share the session of `node`, so that the broker
/// releases the lock only after it has finished the last declaration.
pub(super) struct DelayPathCommands<'a> {
    node: Management<'a>,
    target: TargetQueue<'a>,
}

impl DelayPathCommands<'_> {
    /// Declares an object. Fails if it exists with other settings, with which it could delay or route messages wrongly.
    async fn declare_one(&mut self, object: &Object) -> Result<()> {
        // True if the queue has the settings that windlass has asked for, whether it is new or existed already.
        let has_own_settings = match object {
            Object::Exchange(exchange) => {
                return self.node.put_exchange(exchange).await?.body(self.node.operation).map(drop);
            }
            Object::Queue(queue) => self.node.put_queue(queue).await?,
            Object::Binding(binding) => {
                let queue = binding.destination.name();
                // Only the target can be exclusive. Any connection can bind a wait queue.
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
    /// Does not wait for the restorer, which declares queues again after a lost connection (`restore.rs`).
    ///
    /// A source takes a path only for its exclusive queue, which `Receiver::open` has created before the first delivery.
    /// No publish of this driver waits for the restorer. If its queue is still missing, `look_up` finds that before
    /// anything is created, and the caller gets `Unroutable`.
    async fn catch_up(&mut self) -> Result<()> {
        Ok(())
    }

    async fn look_up(&mut self) -> Result<()> {
        // The builder asks whether the queue exists, and whether this process can bind it. Both hold for an exclusive
        // queue of ours, which its source has created, and which the `Binder` binds on the connection of that source.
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
