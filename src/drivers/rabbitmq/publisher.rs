//! Publishes messages, and waits for their confirmation.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::ShortString;
use lapin::{BasicProperties, Channel, Confirmation};
use tokio_util::task::TaskTracker;

use super::connection::{CLOSE_LIMIT, Connection};
use super::errors::{classify, is_forbidden};
use super::message::{frame_size, invalid, properties, short};
use super::returns::Returns;
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::common::size::check_size;
use crate::drivers::common::window::{Place, Window};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The limit for unconfirmed messages to one target. A large message counts as one for each [`UNIT`] of bytes.
///
/// RabbitMQ stops reading from the connection after 400 messages to a queue that cannot store them.
const MAX_UNCONFIRMED: u32 = 200;
const UNIT: usize = 40 * 1_024;

/// A message of this size gets its own channel. If it exceeds the limit of the broker, the broker closes the channel,
/// and other messages there would stay unconfirmed.
const LARGE: usize = 1_024 * 1_024;

/// The highest `max_message_size` that RabbitMQ applies. The protocol does not reveal the actual setting.
const MAX_BODY: usize = 512 << 20;

/// The limit for open channels.
const MAX_CHANNELS: usize = 200;

/// The start of the addresses for direct replies, which are no queues.
const DIRECT_REPLY: &str = "amq.rabbitmq.reply-to.";

/// The destination of a message.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    Queue(&'a str),
    /// An exchange that must have a queue for the key.
    Exchange {
        exchange: &'a str,
        key: &'a str,
    },
    /// An exchange that may have no queues.
    Topic(&'a str),
}

impl<'a> Target<'a> {
    fn exchange_and_key(self) -> (&'a str, &'a str) {
        match self {
            Self::Queue(queue) => ("", queue),
            Self::Exchange { exchange, key } => (exchange, key),
            Self::Topic(topic) => (topic, ""),
        }
    }

    fn lane(self) -> Result<Lane> {
        Ok(match self {
            Self::Queue(queue) if queue.starts_with(DIRECT_REPLY) => Lane::Replies,
            Self::Queue(queue) => Lane::Queue(short("the name of the queue", queue)?),
            Self::Exchange { exchange, .. } => Lane::Exchange(short("the name of the exchange", exchange)?),
            Self::Topic(topic) => Lane::Topic(short("the name of the topic", topic)?),
        })
    }
}

/// The messages that share a channel and a window.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Lane {
    Queue(ShortString),
    Exchange(ShortString),
    Topic(ShortString),
    Replies,
}

/// The channel of a lane.
struct Outlet {
    channel: Channel,
    /// Only an exchange returns some messages and routes others.
    returns: Option<Returns>,
}

/// Publishes messages and waits for their confirmation.
pub(super) struct Publisher {
    connection: Connection,
    /// One channel for each lane, so that an error ends only the publishes of that lane.
    channels: Mutex<HashMap<Lane, Arc<Outlet>>>,
    /// Held while a channel opens, so that concurrent publishes share it.
    opening: tokio::sync::Mutex<()>,
    /// The window of each lane with unconfirmed messages.
    windows: Mutex<HashMap<Lane, Arc<Window>>>,
    /// Publishes whose caller has given up. lapin would keep a dropped confirmation until the channel closes.
    given_up: TaskTracker,
}

