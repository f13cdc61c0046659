use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::ShortString;
use lapin::{BasicProperties, Channel, Confirmation};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::TaskTracker;

use super::connection::{CLOSE_LIMIT, Connection, classify, is_forbidden};
use super::message::{frame_size, invalid, properties, short};
use crate::clock::{Clock, SystemClock, after, within};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The limit for unconfirmed messages to one target. A large message counts as one for each [`UNIT`] of bytes.
///
/// RabbitMQ stops reading from the connection after 400 messages to a queue that cannot store them.
const MAX_UNCONFIRMED: usize = 200;
const UNIT: usize = 40 * 1_024;

/// A message of this size gets its own channel. If it exceeds the limit of the broker, the broker closes the channel,
/// and other messages there would stay unconfirmed.
const LARGE: usize = 1_024 * 1_024;

/// The limit for open channels.
const MAX_CHANNELS: usize = 200;

/// An exchange and a routing key.
type Target = [ShortString; 2];

/// Publishes messages and waits for their confirmation.
pub(super) struct Publisher {
    connection: Connection,
    /// One channel for each target. On a shared channel, lapin can assign a returned message to the wrong publish.
    channels: Mutex<HashMap<Target, Arc<Channel>>>,
    /// Held while a channel opens, so that concurrent publishes share it.
    opening: tokio::sync::Mutex<()>,
    /// The room for further messages to each target with unconfirmed ones.
    rooms: Mutex<HashMap<Target, Arc<Semaphore>>>,
    /// Publishes whose caller has given up. lapin would keep a dropped confirmation until the channel closes.
    given_up: TaskTracker,
}

