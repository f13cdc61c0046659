//! Publishes messages over AMQP 0-9-1, and waits for the broker's confirms.
//!
//! RabbitMQ reports most errors by closing the channel, which fails all unconfirmed messages on it. It also stops
//! reading from a connection that sends too many messages to a stuck queue. So each [`Target`] has a [`Lane`]: its own
//! channel, and a *window* that limits its unconfirmed messages. A publish waits for a *place* in the window, and for
//! its channel, and then sends. Messages of one lane keep their order, unless they are [large](LARGE). A busy queue on
//! a distant broker can move to a second connection, `bulk`, where its window is larger.
//!
//! The broker confirms a message that no queue takes. Only if it is `mandatory` does the broker also return it:
//!
//! | lane | for | mandatory | a returned message belongs to |
//! |---|---|---|---|
//! | `Queue` | `Queue`, `Through` | yes | any publish, because all go to the same queue |
//! | `Exchange` | `Exchange` | yes | the publish that `Returns` finds, because each key has its own route |
//! | `Topic` | `Listeners`, `Topic` | no | |
//! | `Replies` | a `Queue` that is a direct reply address | no | |
//!
//! A connection is *blocked* during a memory or disk *alarm*: the broker reads nothing from it until the alarm ends.
//! The *restorer* (`restore.rs`) declares exchanges, queues and bindings again after a lost connection.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::ShortString;
use lapin::{BasicProperties, Confirmation};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

use super::channel_table::Found;
use super::lanes::{Assignment, Lane, Lanes, MAX_UNCONFIRMED};
use super::pool::{LaneChannel, Pool, Purpose};
use super::replies::Replies;
use super::returns::Returns;
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::connect::CLOSE_TIMEOUT;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::connection::Connection;
use crate::drivers::rabbitmq::connect::errors::{alarm, classify, is_forbidden};
use crate::drivers::rabbitmq::message::{frame_size, invalid, properties, short};
use crate::drivers::rabbitmq::restore::Restorer;
use crate::drivers::shared::calls::lost;
use crate::drivers::shared::publishing::gate::{OnOutage, Route};
use crate::drivers::shared::publishing::size::check_size;
use crate::drivers::shared::publishing::window::Place;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::message::{DIRECT_REPLY_TO, Message, is_reply_address};
use crate::network::url::Address;

/// The round trip from which a connection for bulk is worth opening.
const FAR: Duration = Duration::from_millis(5);

/// The time between two attempts to open it. If the broker allows no further connection, publishing is only slower.
const BULK_PAUSE: Duration = Duration::from_secs(30);

/// A message of this size gets its own channel. If it exceeds the limit of the broker, the broker closes the channel,
/// and other messages there would stay unconfirmed. The broker keeps no order between channels, so `backend.rs` reports
/// this size, and `publish_all` sends such a message alone.
pub(in crate::drivers::rabbitmq) const LARGE: usize = 1_024 * 1_024;

/// The highest `max_message_size` that RabbitMQ applies. The protocol does not reveal the actual setting.
const MAX_BODY: usize = 512 << 20;

