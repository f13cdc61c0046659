//! Publishes through the wait queues over AMQP 0-9-1, and moves messages out of them early for the tools.
//!
//! A *wait queue* holds a retry or a delayed message until its TTL ends, and the broker then passes it on. A *delay
//! path* is the chain of wait queues and exchanges that leads a message to its queue, without changing its routing key.
//! The wait queues of a queue come in *groups*: usual ones, those for high priorities, and temporary ones that expire
//! and need no binding. A *copy* is a received message that is published again, before the original is acked.
//!
//! [`delay`](super::delay) defines all that and decides what to declare, for both protocols. This file gives it the
//! I/O.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicGetOptions};

use super::client::Client;
use super::connect::channel::Channel;
use super::connect::errors::lacks_permission;
use super::declare::declarer::Session;
use super::delay::{Commands, DECLARE_WAIT_QUEUE, DelayPath, DelayPathBuilder, Group, Sender};
use super::facts::priorities::Levels;
use super::message::{received, short};
use super::publish::publisher::Target;
use super::restore::lock::{Attempt, Locking};
use super::restore::{Object, Via};
use super::rules::declaration::Version;
use super::rules::rabbitmqctl::permission_refused;
use super::rules::{ReadFrom, counted_for, published_priority};
use crate::broker::backend::StorageKey;
use crate::broker::topology::QueueSpec;
use crate::error::{ErrorKind, Result};
use crate::message::Message;

const RUN_NOW: &str = "run messages now";

/// The number of messages that move at once.
const PAGE: usize = 50;

/// Chooses the group of wait queues for a message.
///
/// The quorum queues of RabbitMQ 4.0 to 4.2 have two priority levels, and test only the next message in delivery order
/// for its expiry. A later one with a high priority would hold the others back, so it gets wait queues of its own.
/// Messages can wait through an upgrade from RabbitMQ 3, so that follows the same rule, as does an unknown release:
/// `None` is less than any version.
pub(super) fn group_for(message: &Message, version: Option<Version>) -> Group {
    if Levels::TwoLevelQuorum.level_of(published_priority(message)) > 0 && version < Some([4, 3, 0]) {
        Group::HighPriority
    } else {
        Group::Usual
    }
}

/// A message with the headers and the target with which it enters its [`DelayPath`].
pub(super) struct PathMessage<'a> {
    exchange: Option<String>,
    key: &'a str,
    first_hop: String,
    pub(super) message: Message,
}

impl<'a> PathMessage<'a> {
    pub(super) fn new(path: &'a DelayPath<'_>, message: &'a Message) -> Self {
        Self {
            exchange: path.exchange(),
            key: path.key(message),
            first_hop: path.first_hop(),
            message: path.add_headers(message),
        }
    }

    pub(super) fn target(&self) -> Target<'_> {
        match &self.exchange {
            Some(exchange) => Target::Through { exchange, key: self.key, first_hop: &self.first_hop },
            None => Target::Queue(&self.first_hop),
        }
    }
}

impl Client {
    /// Publishes a message that joins its queue after a delay, with its routing key.
    pub(super) async fn publish_on_path(
        &self,
        queue: &str,
        message: &Message,
        delay: Duration,
    ) -> Result<()> {
        let sender = Sender::Publisher(self.consuming().publish_timeout());
        let send = async |group| {
            let path = DelayPath::new(queue, delay, group);
            let routed = PathMessage::new(&path, message);
            let publish = || self.publisher().publish(routed.target(), &routed.message);
            let sent = self.delay_paths().send(&path, sender, self.commands(queue), publish).await;
            sent.map_err(|error| error.replace_context("queue", queue))
        };
        if !self.has_declared_temporary(queue) {
            match send(group_for(message, self.consuming().version())).await {
                // The queue is exclusive to another connection, so we cannot bind it, and it ends with that connection.
                // Fall back to a temporary wait queue, which needs no binding.
                Err(error) if error.kind() == ErrorKind::AlreadyClaimed => {}
                sent => return sent,
            }
        }
        // The number only keeps the wait queues of a source's connections apart.
        Box::pin(send(Group::Temporary(0))).await
    }

    /// Publishes the copy that replaces a delivery to the end of its queue, with its routing key. Does not wait for a
    /// lost connection, because the broker may have requeued the original by then, and the copy would duplicate it.
    pub(super) async fn publish_copy(&self, queue: &str, copy: &Message) -> Result<()> {
        if !DelayPath::is_needed(queue, copy) {
            return self.publisher().publish_copy(Target::Queue(queue), copy).await;
        }
        let path = DelayPath::back_to(queue);
        let routed = PathMessage::new(&path, copy);
        let publish = || self.publisher().publish_copy(routed.target(), &routed.message);
        self.delay_paths().send(&path, Sender::Publisher(Duration::ZERO), self.commands(queue), publish).await
    }

    /// Returns true if a topology shows that the queue ends with its consumers, so that its name may never be used again.
    pub(super) fn has_declared_temporary(&self, queue: &str) -> bool {
        // A temporary wait queue is classic, and drops a due message that its target refuses. With `x-overflow`, a full
        // queue may do that, so such an auto-delete queue gets lasting wait queues.
        let is_temporary = |queue: &QueueSpec| {
            queue.exclusive || queue.auto_delete && queue.arguments.get("x-overflow").is_none()
        };
        self.restorer().with_record(|record| record.queue(queue).is_some_and(is_temporary))
    }

