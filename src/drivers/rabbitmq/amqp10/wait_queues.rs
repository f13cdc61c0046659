//! Sends a message on its [way](Way) to a queue, and finds the wait queues.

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
    Commands, DECLARE_WAIT_QUEUE, Found, Sender, Way, WayBuilder, possible_wait_queues,
};
use crate::drivers::rabbitmq::restore::lock::{Attempt, Locking};
use crate::drivers::rabbitmq::restore::{Object, Via};
use crate::drivers::rabbitmq::rules::rabbitmqctl::permission_refused;
use crate::drivers::shared::publishing::gate::OnOutage;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The queue at the end of a way.
pub(super) struct Home<'a> {
    pub(super) server: &'a Server,
    pub(super) queue: &'a str,
    /// The link of its source, if the queue is exclusive to that connection.
    pub(super) owner: Option<Arc<Slot>>,
}

impl<'a> Home<'a> {
    /// Publishes on the connection for the queue or the topic `name`. Wait queues share it, because they come and go.
    pub(super) async fn send(
        self,
        ways: &WayBuilder,
        publisher: &Publisher,
        name: &str,
        way: &Way<'_>,
        message: &Message,
        on_outage: OnOutage,
    ) -> Result<()> {
        names::check_key("publish", way.key(message))?;
        let address = match way.exchange() {
            Some(exchange) => names::route(&exchange, way.key(message)),
            None => names::queue(&way.first_stop()),
        };
        let sender = match on_outage {
            OnOutage::Wait => Sender::Publisher(self.server.options.publish_limit),
            OnOutage::Fail => Sender::Source,
        };
        let (queue, directed) = (self.queue, way.direct(message));
        let publish = || publisher.publish_for(name, &address, &directed, on_outage);
        ways.send(way, sender, self.commands(), publish).await.map_err(|error| {
            if error.has_context("queue", queue) { error } else { error.with_context("queue", queue) }
        })
    }

    /// Returns the I/O for the ways of this queue.
    pub(super) fn commands(self) -> WayCommands<'a> {
        WayCommands { node: Management::new(self.server, DECLARE_WAIT_QUEUE), home: self }
    }
}

/// Creates the wait queues that their messages have not managed to create. Never returns.
pub(super) async fn finish(ways: Arc<WayBuilder>, server: Arc<Server>, claims: Arc<Claims>) {
    loop {
        for unfinished in ways.next_unfinished().await {
            let home =
                Home { server: &server, queue: &unfinished.queue, owner: claims.slot(&unfinished.queue) };
            ways.finish(&unfinished, home.commands()).await;
        }
    }
}

/// Finds the wait queues of a queue by their arguments, because another program can have a queue of such a name.
pub(super) async fn find(node: &mut Management<'_>, queue: &str) -> Result<Found> {
    let mut found = Found::new(queue);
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

pub(super) struct WayCommands<'a> {
    node: Management<'a>,
    home: Home<'a>,
}

impl WayCommands<'_> {
    async fn declare_one(&mut self, object: &Object) -> Result<()> {
        let has_own_settings = match object {
            Object::Exchange(exchange) => {
                return self.node.put_exchange(exchange).await?.body(self.node.operation).map(drop);
            }
            Object::Queue(queue) => self.node.put_queue(queue).await?,
            Object::Binding(binding) => {
                let queue = binding.destination.name();
                let claim = self.home.owner.clone().filter(|_| queue == self.home.queue);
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
            true => permission_refused(&self.home.server.options.virtual_host, self.home.queue, error),
            false => error,
        }
    }
}

impl Locking for WayCommands<'_> {
    async fn try_lock(&mut self, via: Via, lock: &QueueSpec) -> Result<Attempt> {
        self.node.try_lock(via, lock).await
    }

    async fn release_lock(&mut self) {
        self.node.release_lock().await;
    }
}

/// The [`Binder`] finds the connection of an exclusive queue, so no command needs its [`Via`].
impl Commands for WayCommands<'_> {
    /// A source has caught up before its first message, and a publisher does not wait.
    async fn catch_up(&mut self) -> Result<()> {
        Ok(())
    }

    async fn look_up(&mut self) -> Result<()> {
        if self.home.owner.is_some() {
            return Ok(());
        }
        self.node.describe(self.home.queue).await.map(drop).map_err(|error| self.explain(error))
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