/// The destination of a message.
#[derive(Clone, Copy)]
pub(in crate::drivers::rabbitmq) enum Target<'a> {
    Queue(&'a str),
    /// An exchange that routes all messages for this `first_hop` to that one queue, such as the exchange before the
    /// queues in which retries wait (`delay.rs`). They share the lane of that queue.
    Through {
        exchange: &'a str,
        key: &'a str,
        first_hop: &'a str,
    },
    /// An exchange that must have a queue for the key.
    Exchange {
        exchange: &'a str,
        key: &'a str,
    },
    /// The queues that an exchange has for the key, if any.
    Listeners {
        exchange: &'a str,
        key: &'a str,
    },
    /// The exchange of `Broker::broadcast`, with an empty key. It may have no queues.
    Topic(&'a str),
}

impl<'a> Target<'a> {
    fn exchange_and_key(self) -> (&'a str, &'a str) {
        match self {
            Self::Queue(queue) => ("", queue),
            Self::Through { exchange, key, .. }
            | Self::Exchange { exchange, key }
            | Self::Listeners { exchange, key } => (exchange, key),
            Self::Topic(topic) => (topic, ""),
        }
    }

    fn lane(self) -> Result<Lane> {
        Ok(match self {
            Self::Queue(queue) if is_reply_address(queue) => Lane::Replies,
            Self::Queue(queue) | Self::Through { first_hop: queue, .. } => {
                Lane::Queue(short("the queue name", queue)?)
            }
            Self::Exchange { exchange, .. } => Lane::Exchange(short("the exchange name", exchange)?),
            Self::Listeners { exchange, .. } => Lane::Topic(short("the exchange name", exchange)?),
            Self::Topic(topic) => Lane::Topic(short("the topic name", topic)?),
        })
    }
}

/// Publishes messages and waits for their confirmation.
pub(in crate::drivers::rabbitmq) struct Publisher {
    connection: Arc<Connection>,
    bulk: Arc<Connection>,
    restorer: Arc<Restorer>,
    /// The time from which `bulk` may be opened.
    bulk_due: Mutex<Instant>,
    /// True if the last round trip took at least [`FAR`].
    is_far: AtomicBool,
    pool: Pool,
    lanes: Mutex<Lanes>,
    /// Publishes whose caller has given up. lapin would keep a dropped confirmation until the channel closes.
    given_up: TaskTracker,
}

impl Publisher {
    pub(in crate::drivers::rabbitmq) fn new(
        connection: Connection,
        bulk: Connection,
        restorer: Arc<Restorer>,
    ) -> Self {
        let connection = Arc::new(connection);
        let bulk = Arc::new(bulk);
        Self {
            pool: Pool::new(Arc::clone(&connection), Arc::clone(&bulk)),
            connection,
            bulk,
            restorer,
            bulk_due: Mutex::new(SystemClock.now()),
            is_far: AtomicBool::new(false),
            lanes: Mutex::default(),
            given_up: TaskTracker::new(),
        }
    }

    /// Publishes a message, and returns when the broker has confirmed it. See
    /// [`Broker::publish`](crate::Broker::publish) for the errors.
    pub(in crate::drivers::rabbitmq) async fn publish(
        &self,
        target: Target<'_>,
        message: &Message,
    ) -> Result<()> {
        self.send(target, target.lane()?, message, OnOutage::Wait, |_| {}).await
    }

    /// Like [`publish`](Self::publish), for a message that replaces a delivery, such as a retry. It does not wait for a
    /// lost connection: the outage may have requeued the original, which a late copy would duplicate.
    pub(in crate::drivers::rabbitmq) async fn publish_copy(
        &self,
        target: Target<'_>,
        copy: &Message,
    ) -> Result<()> {
        self.send(target, target.lane()?, copy, OnOutage::Fail, |_| {}).await
    }

    /// Publishes a request, and waits for its reply without a timeout.
    pub(in crate::drivers::rabbitmq) async fn request(
        &self,
        target: Target<'_>,
        request: &Message,
    ) -> Result<Message> {
        let lane = Lane::Requests(Box::new(target.lane()?));
        let request = request.clone().with_reply_to(DIRECT_REPLY_TO);
        let (caller, reply) = oneshot::channel();
        // Keeps the call registered until the reply arrives. It also holds the channel, which the pool would otherwise
        // close as idle after the confirm. A direct reply reaches only the channel of its request.
        let mut _waiting = None;
        let sent = pin!(self.send(target, lane, &request, OnOutage::Wait, |lane_channel| {
            let call = lane_channel.replies.as_ref().map(|replies| replies.calls.add(&request, (), caller));
            _waiting = Some((call, Arc::clone(lane_channel)));
        }));
        // A queue that syncs to its disk can confirm the request after it was answered.
        match select(reply, sent).await {
            Either::Left((Ok(reply), _)) => Ok(reply),
            // The publish knows why its channel has closed, if it is still unconfirmed.
            Either::Left((Err(_), sent)) => sent.await.and(Err(lost())),
            Either::Right((sent, reply)) => {
                sent?;
                reply.await.map_err(|_| lost())
            }
        }
    }

    /// Calls `on_lane_channel` just before the message is sent.
    async fn send(
        &self,
        target: Target<'_>,
        lane: Lane,
        message: &Message,
        on_outage: OnOutage,
        on_lane_channel: impl FnOnce(&Arc<LaneChannel>),
    ) -> Result<()> {
        let ((exchange, key), size) = (target.exchange_and_key(), message.body().len());
        let name_target = |error: Error| match target {
            Target::Queue(name) | Target::Through { first_hop: name, .. } | Target::Topic(name) => {
                error.with_context("queue", name)
            }
            Target::Exchange { .. } | Target::Listeners { .. } => error.with_context("exchange", exchange),
        };
        check_size(
            "publish",
            size,
            MAX_BODY,
            "send a smaller message, because RabbitMQ cannot be configured to allow more",
        )
        .map_err(name_target)?;
        let (route, properties) =
            ([exchange.into(), short("the routing key", key)?], properties(message, exchange)?);
        // Direct replies are not mandatory, because RabbitMQ 4.0 would return them although it delivers them. This must
        // come before `assign`, which can turn the lane into `Bulk`.
        let mandatory = matches!(lane.of_target(), Lane::Queue(_) | Lane::Exchange(_));
        let Assignment { lane, window, weight } =
            self.lanes.lock().assign(lane, size, |helps| self.has_bulk(helps));
        let headers = frame_size(&properties);
        let ready = || self.ready(&lane, headers, size);
        let outgoing = Outgoing { route, mandatory, properties, message: message.clone() };
        let send = |lane_channel, place| async move {
            on_lane_channel(&lane_channel);
            let confirmation = Some(outgoing.send(lane_channel, place).boxed());
            match (Sent { confirmation, given_up: &self.given_up }).confirmed().await {
                Ok(Confirmation::Ack(Some(_))) => Err(Error::new(ErrorKind::Unroutable, "publish")),
                // The outcome is unknown, because the other queues of the exchange may have the message.
                Ok(Confirmation::Nack(_))
                    if matches!(target, Target::Exchange { .. } | Target::Listeners { .. }) =>
                {
                    Err(Error::new(ErrorKind::Other, "publish").with_message(
                        "a bound queue is full or unavailable; other bound queues may have stored the \
                         message, so publishing it again can duplicate it",
                    ))
                }
                Ok(Confirmation::Nack(_)) => Err(Error::new(ErrorKind::Refused, "publish").with_message(
                    "the queue is full or unavailable; check its length limit and its nodes, and try again \
                     later",
                )),
                Ok(_) => Ok(()),
                Err(error) => Err(match explain(&error, key, size) {
                    // The exchange before a queue ends with that queue.
                    error
                        if error.kind() == ErrorKind::NotFound
                            && matches!(target, Target::Through { .. }) =>
                    {
                        Error::new(ErrorKind::Unroutable, "publish")
                    }
                    error => error,
                }),
            }
        };
        let limit = self.connection.publish_timeout();
        // Publishes with the same `line` wait for their channel in turn. A large message keeps no order, so it gets its
        // own line, and the others need not wait until its channel is open.
        let line = if size >= LARGE { message.id() } else { "" };
        let is_connected = &|| self.connection_of(&lane).current().is_some();
        let published =
            window.publish(limit, weight, Route { line, is_connected, on_outage }, ready, send).await;
        // `Disconnected` means that the message was not sent, and `Unconfirmed` that it was. If a whole window gets no
        // confirm although there is no alarm, the node may be cut off from its cluster: it then keeps its clients, and
        // its quorum queues confirm nothing.
        published.map_err(|error| match error.kind() {
            ErrorKind::Disconnected if self.is_blocked() => name_target(alarm("publish")),
            ErrorKind::Unconfirmed if !self.is_blocked() && window.is_silent(limit) => {
                self.leave_silent_host(&lane);
                name_target(error)
            }
            _ => name_target(error),
        })
    }

    /// Moves a lane to another node, if its channel is still open, and the settings have another one.
    fn leave_silent_host(&self, lane: &Lane) {
        let lane_channel = self.pool.channels().get(lane);
        if let Some(lane_channel) = lane_channel
            && lane_channel.is_open()
            && !self.connection_of(lane).hosts_except(lane_channel.channel.host()).is_empty()
        {
            let host = lane_channel.channel.host();
            tracing::warn!(
                target: LOG, host = %Escaped(host),
                "a broker node is not confirming published messages, and may be cut off from its cluster; \
                 publishing to the next node instead"
            );
            self.leave(host, |other| other == lane);
        }
    }

    /// Closes the channels of some lanes on this host. They open again on another one.
    pub(in crate::drivers::rabbitmq) fn leave(&self, host: &Address, leaves: impl Fn(&Lane) -> bool) {
        self.connection.leave(host);
        self.bulk.leave(host);
        self.pool.channels().retain(|lane, lane_channel| {
            let is_left = **lane_channel.channel.host() == *host && leaves(lane);
            if is_left {
                // The first poll queues the frame. Its reply frees the places of the unconfirmed messages.
                let _ = lane_channel.channel.close(200, "".into()).now_or_never();
            }
            !is_left
        });
    }

    /// Returns true if the connection for bulk is open. Otherwise, begins to open it if it `helps`.
    fn has_bulk(&self, helps: bool) -> bool {
        let is_open = self.bulk.current().is_some();
        if !is_open && helps && self.is_far.load(Ordering::Relaxed) {
            let (mut due, now) = (self.bulk_due.lock(), SystemClock.now());
            if *due <= now {
                *due = after(now, BULK_PAUSE);
                self.bulk.prepare();
            }
        }
        is_open
    }

    fn connection_of(&self, lane: &Lane) -> &Connection {
        if matches!(lane, Lane::Bulk(_)) { &self.bulk } else { &self.connection }
    }

    /// Waits until a message with headers and a body of these sizes can be sent. Returns its channel.
    async fn ready(&self, lane: &Lane, headers: u64, size: usize) -> Result<Arc<LaneChannel>> {
        let channel = if size >= LARGE {
            Box::pin(self.open_channel(lane, Purpose::OneCall)).await?
        } else {
            let found = self.pool.channels().enter(lane, LaneChannel::is_open);
            match found {
                Found::Ready(lane_channel) => lane_channel,
                Found::Pending(slot) => {
                    Box::pin(slot.get_or_open(|| self.open_channel(lane, Purpose::Lane))).await?
                }
            }
        };
        // The headers must fit into one frame, or the broker closes the whole connection. The limit is known only once
        // connected.
        while let Some(open) = self.connection_of(lane).current() {
            let limit = open.frame_max();
            if headers > u64::from(limit) {
                return Err(invalid(format!(
                    "the headers take up {headers} bytes, which exceeds the broker's `frame_max` of {limit}; \
                     send smaller headers, or raise that setting"
                )));
            }
            // Waits for the end of an alarm. A message that is written to a blocked connection arrives when the alarm
            // ends, perhaps long after its caller has got a timeout.
            if !open.is_blocked() {
                break;
            }
            SystemClock.sleep(Duration::from_millis(50)).await;
        }
        Ok(channel)
    }

    /// Returns true if the broker accepts no messages, because it is short of memory or disk space.
    pub(in crate::drivers::rabbitmq) fn is_blocked(&self) -> bool {
        self.connection.is_blocked() || self.bulk.is_blocked()
    }

    async fn open_channel(&self, lane: &Lane, purpose: Purpose) -> Result<Arc<LaneChannel>> {
        let channel = self.pool.channel(self.connection_of(lane), purpose).await?;
        // A channel from another lane has confirms already. On a new one, this command also measures the round trip.
        if !channel.status().confirm() {
            let start = SystemClock.now();
            let selected = channel.confirm_select(ConfirmSelectOptions::default());
            channel.call("publish", selected).await?;
            self.is_far.store(SystemClock.now() - start >= FAR, Ordering::Relaxed);
        }
        // After a lost connection, the restorer must finish with the target first. An exchange that has only some of
        // its bindings would confirm a message that other queues miss.
        match lane.of_target() {
            Lane::Queue(name) | Lane::Bulk(name) => self.restorer.catch_up_on_queue(name.as_str()).await?,
            Lane::Exchange(name) | Lane::Topic(name) => {
                self.restorer.catch_up_on_exchange(name.as_str()).await?;
            }
            Lane::Replies | Lane::Requests(_) => {}
        }
        let returns =
            matches!(lane.of_target(), Lane::Exchange(_)).then(|| Returns::new(MAX_UNCONFIRMED as usize));
        let replies = match lane {
            Lane::Requests(_) => Some(Replies::listen(&channel).await?),
            _ => None,
        };
        Ok(Arc::new(LaneChannel { channel, returns, replies }))
    }

    /// Opens and closes a channel on the connection for publishing, unless the broker has blocked that.
    pub(in crate::drivers::rabbitmq) async fn ping(&self) -> Result<()> {
        if self.is_blocked() {
            return Err(alarm("check health"));
        }
        let channel = self.pool.channel(&self.connection, Purpose::OneCall).await?;
        channel.call("check health", channel.close(200, "".into())).await
    }

    /// Waits up to [`CLOSE_TIMEOUT`] for publishes whose callers have given up, and disconnects.
    pub(in crate::drivers::rabbitmq) async fn close(&self) {
        self.given_up.close();
        let _ = within(&SystemClock, CLOSE_TIMEOUT, self.given_up.wait()).await;
        futures::join!(self.connection.close(), self.bulk.close(), self.pool.close());
    }
}

/// Returns the reason for a message of `size` bytes that was not confirmed.
///
/// When the broker closes a channel, all its unconfirmed messages get the same error. So this keeps the broker's reason
/// only if it must apply to this message. Otherwise, it returns `Disconnected`, which the window reports as
/// `Unconfirmed`. Return no other kind unless the message was certainly not stored.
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
        _ if is_forbidden(error) && !is_for_another_key => known.for_missing_permission(),
        ErrorKind::Disconnected => known,
        // Another message has ended the channel.
        _ => Error::new(ErrorKind::Disconnected, "publish")
            .with_message("the broker closed the channel, probably because of another message")
            .with_source(known),
    }
}

