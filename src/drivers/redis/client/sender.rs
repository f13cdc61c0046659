//! Sends the commands that publish messages, for both drivers.
//!
//! A [`Window`] bounds the unconfirmed messages. A publish is confirmed once the server has replied, and the required
//! replicas have the message. If the reply is lost, the outcome is unknown, so the command is repeated only if that
//! cannot add a duplicate.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::{Arg, Cmd};

use super::connection::{Connection, Link, PublishOrder};
use super::errors::Reply;
use super::session::{REPLY_TIMEOUT, Request};
use crate::broker::Published;
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::shared::publishing::gate::{OnOutage, Route};
use crate::drivers::shared::publishing::window::Window;
use crate::error::{Error, ErrorKind, Result};

/// The number of slots for unconfirmed messages, and the bytes that one slot stands for. A full window has 2 MiB, so it
/// passes a slow network within the timeout.
const WINDOW_SLOTS: u32 = 4_096;
const SLOT_BYTES: usize = 512;

/// A large message takes fewer slots than its size would need, so that the window has room for 32 messages of just under
/// 256 KiB. With such messages, it holds up to 8 MiB.
const LARGE_MESSAGES: usize = 32;
const LARGE_BYTES: usize = 256 * 1024;

/// A command that adds one message. It returns a text, or nil if the queue does not exist.
#[derive(Clone, Copy)]
pub(crate) struct PublishCommand<'a> {
    /// Chooses the server of a cluster.
    pub(crate) key: &'a str,
    pub(crate) command: &'a Cmd,
    /// True if running the command twice adds only one message.
    pub(crate) may_repeat: bool,
}

impl PublishCommand<'_> {
    fn argument_sizes(&self) -> impl Iterator<Item = usize> {
        self.command
            .args_iter()
            .map(|argument| if let Arg::Simple(bytes) = argument { bytes.len() } else { 0 })
    }

    /// Returns the number of slots that the command takes in the window.
    fn slots(&self, connection: &Connection) -> u32 {
        // With a digest, `EVAL` and the text of the script are not sent.
        let unsent = if connection.digest(self.command).is_some() { 2 } else { 0 };
        let bytes: usize = self.argument_sizes().skip(unsent).sum();
        let limit = WINDOW_SLOTS as usize / LARGE_MESSAGES * (1 + bytes / LARGE_BYTES);
        u32::try_from(bytes.div_ceil(SLOT_BYTES).min(limit)).unwrap_or(WINDOW_SLOTS)
    }
}

pub(crate) struct Sender {
    window: Window,
    order: PublishOrder,
    timeout: Duration,
}

impl Sender {
    pub(crate) fn new(timeout: Option<Duration>) -> Self {
        Self {
            window: Window::new(WINDOW_SLOTS),
            order: PublishOrder::default(),
            timeout: timeout.unwrap_or(REPLY_TIMEOUT),
        }
    }

    pub(crate) async fn send(&self, connection: &Connection, publish: PublishCommand<'_>) -> Result<()> {
        self.send_with(connection, publish, true).await.map(drop)
    }

    /// Like [`send`](Self::send), for a script that returns `duplicate` if its key is in use.
    pub(crate) async fn send_once(
        &self,
        connection: &Connection,
        publish: PublishCommand<'_>,
    ) -> Result<Published> {
        let reply = self.send_with(connection, publish, true).await?;
        Ok(if reply == "duplicate" { Published::Duplicate } else { Published::New })
    }

    /// Sends a command through the window, and returns its reply. If `waits_for_move` is false, fails with `TRYAGAIN` at
    /// once while a cluster moves the slot of the key.
    pub(crate) async fn send_with(
        &self,
        connection: &Connection,
        publish: PublishCommand<'_>,
        waits_for_move: bool,
    ) -> Result<String> {
        let request =
            Request { timeout: self.timeout, waits_for_move, ..Request::new("publish", publish.command) };
        let slots = publish.slots(connection);
        let mut reply = String::new();
        // The window turns a lost connection or a timeout into `Unconfirmed`. To correct that afterwards, `refusal` keeps
        // an error whose outcome is known, and `used` keeps the watch of the link.
        let (used, refusal, kept) = (&OnceLock::new(), &OnceLock::new(), &mut reply);
        let send = |link: Arc<Link>, _| async move {
            used.get_or_init(|| link.watch.clone());
            let sent = self.send_on(link, connection, publish, request).await;
            sent.map(|text| *kept = text).inspect_err(|error| {
                if !is_unanswered(error) {
                    refusal.get_or_init(|| error.clone());
                }
            })
        };
        let largest = publish.argument_sizes().max().unwrap_or(0);
        let prepare = || async {
            connection.check_argument("publish", publish.key, largest).await?;
            connection.ready_link(publish.key).await
        };
        // In a cluster, a server that is down must not hold up the keys of the others.
        let line = if connection.servers.in_cluster.load(Ordering::Relaxed) { publish.key } else { "" };
        let is_connected = &|| connection.is_ready(publish.key);
        let route = Route { line, is_connected, on_outage: OnOutage::Wait };
        let published = self.window.publish(self.timeout, slots, route, prepare, send).await;
        published.map(|()| reply).map_err(|error| {
            // A replica's `READONLY` counts as `Disconnected`, but is known to have stored nothing. A publish that slow
            // replicas have not confirmed also returns here, and keeps its link.
            if let Some(refusal) = refusal.get() {
                return refusal.clone();
            }
            // No reply has come, so the next publish must not use this link.
            if let (ErrorKind::Unconfirmed, Some(watch)) = (error.kind(), used.get()) {
                watch.lose(error.clone());
            }
            error
        })
    }

    /// Sends the command, repeats it once if that is safe and its reply was lost, and then waits for the replicas.
    async fn send_on(
        &self,
        link: Arc<Link>,
        connection: &Connection,
        publish: PublishCommand<'_>,
        request: Request<'_>,
    ) -> Result<String> {
        let (PublishCommand { key, may_repeat, .. }, started) = (publish, SystemClock.now());
        let turn = connection.servers.in_cluster.load(Ordering::Relaxed).then(|| self.order.join(key));
        let mut entry = connection.follow::<Option<String>>(link, key, request, turn.as_ref()).await;
        let left = || REPLY_TIMEOUT.saturating_sub(SystemClock.now() - started);
        if may_repeat && entry.as_ref().is_err_and(is_unanswered) && !left().is_zero() {
            let again = Box::pin(async {
                connection.follow(connection.link(key).await?, key, request, turn.as_ref()).await
            });
            // If this fails, the outcome of the first call is still unknown.
            if let Some(Ok(added)) = within(&SystemClock, left(), again).await {
                entry = Ok(added);
            }
        }
        drop(turn);
        let (entry, link) = entry?;
        let entry = entry.ok_or_else(|| Error::new(ErrorKind::Unroutable, "publish"))?;
        // A publish can stand behind two other `WAIT`s. The other commands of the socket have `REPLY_TIMEOUT`.
        let timeout = (self.timeout / 4).min(REPLY_TIMEOUT / 2);
        link.session.replicas.confirm(connection.servers.options.replicas, timeout).await.map(|()| entry)
    }
}

/// Returns true if the command was sent and got no reply, so that its outcome is unknown.
///
/// That excludes an error reply, a message that the replicas lack (`Unconfirmed`), and a failure to connect to the target of
/// a redirection, which has another operation.
fn is_unanswered(error: &Error) -> bool {
    error.operation() == "publish" && error.kind() != ErrorKind::Unconfirmed && Reply::of(error).is_none()
}
