//! Adds messages to queues, and never creates a queue.

use std::time::Duration;

use redis::Cmd;
use uuid::Uuid;

use super::queue::Queue;
use super::{message, scripts};
use crate::drivers::common::redis::lua::milliseconds;
use crate::drivers::common::redis::sender::{Addition, Sender};
use crate::drivers::common::size::check_size;
use crate::engine::json;
use crate::error::Result;
use crate::message::Message;

/// The limit for the fields of an entry in a stream. No setting raises it.
const MAX_ENTRY_BYTES: usize = 1 << 30;

pub(super) struct Publisher {
    sender: Sender,
    in_cluster: bool,
}

impl Publisher {
    pub(super) fn new(limit: Option<Duration>, in_cluster: bool) -> Self {
        Self { sender: Sender::new(limit), in_cluster }
    }

    pub(super) async fn publish(&self, queue: &Queue, message: &Message, delay: Duration) -> Result<()> {
        let properties = json::write(message)?;
        let size = message.body().len() + message.id().len() + properties.as_ref().map_or(0, String::len);
        check_size("publish", size, MAX_ENTRY_BYTES, "send less, because a stream has no larger entries")
            .map_err(|error| queue.explain(error))?;
        let (stream, mut add) = (&queue.stream, Cmd::new());
        if !delay.is_zero() {
            add.arg("EVAL").arg(&*scripts::PUBLISH_AFTER).arg(3).arg(&stream.key).arg(stream.delayed());
            add.arg(stream.signal()).arg(Uuid::new_v4().to_string()).arg(milliseconds(delay));
        } else if self.in_cluster {
            let result = format!("{}.{}", stream.delayed(), Uuid::new_v4());
            add.arg("EVAL").arg(&*scripts::PUBLISH_ONCE).arg(2).arg(&stream.key).arg(result);
        } else {
            add.arg("XADD").arg(&stream.key).arg("NOMKSTREAM").arg("*");
        }
        add.arg("id").arg(message.id()).arg("body").arg(&message.body()[..]);
        if let Some(properties) = properties {
            add.arg("properties").arg(properties);
        }
        self.add(queue, &add, self.in_cluster && delay.is_zero()).await
    }

    /// Publishes a message for the group of `queue` only.
    pub(super) async fn republish(&self, queue: &Queue, message: &Message) -> Result<()> {
        let copy = message::pack("", message, 1, 0)?;
        self.add(queue, queue.script(&scripts::REPUBLISH).arg(copy), false).await
    }

    async fn add(&self, queue: &Queue, command: &Cmd, may_repeat: bool) -> Result<()> {
        let addition = Addition { key: &queue.stream.key, command, may_repeat };
        self.sender.send(&queue.connection, addition).await.map_err(|error| queue.explain(error))
    }
}