    /// Returns the I/O for the delay paths of a queue.
    pub(super) fn commands<'a>(&'a self, queue: &'a str) -> DelayPathCommands<'a> {
        DelayPathCommands { client: self, queue, session: self.session(DECLARE_WAIT_QUEUE) }
    }
}

/// The background task that creates the wait queues whose declaration got no answer, until the client is dropped. A
/// failed start otherwise harms the whole node: see `delay/builder.rs`.
pub(super) async fn finish_wait_queues(delay_paths: Arc<DelayPathBuilder>, client: Weak<Client>) {
    loop {
        for unfinished in delay_paths.next_unfinished().await {
            let Some(client) = client.upgrade() else { return };
            delay_paths.finish(&unfinished, client.commands(&unfinished.queue)).await;
        }
    }
}

pub(super) struct DelayPathCommands<'a> {
    client: &'a Client,
    queue: &'a str,
    session: Session<'a>,
}

impl DelayPathCommands<'_> {
    fn explain<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| match lacks_permission(&error) {
            true => permission_refused(&self.client.consuming().virtual_host(), self.queue, error),
            false => error.with_context("queue", self.queue),
        })
    }
}

impl Locking for DelayPathCommands<'_> {
    async fn try_lock(&mut self, via: Via, lock: &QueueSpec) -> Result<Attempt> {
        self.session.try_lock(via, lock).await
    }

    async fn release_lock(&mut self) {
        self.session.release_lock().await;
    }
}

/// The session's channel holds the lock under which queues are created (`restore/lock.rs`). RabbitMQ closes a channel
/// that asks for a missing object, which would release it. So the look-ups go through the client, which opens a channel
/// for each.
impl Commands for DelayPathCommands<'_> {
    async fn catch_up(&mut self) -> Result<()> {
        self.client.restorer().catch_up_on_queue(self.queue).await
    }

    async fn look_up(&mut self) -> Result<()> {
        match self.client.look_up(DECLARE_WAIT_QUEUE, self.queue).await {
            // Assume that the queue exists. The declarations that follow report the permissions that they need.
            Err(error) if lacks_permission(&error) => Ok(()),
            found => found.map(drop),
        }
    }

    async fn has_exchange(&mut self, exchange: &str) -> Result<bool> {
        let found = self.client.has_exchange(DECLARE_WAIT_QUEUE, exchange).await;
        self.explain(found)
    }

    async fn declare(&mut self, via: Via, objects: &[Object]) -> Result<()> {
        // The names are longer than that of the queue, and AMQP allows 255 bytes. Check them all before anything is
        // sent.
        for object in objects {
            match object {
                Object::Queue(queue) => short("the name of the wait queue", &queue.name)?,
                Object::Exchange(exchange) => short("the name of the exchange", &exchange.name)?,
                Object::Binding(binding) => short("the name of the exchange", &binding.source)?,
            };
        }
        let declared = self.session.declare_all(via, objects).await.flatten();
        self.explain(declared)
    }

    async fn delete_exchange(&mut self, exchange: &str) -> Result<()> {
        self.session.delete_exchanges(&[exchange.to_owned()]).await
    }

    async fn end(&mut self) {
        self.session.end().await;
    }
}

/// Ends the delays of messages, by moving them to their queue. Returns the number of moved messages.
///
/// AMQP cannot fetch a particular message, so a key only names a wait queue, and each one takes the message at its
/// head.
pub(super) async fn run_now(client: &Client, queue: &str, keys: &[StorageKey]) -> Result<u64> {
    let channel = client.consuming().channel().await?;
    let mut moved = 0;
    for page in keys.chunk_by(StorageKey::eq).flat_map(|keys| keys.chunks(PAGE)) {
        let requests = page.iter().filter_map(StorageKey::text).map(|name| {
            let name = String::from_utf8_lossy(name).into_owned();
            channel.call(RUN_NOW, channel.basic_get(name.into(), BasicGetOptions::default()))
        });
        let taken = try_join_all(Vec::from_iter(requests)).await?;
        let copies =
            taken.into_iter().flatten().map(|got| move_to_queue(client, &channel, queue, got.delivery));
        // All moves of a page end before an error is returned. One that was cancelled between its copy and its ack
        // would duplicate the message.
        for result in join_all(copies).await {
            result?;
            moved += 1;
        }
    }
    channel.call(RUN_NOW, channel.close(200, "".into())).await?;
    Ok(moved)
}

/// Publishes a copy, and acks the original only when that is confirmed, so a crash cannot lose the message. The copy
/// keeps its attempt. Its count of crashes starts at 0.
async fn move_to_queue(client: &Client, channel: &Channel, queue: &str, delivery: Delivery) -> Result<()> {
    let tag = delivery.delivery_tag;
    let message =
        received(delivery, ReadFrom { queue, has_dead_letters: false }).with_unsettled_deliveries(0);
    client.publish_copy(queue, &counted_for(&message, queue)).await?;
    channel.call(RUN_NOW, channel.basic_ack(tag, BasicAckOptions::default())).await
}
