//! Publishes messages, with one connection for each queue or exchange.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fe2o3_amqp::types::messaging::{DeliveryState, Rejected};
use fe2o3_amqp::types::primitives::{Symbol, Value};
use parking_lot::Mutex;
use tokio::sync::mpsc::OwnedPermit;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::connection::Server;
use super::errors::{ended, explain, in_alarm, lost};
use super::message::write;
use super::names;
use super::sender::{MAX_UNCONFIRMED, Outgoing, Sender};
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::missing_exchange;
use crate::drivers::shared::connecting::reconnect::Reconnecting;
use crate::drivers::shared::publishing::gate::{OnOutage, Route};
use crate::drivers::shared::publishing::window::Window;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// If there are this many connections, the unused ones are closed.
const MAX_CONNECTIONS: usize = 100;

/// The time between two searches for idle connections.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// A connection closes when this many searches have found it idle since its last publish.
const IDLE_SWEEPS: u32 = 3;

/// The size of a body that takes one place in the window.
const BYTES_PER_PLACE: usize = 16 * 1_024;

/// The start of the addresses for direct replies. Each client has another one, so they share a connection.
const DIRECT_REPLY: &str = "amq.rabbitmq.reply-to.";

/// The connection for one queue or exchange.
struct Destination {
    sender: Reconnecting<Sender>,
    window: Window,
    idle_sweeps: AtomicU32,
}

impl Destination {
    fn is_blocked(&self) -> bool {
        self.sender.current().is_some_and(|sender| sender.is_blocked())
    }

    /// Returns false while a call runs, a message is unconfirmed, or the end of an alarm is still to be reported.
    fn is_idle(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 1 && self.window.is_empty() && !self.is_blocked()
    }
}

type Destinations = Mutex<HashMap<String, Arc<Destination>>>;

/// Publishes messages and waits for their confirmation. [`Broker::publish`](crate::Broker::publish) lists the errors.
///
/// Destinations share no connection. The broker handles the messages of a session one after the other, and waits up to
/// 65 s for a queue that has lost most of its nodes.
pub(super) struct Publisher {
    server: Arc<Server>,
    destinations: Arc<Destinations>,
    sweeper: AbortOnDropHandle<()>,
}

impl Publisher {
    pub(super) fn new(server: Arc<Server>) -> Self {
        let destinations = Arc::default();
        let sweeper = AbortOnDropHandle::new(tokio::spawn(close_idle_connections(Arc::clone(&destinations))));
        Self { server, destinations, sweeper }
    }

    pub(super) async fn publish(&self, queue: &str, message: &Message) -> Result<()> {
        self.send_to_queue(queue, message, OnOutage::Wait).await
    }

    /// Like [`publish`](Self::publish), for the copy that replaces a delivery.
    pub(super) async fn publish_copy(&self, queue: &str, copy: &Message) -> Result<()> {
        self.send_to_queue(queue, copy, OnOutage::Fail).await
    }

    async fn send_to_queue(&self, queue: &str, message: &Message, on_outage: OnOutage) -> Result<()> {
        let address = names::queue(queue);
        let destination =
            self.destination(if queue.starts_with(DIRECT_REPLY) { DIRECT_REPLY } else { &address });
        self.send(&destination, "", &address, message, on_outage)
            .await
            .map_err(|error| error.with_context("queue", queue))
    }

    /// Publishes to an address that serves the queue or the topic `name`, on the connection for that.
    pub(super) async fn publish_for(
        &self,
        name: &str,
        address: &str,
        message: &Message,
        on_outage: OnOutage,
    ) -> Result<()> {
        self.send(&self.destination(&names::queue(name)), "", address, message, on_outage).await
    }

    pub(super) async fn publish_to(&self, exchange: &str, key: &str, message: &Message) -> Result<()> {
        names::check_key("publish", key)?;
        let destination = self.destination(&names::exchange(exchange));
        let sent =
            self.send(&destination, exchange, &names::route(exchange, key), message, OnOutage::Wait).await;
        sent.map_err(|error| error.with_context("exchange", exchange))
    }