impl Publisher {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection,
            channels: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            rooms: Mutex::default(),
            given_up: TaskTracker::new(),
        }
    }

    /// Publishes a message, and returns when the broker has confirmed it. See
    /// [`Broker::publish`](crate::Broker::publish) for the errors.
    pub(super) async fn publish(&self, exchange: &str, key: &str, message: &Message) -> Result<()> {
        let (properties, body) = (properties(message)?, message.body().clone());
        let target = [short("the name of the topic", exchange)?, short("the name of the queue", key)?];
        let end = after(SystemClock.now(), self.connection.publish_timeout());
        let time_left = || end.saturating_duration_since(SystemClock.now());

        let ready = within(&SystemClock, time_left(), self.ready(&target, &properties, body.len())).await;
        let to_queue = exchange.is_empty();
        let name = if to_queue { key } else { exchange };
        let nothing_sent = || {
            let text = "not sent in time; the broker does not answer, or accepts no messages";
            Err(Error::new(ErrorKind::Disconnected, "publish").with_message(text).with_context("queue", name))
        };
        let (channel, room) = ready.unwrap_or_else(nothing_sent)?;

        let [exchange_name, queue_name] = target;
        let options = BasicPublishOptions { mandatory: to_queue, immediate: false };
        let size = body.len();
        let confirmation = async move {
            let _room = room;
            channel.basic_publish(exchange_name, queue_name, options, &body, properties).await?.await
        };
        let mut sent = Sent { confirmation: Some(confirmation.boxed()), given_up: &self.given_up };
        let error = match within(&SystemClock, time_left(), sent.confirmed()).await {
            Some(Ok(Confirmation::Ack(Some(_)))) => Error::new(ErrorKind::Unroutable, "publish"),
            Some(Ok(Confirmation::Nack(_))) => {
                Error::new(ErrorKind::Refused, "publish").with_message("the queue is full or unavailable")
            }
            Some(Ok(_)) => return Ok(()),
            Some(Err(error)) => explain(&error, size),
            None => Error::new(ErrorKind::Unconfirmed, "publish")
                .with_message("the broker did not answer in time"),
        };
        Err(error.with_context("queue", name))
    }

    /// Waits until a message can be sent. Returns its channel and its part of the limit for unconfirmed messages.
    async fn ready(
        &self,
        target: &Target,
        properties: &BasicProperties,
        size: usize,
    ) -> Result<(Arc<Channel>, OwnedSemaphorePermit)> {
        let units = (size / UNIT).clamp(1, MAX_UNCONFIRMED) as u32;
        let room = self.room(target).acquire_many_owned(units).await;
        let room = room.map_err(|_| Error::new(ErrorKind::Closed, "publish"))?;
        let channel = match self.known_channel(target).filter(|_| size < LARGE) {
            Some(channel) => channel,
            None => Box::pin(self.channel(target, size)).await?,
        };
        while let Some(open) = self.connection.current() {
            let (size, limit) = (frame_size(properties), open.connection.configuration().frame_max());
            if size > u64::from(limit) {
                return Err(invalid(format!("the headers need {size} bytes; the broker accepts {limit}")));
            }
            // A blocked connection would send the message later, after the time limit.
            if !open.connection.status().blocked() {
                break;
            }
            SystemClock.sleep(Duration::from_millis(50)).await;
        }
        Ok((channel, room))
    }

    fn room(&self, target: &Target) -> Arc<Semaphore> {
        let mut rooms = self.rooms.lock().unwrap_or_else(PoisonError::into_inner);
        if !rooms.contains_key(target) {
            rooms.retain(|_, room| Arc::strong_count(room) > 1); // the others are not in use
        }
        let new = || Arc::new(Semaphore::new(MAX_UNCONFIRMED));
        Arc::clone(rooms.entry(target.clone()).or_insert_with(new))
    }

    /// Returns true if the broker accepts no messages, because it is short of memory or disk space.
    pub(super) fn is_blocked(&self) -> bool {
        self.connection.current().is_some_and(|open| open.connection.status().blocked())
    }

    fn known_channel(&self, target: &Target) -> Option<Arc<Channel>> {
        let channel = self.channels.lock().unwrap_or_else(PoisonError::into_inner).get(target).cloned();
        channel.filter(|channel| channel.status().connected())
    }

    async fn channel(&self, target: &Target, size: usize) -> Result<Arc<Channel>> {
        if size >= LARGE {
            return self.open_channel().await;
        }
        let _guard = self.opening.lock().await;
        if let Some(channel) = self.known_channel(target) {
            return Ok(channel);
        }
        let channel = self.open_channel().await?;
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if channels.len() >= MAX_CHANNELS
            && let Some(any) = channels.keys().next().cloned()
        {
            // Closes once its last confirmation has arrived.
            channels.remove(&any);
        }
        channels.insert(target.clone(), Arc::clone(&channel));
        Ok(channel)
    }

    async fn open_channel(&self) -> Result<Arc<Channel>> {
        let channel = self.connection.channel().await?;
        let selected = channel.confirm_select(ConfirmSelectOptions::default());
        self.connection.answer("publish", selected).await?;
        Ok(Arc::new(channel))
    }

    /// Waits up to [`CLOSE_LIMIT`] for publishes whose callers have given up, and disconnects.
    pub(super) async fn close(&self) {
        self.given_up.close();
        let _ = within(&SystemClock, CLOSE_LIMIT, self.given_up.wait()).await;
        self.connection.close().await;
    }
}

/// A message that was sent. Dropping it leaves a task that waits for the confirmation.
struct Sent<'a> {
    confirmation: Option<BoxFuture<'static, lapin::Result<Confirmation>>>,
    given_up: &'a TaskTracker,
}

impl Sent<'_> {
    async fn confirmed(&mut self) -> lapin::Result<Confirmation> {
        let Some(confirmation) = &mut self.confirmation else { return Ok(Confirmation::NotRequested) };
        let result = confirmation.await;
        self.confirmation = None;
        result
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        if let (Some(work), Ok(runtime)) = (self.confirmation.take(), tokio::runtime::Handle::try_current()) {
            self.given_up.spawn_on(work.map(drop), &runtime);
        }
    }
}

/// Returns the reason for a message of `size` bytes that was not confirmed.
fn explain(error: &lapin::Error, size: usize) -> Error {
    let known = classify("publish", error);
    match known.kind() {
        // The broker delivered nothing: the message cannot be encoded, or the exchange does not exist.
        ErrorKind::Invalid | ErrorKind::NotFound => known,
        // The broker closes the channel of a message that is too large.
        ErrorKind::Refused if size >= LARGE => known.with_transient(false),
        _ if is_forbidden(error) => known,
        _ => Error::new(ErrorKind::Unconfirmed, "publish").with_source(error.clone()),
    }
}