impl Publisher {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection,
            channels: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            windows: Mutex::default(),
            given_up: TaskTracker::new(),
        }
    }

    /// Publishes a message, and returns when the broker has confirmed it. See
    /// [`Broker::publish`](crate::Broker::publish) for the errors.
    pub(super) async fn publish(&self, target: Target<'_>, message: &Message) -> Result<()> {
        let (lane, (exchange, key), size) = (target.lane()?, target.exchange_and_key(), message.body().len());
        let name_target = |error: Error| match target {
            Target::Queue(name) | Target::Topic(name) => error.with_context("queue", name),
            Target::Exchange { .. } => error.with_context("exchange", exchange),
        };
        check_size("publish", size, MAX_BODY, "send less, because no setting of RabbitMQ allows more")
            .map_err(name_target)?;
        let (route, properties) =
            ([exchange.into(), short("the routing key", key)?], properties(message, exchange)?);
        // RabbitMQ 4.0 returns a mandatory direct reply, although it delivers it.
        let mandatory = matches!(lane, Lane::Queue(_) | Lane::Exchange(_));
        let ready = self.ready(&lane, frame_size(&properties), size);
        let outgoing = Outgoing { route, mandatory, properties, message: message.clone() };
        let send = |outlet, place| async move {
            let confirmation = Some(outgoing.send(outlet, place).boxed());
            match (Sent { confirmation, given_up: &self.given_up }).confirmed().await {
                Ok(Confirmation::Ack(Some(_))) => Err(Error::new(ErrorKind::Unroutable, "publish")),
                // The outcome is unknown, because the other queues of the exchange may have the message.
                Ok(Confirmation::Nack(_)) if matches!(target, Target::Exchange { .. }) => {
                    Err(Error::new(ErrorKind::Other, "publish")
                        .with_message("a bound queue is full or unavailable"))
                }
                Ok(Confirmation::Nack(_)) => Err(Error::new(ErrorKind::Refused, "publish")
                    .with_message("the queue is full or unavailable")),
                Ok(_) => Ok(()),
                Err(error) => Err(explain(&error, key, size)),
            }
        };
        let (limit, weight) =
            (self.connection.publish_timeout(), u32::try_from(size / UNIT).unwrap_or(u32::MAX));
        self.window(&lane).publish(limit, weight, ready, send).await.map_err(name_target)
    }

    /// Waits until a message with headers and a body of these sizes can be sent. Returns its channel.
    async fn ready(&self, lane: &Lane, headers: u64, size: usize) -> Result<Arc<Outlet>> {
        let channel = match self.known_channel(lane).filter(|_| size < LARGE) {
            Some(channel) => channel,
            None => Box::pin(self.channel(lane, size)).await?,
        };
        while let Some(open) = self.connection.current() {
            let limit = open.connection.configuration().frame_max();
            if headers > u64::from(limit) {
                return Err(invalid(format!("the headers need {headers} bytes; the broker accepts {limit}")));
            }
            // A blocked connection would send the message later, after the time limit.
            if !open.connection.status().blocked() {
                break;
            }
            SystemClock.sleep(Duration::from_millis(50)).await;
        }
        Ok(channel)
    }

    fn window(&self, lane: &Lane) -> Arc<Window> {
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(window) = windows.get(lane) {
            return Arc::clone(window);
        }
        windows.retain(|_, window| Arc::strong_count(window) > 1 || !window.is_empty());
        Arc::clone(windows.entry(lane.clone()).or_insert(Arc::new(Window::new(MAX_UNCONFIRMED))))
    }

    /// Returns true if the broker accepts no messages, because it is short of memory or disk space.
    pub(super) fn is_blocked(&self) -> bool {
        self.connection.current().is_some_and(|open| open.connection.status().blocked())
    }

    fn known_channel(&self, lane: &Lane) -> Option<Arc<Outlet>> {
        let channel = self.channels.lock().unwrap_or_else(PoisonError::into_inner).get(lane).cloned();
        channel.filter(|outlet| outlet.channel.status().connected())
    }

    async fn channel(&self, lane: &Lane, size: usize) -> Result<Arc<Outlet>> {
        if size >= LARGE {
            return self.open_channel(lane).await;
        }
        let _guard = self.opening.lock().await;
        if let Some(channel) = self.known_channel(lane) {
            return Ok(channel);
        }
        let channel = self.open_channel(lane).await?;
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if channels.len() >= MAX_CHANNELS
            && let Some(any) = channels.keys().next().cloned()
        {
            // Closes once its last confirmation has arrived.
            channels.remove(&any);
        }
        channels.insert(lane.clone(), Arc::clone(&channel));
        Ok(channel)
    }

    async fn open_channel(&self, lane: &Lane) -> Result<Arc<Outlet>> {
        let channel = self.connection.channel().await?;
        let selected = channel.confirm_select(ConfirmSelectOptions::default());
        self.connection.answer("publish", selected).await?;
        let returns = matches!(lane, Lane::Exchange(_)).then(|| Returns::new(MAX_UNCONFIRMED as usize));
        Ok(Arc::new(Outlet { channel, returns }))
    }

    /// Waits up to [`CLOSE_LIMIT`] for publishes whose callers have given up, and disconnects.
    pub(super) async fn close(&self) {
        self.given_up.close();
        let _ = within(&SystemClock, CLOSE_LIMIT, self.given_up.wait()).await;
        self.connection.close().await;
    }
}

/// A message that is ready to be sent.
struct Outgoing {
    /// The exchange and the routing key.
    route: [ShortString; 2],
    mandatory: bool,
    properties: BasicProperties,
    message: Message,
}

impl Outgoing {
    async fn send(self, outlet: Arc<Outlet>, _place: Arc<Place>) -> lapin::Result<Confirmation> {
        let Some(returns) = &outlet.returns else { return self.send_on(&outlet.channel).await };
        let (key, id, channel) =
            (self.route[1].clone(), self.properties.message_id().clone(), outlet.channel.clone());
        returns.confirm(key, id, async move { self.send_on(&channel).await }.boxed()).await
    }

    async fn send_on(self, channel: &Channel) -> lapin::Result<Confirmation> {
        let Self { route: [exchange, key], mandatory, properties, message } = self;
        let options = BasicPublishOptions { mandatory, immediate: false };
        channel.basic_publish(exchange, key, options, message.body(), properties).await?.await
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
fn explain(error: &lapin::Error, key: &str, size: usize) -> Error {
    // Topic permissions refuse a single key. Earlier messages of the channel can have arrived.
    let text = error.to_string();
    let is_for_another_key = text.contains(" to topic '") && !text.contains(&format!(" to topic '{key}' "));
    let known = classify("publish", error);
    match known.kind() {
        // The broker delivered nothing: the message cannot be encoded, or the exchange does not exist.
        ErrorKind::Invalid | ErrorKind::NotFound => known,
        // The broker closes the channel of a message that is too large.
        ErrorKind::Refused if size >= LARGE => known.with_transient(false),
        _ if is_forbidden(error) && !is_for_another_key => known,
        ErrorKind::Disconnected => known,
        // Another message has ended the channel.
        _ => Error::new(ErrorKind::Disconnected, "publish").with_source(known),
    }
}