/// A message that is ready to be sent.
struct Outgoing {
    /// The exchange and the routing key.
    route: [ShortString; 2],
    mandatory: bool,
    pub(in crate::drivers::rabbitmq) properties: BasicProperties,
    message: Message,
}

impl Outgoing {
    /// Sends the message. Holds its channel and its place in the window until the broker has confirmed it, even if the
    /// caller has given up. That keeps the pool from passing the channel to another lane.
    async fn send(self, lane_channel: Arc<LaneChannel>, _place: Arc<Place>) -> lapin::Result<Confirmation> {
        let Some(returns) = &lane_channel.returns else { return self.send_on(&lane_channel.channel).await };
        let (key, id, channel) =
            (self.route[1].clone(), self.properties.message_id().clone(), lane_channel.channel.clone());
        returns.confirm(key, id, async move { self.send_on(&channel).await }.boxed()).await
    }

    async fn send_on(self, channel: &Channel) -> lapin::Result<Confirmation> {
        let Self { route: [exchange, key], mandatory, properties, message } = self;
        let options = BasicPublishOptions { mandatory, immediate: false };
        let sent = channel.basic_publish(exchange, key, options, message.body(), properties);
        let confirmed = async { sent.await?.await }.await;
        confirmed.map_err(|error| channel.refusal().unwrap_or(error))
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
