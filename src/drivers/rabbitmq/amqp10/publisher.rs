//! Publishes messages over AMQP 1.0, with one connection for each queue or exchange.
//!
//! The [`Publisher`] finds the [`Destination`] of a message, and waits for room in its window. Its [`Sender`] passes
//! the message to the connection's task, [`Transfers`], which writes the frames and returns each outcome to its caller.
//!
//! Three limits can hold a message back:
//!
//! | limit | set by | counts |
//! |---|---|---|
//! | the destination's `Window` | windlass | *places*, which a message keeps until its outcome; a large one takes several |
//! | the link's credit | the broker | messages |
//! | the session's window | the broker | frames; it is 0 during a memory or disk *alarm* |
//!
//! A caller can stop waiting at any time. Its message is then skipped if no frame of it was sent, and otherwise
//! completed.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fe2o3_amqp::frames::amqp::FrameBody;
use fe2o3_amqp::types::messaging::{DeliveryState, Rejected};
use fe2o3_amqp::types::performatives::{Disposition, Flow};
use fe2o3_amqp::types::primitives::{Symbol, Value};
use parking_lot::Mutex;
use tokio::sync::mpsc::{self, OwnedPermit};
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use super::connection::{Server, report_end, with_timeout};
use super::errors::{ALARM, ended, explain, in_alarm, is_forbidden, lost};
use super::message::write;
use super::names;
use super::wire::{Session, sending};
use crate::clock::{Clock, SystemClock, after, within};
use crate::codec::queue::missing_exchange;
use crate::drivers::shared::connecting::dialer::Watch;
use crate::drivers::shared::connecting::reconnect::{self, Reconnecting};
use crate::drivers::shared::publishing::gate::{OnOutage, Route};
use crate::drivers::shared::publishing::size::check_size;
use crate::drivers::shared::publishing::window::{Place, Window};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::network::connection::ConnectionEvent;
use crate::network::url::Address;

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

/// The limit for messages that wait for one connection, or for their outcome.
const MAX_UNCONFIRMED: u32 = 512;

/// The shortest silence for which a host is left. Below the default timeout, so that one failed publish is enough.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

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

    /// Publishes to `address`, such as a wait queue, on the connection of the queue or the topic `name`. `name` has no
    /// effect on the routing. It only keeps short-lived addresses from opening a connection each.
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
            to.window.publish(self.server.options.publish_timeout, places, route, prepare, send).await;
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
        // `publish_for` can reach a queue through an exchange of its delay path. That is deleted with the queue, so the
        // caller gets the error of a missing queue.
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

/// A message in transit to the broker.
struct Outgoing {
    pub(super) address: String,
    /// The bytes that are not sent yet.
    pub(super) payload: Bytes,
    outcome: oneshot::Sender<Result<DeliveryState>>,
    _place: Arc<Place>,
}

impl Outgoing {
    fn end(self, outcome: Result<DeliveryState>) {
        let _ = self.outcome.send(outcome); // the caller may have stopped waiting
    }
}

/// A link on which each message names its address. A task writes the frames, so no caller can interrupt a message.
struct Sender {
    messages: mpsc::Sender<Outgoing>,
    max_size: usize,
    is_blocked: watch::Receiver<bool>,
    /// Keeps the order of the callers that wait for the end of an alarm.
    turn: tokio::sync::Mutex<()>,
    _task: AbortOnDropHandle<()>,
}

impl reconnect::Link for Sender {
    fn is_usable(&self) -> bool {
        !self.messages.is_closed()
    }
}