    async fn send(
        &self,
        to: &Destination,
        exchange: &str,
        address: &str,
        message: &Message,
        on_outage: OnOutage,
    ) -> Result<()> {
        let prepare = || async {
            let payload = write(message, exchange, address)?;
            let sender = to.sender.get().await?;
            Ok((sender.reserve(payload.len()).await?, payload, sender))
        };
        let send = |(permit, payload, sender): (OwnedPermit<_>, Bytes, Arc<Sender>), _place| async move {
            let (outcome, reply) = oneshot::channel();
            permit.send(Outgoing { address: address.to_owned(), payload, outcome, _place });
            let reply = reply.await;
            drop(sender); // its task must outlive a reconnect, to report the outcome
            confirm(reply.map_err(lost)??, exchange)
        };
        let places = u32::try_from(message.body().len() / BYTES_PER_PLACE).unwrap_or(u32::MAX);
        let route = Route { line: "", is_connected: &|| to.sender.current().is_some(), on_outage };
        let published =
            to.window.publish(self.server.options.publish_limit, places, route, prepare, send).await;
        published.map_err(|error| match error.kind() {
            ErrorKind::Disconnected if to.is_blocked() => in_alarm("publish"),
            _ => error,
        })
    }

    fn destination(&self, name: &str) -> Arc<Destination> {
        let mut destinations = self.destinations.lock();
        if let Some(found) = destinations.get(name) {
            found.idle_sweeps.store(0, Ordering::Relaxed);
            return Arc::clone(found);
        }
        if destinations.len() >= MAX_CONNECTIONS {
            destinations.retain(|_, destination| Arc::strong_count(destination) > 1);
        }
        let server = Arc::clone(&self.server);
        let sender = Reconnecting::new(&self.server.dialer, move || Sender::open(Arc::clone(&server)));
        let window = Window::new(MAX_UNCONFIRMED);
        let created = Arc::new(Destination { sender, window, idle_sweeps: AtomicU32::new(0) });
        destinations.insert(name.to_owned(), Arc::clone(&created));
        created
    }

    /// Disconnects, as soon as the running calls have ended.
    pub(super) fn close(&self) {
        self.sweeper.abort();
        self.destinations.lock().clear();
    }
}

async fn close_idle_connections(destinations: Arc<Destinations>) {
    loop {
        SystemClock.sleep(SWEEP_INTERVAL).await;
        destinations.lock().retain(|_, destination| {
            !destination.is_idle()
                || destination.idle_sweeps.fetch_add(1, Ordering::Relaxed) + 1 < IDLE_SWEEPS
        });
    }
}

/// Maps the outcome of a message. `exchange` is empty for a message to a queue.
fn confirm(outcome: DeliveryState, exchange: &str) -> Result<()> {
    let fail = |kind| Error::new(kind, "publish");
    let reason = match outcome {
        DeliveryState::Accepted(_) => return Ok(()),
        DeliveryState::Released(_) => return Err(fail(ErrorKind::Unroutable)),
        DeliveryState::Rejected(Rejected { error }) => error,
        _ => None,
    };
    let info = reason.as_ref().and_then(|reason| reason.info.as_ref()?.get(&Symbol::from("reason")));
    let is_full = info == Some(&Value::Symbol("maxlen".into()));
    let text = format!("{}{}", if is_full { "a queue is full: " } else { "" }, explain(reason.as_ref()));
    Err(match ended(reason.as_ref()).kind() {
        // The exchange before a queue ends with that queue.
        ErrorKind::NotFound if exchange.is_empty() => fail(ErrorKind::Unroutable),
        _ if exchange.is_empty() && is_full => fail(ErrorKind::Refused).with_message(format!(
            "{text}; if it looks empty, it holds the letters that its full dead-letter queue has refused"
        )),
        _ if exchange.is_empty() => fail(ErrorKind::Refused).with_message(text),
        ErrorKind::NotFound => missing_exchange("publish", exchange),
        _ => fail(ErrorKind::Other).with_message(format!(
            "{text}; some bound queues may have stored the message, so publishing it again can duplicate it"
        )),
    })
}
