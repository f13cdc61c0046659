//! Implements [`Registry`] for exclusive queues (claims and subscriptions), with `ownership.lua`.
//!
//! The key `<prefix>.owner` names the owner. All keys of such a queue expire with its lease, so a crashed owner leaves
//! none behind.

use std::sync::Arc;

use redis::cmd;

use super::names::{DEFAULT_GROUP, Stream};
use super::scripts;
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::lua::milliseconds;
use crate::drivers::shared::exclusive::{Ownership, Registry};
use crate::error::Result;

pub(super) struct RedisRegistry {
    /// Not that of the publishers, whose large messages could delay a renewal.
    pub(super) connection: Arc<Connection>,
    pub(super) in_cluster: bool,
}

impl RedisRegistry {
    pub(super) fn stream(&self, Ownership { queue, topic, .. }: &Ownership) -> Stream {
        match topic {
            Some(topic) => Stream::of_subscriber(queue, topic, self.in_cluster),
            None => Stream::of(queue, self.in_cluster),
        }
    }

    /// Runs an `action` of `ownership.lua`, and returns true if the queue is this owner's.
    ///
    /// The script relies on the order of the keys: the stream and the owner come first. The three short-lived keys,
    /// which it does not renew, come last, followed only by the subscribers of a topic.
    async fn run(&self, operation: &'static str, action: &str, ownership: &Ownership) -> Result<bool> {
        let (stream, group) = (self.stream(ownership), DEFAULT_GROUP);
        let mut keys = vec![stream.key.clone(), stream.owner(), stream.trim(), stream.swept(group)];
        keys.extend([stream.delayed(), stream.delayed_for(group), stream.retries(group), stream.keys()]);
        keys.push(stream.failures(group));
        keys.extend([stream.signal(), stream.expiring(group), stream.expired(group)]);
        keys.extend(ownership.topic.iter().map(|topic| Stream::of(topic, self.in_cluster).subscribers()));
        let mut script = cmd("EVAL");
        script.arg(&*scripts::OWNERSHIP).arg(keys.len()).arg(keys).arg(action).arg(&ownership.owner);
        script.arg(milliseconds(ownership.lease)).arg(group).arg(ownership.topic.is_some());
        let reply = self.connection.run(operation, &stream.key, &script).await;
        reply.map_err(|error| error.with_context("queue", ownership.name()))
    }
}

impl Registry for RedisRegistry {
    async fn acquire(&self, ownership: &Ownership) -> Result<bool> {
        self.run(ownership.operation(), "acquire", ownership).await
    }

    async fn renew(&self, ownership: &Ownership) -> Result<bool> {
        self.run("renew", "renew", ownership).await
    }

    async fn is_owner(&self, ownership: &Ownership) -> Result<bool> {
        self.run("receive", "check", ownership).await
    }

    async fn release(&self, ownership: &Ownership) -> Result<()> {
        self.run("close", "release", ownership).await.map(drop)
    }

    /// The server removes expired keys itself.
    async fn remove_expired(&self) -> Result<()> {
        Ok(())
    }
}