impl Sender {
    async fn open(server: Arc<Server>) -> Result<Self> {
        let (mut session, host) = server.open().await?;
        let attached = with_timeout("publish", session.attach(sending(0, None))).await?;
        let (messages, waiting) = mpsc::channel(MAX_UNCONFIRMED as usize);
        let (blocked, is_blocked) = watch::channel(false);
        let transfers = Transfers {
            session,
            watch: server.dialer.connected("publish", &host),
            server,
            host,
            blocked,
            waiting,
            partial: None,
            unconfirmed: VecDeque::new(),
            silent_since: SystemClock.now(),
            next_delivery: 0,
            credit_end: 0,
            is_permitted: false,
        };
        transfers.report_alarm();
        let task = tokio::spawn(transfers.run());
        let max_size = attached.max_message_size.filter(|size| *size > 0);
        let max_size = max_size.and_then(|size| size.try_into().ok()).unwrap_or(usize::MAX);
        Ok(Self {
            messages,
            max_size,
            is_blocked,
            turn: tokio::sync::Mutex::default(),
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Returns true during an alarm of the broker.
    fn is_blocked(&self) -> bool {
        *self.is_blocked.borrow()
    }

    /// Returns the permit to send a message of this size.
    async fn reserve(&self, size: usize) -> Result<mpsc::OwnedPermit<Outgoing>> {
        check_size(
            "publish",
            size,
            self.max_size,
            "send a smaller message, or raise the broker's `max_message_size`",
        )?;
        let ended = || Error::new(ErrorKind::Disconnected, "publish");
        // During an alarm, a message waits here, and not in the task. If its timeout passes, it is then known to be
        // unsent, and the caller can publish it again without a duplicate.
        if self.is_blocked() {
            let _turn = self.turn.lock().await;
            self.is_blocked.clone().wait_for(|is_blocked| !is_blocked).await.map_err(|_| ended())?;
        }
        self.messages.clone().reserve_owned().await.map_err(|_| ended())
    }
}

/// The state of the task. A message moves from `waiting` over `partial` to `unconfirmed`.
struct Transfers {
    session: Session,
    watch: Watch,
    server: Arc<Server>,
    host: Address,
    /// True during an alarm of the broker.
    blocked: watch::Sender<bool>,
    waiting: mpsc::Receiver<Outgoing>,
    partial: Option<Outgoing>,
    unconfirmed: VecDeque<(u32, Outgoing)>,
    /// The time of the last outcome, or at which the broker began to owe one.
    silent_since: Instant,
    next_delivery: u32,
    /// The number of the first delivery for which there is no credit.
    credit_end: u32,
    /// True after the first outcome. Until then, one message is sent alone. The broker ends the session at a forbidden
    /// message, and does not say which one it was.
    is_permitted: bool,
}

impl Transfers {
    async fn run(mut self) {
        let Err(error) = self.exchange_frames().await;
        self.waiting.close();
        report_end(&self.watch, &error);
        // The broker does not say which message was forbidden, so that is known only if one was unconfirmed. Otherwise, the
        // outcome of each is unknown. An unsent message can be tried again, unless it has the forbidden address.
        let is_known = is_forbidden(&error) && self.unconfirmed.len() == 1;
        let forbidden = self.unconfirmed.front().filter(|_| is_known).map(|(_, sent)| sent.address.clone());
        for (_, sent) in self.unconfirmed {
            sent.end(Err(if is_known { error.clone() } else { lost(error.clone()) }));
        }
        let fail = |unsent: Outgoing| {
            let is_transient = forbidden.as_ref() != Some(&unsent.address);
            unsent.end(Err(error.clone().with_transient(is_transient)));
        };
        self.partial.into_iter().for_each(fail);
        while let Some(unsent) = self.waiting.recv().await {
            fail(unsent);
        }
    }

    async fn exchange_frames(&mut self) -> Result<Infallible> {
        loop {
            match within(&SystemClock, self.session.heartbeat, poll_fn(|context| self.poll(context))).await {
                Some(ended) => return ended,
                None => self.session.queue(FrameBody::Empty)?,
            }
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Infallible>> {
        while let Poll::Ready(frame) = self.session.poll_next(context) {
            self.handle(frame?)?;
        }
        self.report_alarm();
        while self.session.accepts_transfers()
            && let Some(mut message) = self.partial.take().or_else(|| self.next_message(context))
        {
            self.session.queue_transfer(0, self.next_delivery, false, &mut message.payload)?;
            if message.payload.is_empty() {
                if self.unconfirmed.is_empty() {
                    self.silent_since = SystemClock.now();
                }
                self.unconfirmed.push_back((self.next_delivery, message));
                self.next_delivery = self.next_delivery.wrapping_add(1);
            } else {
                self.partial = Some(message);
            }
        }
        if self.should_leave(context) {
            self.server.pass_over(&self.host);
            return Poll::Ready(Err(lost(
                "the node is not confirming published messages, and may be cut off from its cluster",
            )));
        }
        std::task::ready!(self.session.poll_flush(context))?;
        Poll::Pending
    }

    /// Returns true if the connection should move to another host, because this node may be cut off from its cluster, and
    /// then confirms nothing. An alarm explains the silence, and blocks the other hosts, too.
    ///
    /// The caller of the oldest unconfirmed message must have given up. Before that, a message on a new connection could
    /// overtake that one without anybody seeing an error.
    fn should_leave(&mut self, context: &mut Context<'_>) -> bool {
        self.server.options.hosts.len() > 1
            && !self.session.is_blocked()
            && self
                .unconfirmed
                .front_mut()
                .is_some_and(|(_, sent)| sent.outcome.poll_closed(context).is_ready())
            && after(self.silent_since, SILENCE_TIMEOUT) <= SystemClock.now()
    }

    /// Reports the beginning or the end of an alarm.
    fn report_alarm(&self) {
        let is_blocked = self.session.is_blocked();
        if *self.blocked.borrow() != is_blocked {
            self.blocked.send_replace(is_blocked);
            self.watch.report(if is_blocked {
                ConnectionEvent::blocked(ALARM)
            } else {
                ConnectionEvent::Unblocked
            });
        }
    }

    /// Returns the next message whose caller still waits, if one may be sent.
    fn next_message(&mut self, context: &mut Context<'_>) -> Option<Outgoing> {
        let has_credit = self.credit_end.wrapping_sub(self.next_delivery).cast_signed() > 0;
        let may_send = has_credit && (self.is_permitted || self.unconfirmed.is_empty());
        while may_send && let Poll::Ready(Some(message)) = self.waiting.poll_recv(context) {
            if !message.outcome.is_closed() {
                return Some(message);
            }
        }
        None
    }

    fn handle(&mut self, frame: FrameBody) -> Result<()> {
        match frame {
            FrameBody::Flow(Flow { delivery_count, link_credit: Some(credit), .. }) => {
                self.credit_end = delivery_count.unwrap_or(0).wrapping_add(credit);
            }
            FrameBody::Disposition(Disposition { first, last, state: Some(state), .. }) => {
                (self.is_permitted, self.silent_since) = (true, SystemClock.now());
                // The numbers wrap around.
                let count_before = |end: u32| {
                    self.unconfirmed.partition_point(|(number, _)| number.wrapping_sub(end).cast_signed() < 0)
                };
                let (start, end) = (count_before(first), count_before(last.unwrap_or(first).wrapping_add(1)));
                self.unconfirmed
                    .drain(start..end.max(start))
                    .for_each(|(_, sent)| sent.end(Ok(state.clone())));
            }
            FrameBody::Detach(detach) => return Err(ended(detach.error.as_ref())),
            _ => {}
        }
        Ok(())
    }
}
