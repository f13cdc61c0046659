//! Adds messages to queues, and never creates a queue.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::Cmd;
use uuid::Uuid;

use super::connection::Link;
use super::errors::Reply;
use super::queue::{Queue, milliseconds};
use super::session::{LIMIT, Request};
use super::{message, scripts};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::common::window::Window;
use crate::engine::json;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The number of small messages that are published at once. A large one takes a further place for each
/// [`PLACE_BYTES`], so that a full window passes a slow network within the time limit.
const WINDOW: u32 = 32;
const PLACE_BYTES: usize = 256 * 1024;

pub(super) struct Publisher {
    window: Window,
    limit: Duration,
    in_cluster: bool,
}

impl Publisher {
    pub(super) fn new(limit: Option<Duration>, in_cluster: bool) -> Self {
        Self { window: Window::new(WINDOW), limit: limit.unwrap_or(LIMIT), in_cluster }
    }

    pub(super) async fn publish(&self, queue: &Queue, message: &Message, delay: Duration) -> Result<()> {
        let (stream, mut add) = (&queue.stream, Cmd::new());
        if !delay.is_zero() {
            add.arg("EVAL").arg(&*scripts::PUBLISH_AFTER).arg(2).arg(&stream.key).arg(stream.delayed());
            add.arg(Uuid::new_v4().to_string()).arg(milliseconds(delay));
        } else if self.in_cluster {
            let result = format!("{}.{}", stream.delayed(), Uuid::new_v4());
            add.arg("EVAL").arg(&*scripts::PUBLISH_ONCE).arg(2).arg(&stream.key).arg(result);
        } else {
            add.arg("XADD").arg(&stream.key).arg("NOMKSTREAM").arg("*");
        }
        add.arg("id").arg(message.id()).arg("body").arg(&message.body()[..]);
        if let Some(properties) = json::write(message)? {
            add.arg("properties").arg(properties);
        }
        self.add(queue, message, &add, self.in_cluster && delay.is_zero()).await
    }

    /// Publishes a message for the group of `queue` only.
    pub(super) async fn republish(&self, queue: &Queue, message: &Message) -> Result<()> {
        let copy = message::pack("", message, 1, 0)?;
        self.add(queue, message, queue.script(&scripts::REPUBLISH).arg(copy), false).await
    }

    async fn add(&self, queue: &Queue, message: &Message, command: &Cmd, may_repeat: bool) -> Result<()> {
        let places = u32::try_from(1 + message.body().len() / PLACE_BYTES).unwrap_or(WINDOW);
        let (used, refusal) = (&OnceLock::new(), &OnceLock::new());
        let send = |link: Arc<Link>, _| async move {
            used.get_or_init(|| link.watch.clone());
            let sent = self.send(link, queue, command, may_repeat).await;
            sent.inspect_err(|error| {
                if !is_unanswered(error) {
                    refusal.get_or_init(|| error.clone());
                }
            })
        };
        let published =
            self.window.publish(self.limit, places, queue.connection.link(&queue.stream.key), send).await;
        published.map_err(|error| {
            // The refusal of a replica ends the connection, too, but its outcome is known.
            let error = refusal.get().cloned().unwrap_or(error);
            if let (ErrorKind::Unconfirmed, Some(watch)) = (error.kind(), used.get()) {
                watch.lose(error.clone());
            }
            queue.explain(error)
        })
    }

    async fn send(&self, link: Arc<Link>, queue: &Queue, command: &Cmd, may_repeat: bool) -> Result<()> {
        let (Queue { connection, stream, .. }, started) = (queue, SystemClock.now());
        let request = Request { limit: self.limit, ..Request::new("publish", command) };
        let mut entry: Result<Option<String>> = connection.send(link, &stream.key, request).await;
        let left = || LIMIT.saturating_sub(SystemClock.now() - started);
        if may_repeat && entry.as_ref().is_err_and(is_unanswered) && !left().is_zero() {
            let again = Box::pin(connection.run("publish", &stream.key, command));
            // If this fails, the outcome of the first call is still unknown.
            if let Some(Ok(added)) = within(&SystemClock, left(), again).await {
                entry = Ok(added);
            }
        }
        entry?.map(drop).ok_or_else(|| Error::new(ErrorKind::Unroutable, "publish"))
    }
}

/// Returns false if a server has refused the command, or the next server could not be reached.
fn is_unanswered(error: &Error) -> bool {
    error.operation() == "publish" && Reply::of(error).is_none()
}
