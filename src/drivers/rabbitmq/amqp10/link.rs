//! A receiving link: its credit, its unsettled deliveries, and the [`Slot`] through which tasks share it.
//!
//! No task owns the socket. Whoever holds the slot's mutex reads the frames that have arrived, and the `queue_` methods
//! only buffer frames until the next flush. Handle 0 is the link from the queue. Other handles are for management
//! requests.
//!
//! The *credit* is the number of further messages that the broker may send. A *window* is the number of unsettled
//! messages that the source wants, from which the credit follows. An *echo* is a flow frame that asks the broker for a
//! reply.
//!
//! To *fetch* is to hand arrived messages to the engine. An *over-limit* letter is a dead letter that the broker could
//! drop if it were requeued (see `is_over_limit`), so the driver replaces it with a copy before anyone can fetch it.

use std::borrow::Cow;
use std::collections::HashSet;
use std::future::poll_fn;
use std::mem::take;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant, SystemTime};

use fe2o3_amqp::frames::amqp::FrameBody;
use fe2o3_amqp::types::definitions::{Handle, Role};
use fe2o3_amqp::types::messaging::annotations::OwnedKey;
use fe2o3_amqp::types::messaging::{Accepted, DeliveryState, DistributionMode, Released};
use fe2o3_amqp::types::performatives::{Attach, Disposition, Flow, Transfer};
use fe2o3_amqp::types::primitives::{Symbol, Value};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio_util::task::TaskTracker;

use super::connection::{LOG, report_end, with_timeout};
use super::decode::decode;
use super::errors::{ended, lost};
use super::message::read;
use super::names;
use super::request::{OpenRequests, Request, Response};
use super::wire::{Session, receiving};
use crate::clock::{Clock, SystemClock, after, within};
use crate::codec::queue::missing;
use crate::drivers::rabbitmq::rules::declaration::stream_refused;
use crate::drivers::rabbitmq::rules::late_returns::{DELIVERY_TIME, LateReturns};
use crate::drivers::rabbitmq::rules::pushed::Pushed;
use crate::drivers::rabbitmq::rules::{ReadFrom, has_exceeded_limit};
use crate::drivers::shared::connecting::dialer::Watch;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Cause, DeadLetter, Prefetch};

/// The timeout for closing. It is long, because the reply follows all messages that are in transit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The limit for messages that the broker sends before they are fetched. At most this many arrive in a round trip.
const MAX_AHEAD: usize = 1_000;

/// The credit is renewed once more than 1/8 of the wanted messages have neither arrived nor been granted. Renewing after
/// each message would cost a frame each, and waiting longer would leave the source idle for the round trip.
const RENEWALS: usize = 8;

/// After this time without a fetch, the surplus is requeued: the arrived messages beyond those that the source wants.
const SURPLUS_TIMEOUT: Duration = Duration::from_secs(8);

/// After this time without the reply to a heartbeat, the queue counts as unavailable.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Acks wait for this time, so that one write sends many.
const ACK_DELAY: Duration = Duration::from_millis(1);

/// The longest time between two reads. While all handlers are busy, no call notices that a message was taken back.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two reads while a request waits for its response.
const RESPONSE_INTERVAL: Duration = Duration::from_millis(5);

/// The longest consumer timeout that a link can ask for, in milliseconds: 49 days.
const LONGEST_TIMEOUT: u32 = u32::MAX;

/// The settings with which a link reads its queue.
#[derive(Clone, Copy, Default)]
pub(super) struct LinkOptions {
    /// True if the queue is itself a dead-letter queue.
    pub(super) has_dead_letters: bool,
    /// The milliseconds with which the link replaces the broker's `consumer_timeout`.
    pub(super) own_timeout: Option<i64>,
}

/// Identifies a delivery.
#[derive(Clone)]
pub(super) struct Token {
    /// Identifies the link, because each link numbers its deliveries from the start again.
    link: Weak<()>,
    delivery: u32,
    /// The broker's count of unsettled deliveries, or `None` if the message cannot be read.
    pub(super) returned: Option<u32>,
}

impl Token {
    pub(super) fn has_lost_its_link(&self) -> bool {
        self.link.strong_count() == 0
    }
}

/// Returns true for a dead letter that still has the count with which it has exceeded a delivery limit. That of a copy is 0.
///
/// The broker can drop such a letter when it is requeued, as `rules/delivery_limit.rs` explains.
pub(super) fn is_over_limit(letter: &Message, token: &Token) -> bool {
    token.returned > Some(0) && has_exceeded_limit(letter)
}

/// A link from a queue, on its own connection.
///
/// A delivery moves from `partial` to `arrived`, to `fetched`, and after an ack to `acked`, until the next flush. Any other
/// outcome is queued at once. An over-limit letter skips `arrived`: it is in `over_limit` and `fetched` until its copy
/// has been tried. At its `consumer_timeout`, the broker can take a delivery out of `arrived` or `fetched`.
pub(super) struct Link {
    /// Each [`Token`] has a weak reference to this, which ties it to this link.
    alive: Arc<()>,
    queue: String,
    session: Session,
    requests: OpenRequests,
    /// Messages that have arrived and were not fetched.
    arrived: Pushed<Token>,
    /// The numbers of the deliveries that were fetched and not settled.
    fetched: HashSet<u32>,
    /// The [over-limit](is_over_limit) letters that have arrived, and wait for their copies. They count as fetched.
    over_limit: Vec<(Message, Token)>,
    /// True from the replacement of such a letter until the next window, which asks for its copy.
    has_replaced: bool,
    /// The time of the last fetch.
    fetched_at: Instant,
    /// The numbers of the deliveries whose ack is not sent.
    acked: Vec<u32>,
    /// The first frames of a message that is not complete.
    partial: Option<(u32, Vec<u8>)>,
    /// AMQP's `delivery-count`: the broker's initial value plus the messages received. Each flow frame counts its credit
    /// from it.
    delivery_count: u32,
    pub(super) credit: u32,
    /// False from a lowered credit or an echo until the broker's reply. Until then, more messages than `credit` can arrive.
    pub(super) confirmed: bool,
    /// The time of the oldest heartbeat since which the queue has sent nothing.
    asked_at: Option<Instant>,
    reads_dead_letters: bool,
    /// Notices if a policy has delayed requeued messages, so that later ones of their key have overtaken them.
    pub(super) late_returns: LateReturns,
    /// True once the broker has taken messages back after its `consumer_timeout`.
    pub(super) has_timed_out: bool,
    /// True if the last message that arrived was requeued before, and is not suspected of a crash. A quorum queue
    /// delivers requeued messages first, so further ones may follow. `keep_order` in `driver.rs` takes those before a
    /// shutdown.
    is_among_requeued: bool,
    /// True if the link closes as soon as its messages are settled, so that the next single active consumer takes over.
    /// It is unrelated to the outcome `Released`, which requeues a message.
    released: bool,
    /// The task that waits for messages.
    waker: Waker,
}

impl Link {
    /// Opens a link that gets no messages yet.
    pub(super) async fn attach(mut session: Session, queue: &str, link_options: LinkOptions) -> Result<Self> {
        let properties = link_options.own_timeout.map(|millis| {
            let millis = Value::Uint(u32::try_from(millis).unwrap_or(LONGEST_TIMEOUT));
            [(Symbol::from("rabbitmq:consumer-timeout"), millis)].into_iter().collect()
        });
        let attached = session.attach(Attach { properties, ..receiving(0, names::queue(queue)) }).await;
        let attached = attached.map_err(|error| match error.kind() {
            ErrorKind::NotFound => missing("receive", queue),
            _ => error.with_context("queue", queue),
        })?;
        // This also works in a memory alarm, when the broker describes no queue.
        if matches!(attached.source.and_then(|source| source.distribution_mode), Some(DistributionMode::Copy))
        {
            return Err(stream_refused("find queue", queue));
        }
        Ok(Self {
            alive: Arc::default(),
            queue: queue.to_owned(),
            session,
            requests: OpenRequests::default(),
            arrived: Pushed::new(),
            fetched: HashSet::new(),
            over_limit: Vec::new(),
            has_replaced: false,
            fetched_at: SystemClock.now(),
            acked: Vec::new(),
            partial: None,
            delivery_count: attached.initial_delivery_count.unwrap_or(0),
            credit: 0,
            confirmed: true,
            asked_at: None,
            reads_dead_letters: link_options.has_dead_letters,
            late_returns: LateReturns::default(),
            has_timed_out: false,
            is_among_requeued: false,
            released: false,
            waker: Waker::noop().clone(),
        })
    }

    /// Returns true if the engine should fetch. That includes an over-limit letter, which a fetch replaces, and a
    /// replaced one, whose copy needs the new credit that precedes a fetch.
    pub(super) fn has_arrivals(&self) -> bool {
        !self.arrived.is_empty() || !self.over_limit.is_empty() || self.has_replaced
    }

    pub(super) fn take_over_limit(&mut self) -> Result<Vec<(Message, Token)>> {
        if self.reads_dead_letters {
            self.read_arrived()?;
        }
        Ok(take(&mut self.over_limit))
    }

    /// Acks an over-limit letter that has a copy. Any other one can be fetched.
    pub(super) fn end_over_limit(&mut self, letter: Message, token: Token, has_copy: bool) {
        // Otherwise, the broker has taken it back.
        if self.end(&token).is_ok() {
            self.has_replaced |= has_copy;
            if has_copy { self.acked.push(token.delivery) } else { self.arrived.push(letter, token) }
        }
    }

    fn is_settled(&self) -> bool {
        self.fetched.is_empty()
    }

    /// Returns true if the broker accepts no messages, on any connection.
    pub(super) fn is_blocked(&self) -> bool {
        self.session.is_blocked()
    }

    /// Returns true if the queue has owed a reply for too long.
    pub(super) fn is_silent(&self) -> bool {
        self.asked_at.is_some_and(|time| after(time, SILENCE_TIMEOUT) <= SystemClock.now())
    }

    /// Returns the time between two calls of [`queue_heartbeat`](Self::queue_heartbeat).
    pub(super) fn heartbeat(&self) -> Duration {
        self.session.heartbeat
    }

    /// Takes messages that [have been read](Self::read_arrived).
    pub(super) fn fetch(&mut self, max: usize, bytes: usize) -> Vec<(Message, Token)> {
        self.fetched_at = SystemClock.now();
        let messages = self.arrived.fetch(max, bytes);
        self.fetched.extend(messages.iter().map(|(_, token)| token.delivery));
        messages
    }

    /// Lets the broker send messages until `count` are unsettled. If there is a surplus, returns the number of arrived
    /// messages to keep. The caller then waits for `confirmed` before it requeues the others.
    ///
    /// `wanted` is the room beside the fetched messages, and `coming` is what has arrived or may still arrive.
    ///
    /// | case | credit | result |
    /// |---|---|---|
    /// | arrivals have exceeded the limit in bytes, and lost their contents | 0 | `Some` |
    /// | too much is coming, and that is worth a round trip (`falls`) | lowered | `Some` |
    /// | too little is coming, by more than `RENEWALS` allows | raised | `None` |
    /// | otherwise | unchanged | `None` |
    pub(super) fn set_window(&mut self, count: usize, limits: Prefetch) -> Result<Option<usize>> {
        self.arrived.set_limit(limits);
        self.has_replaced = false;
        let wanted = count.saturating_sub(self.fetched.len()).min(MAX_AHEAD);
        let coming = self.arrived.len() + self.credit as usize;
        let is_slow = after(self.fetched_at, SURPLUS_TIMEOUT) <= SystemClock.now();
        // Lowering the credit costs a round trip and requeues. So it waits until the source is slow, or wants less than a
        // quarter of what it has and expects.
        let falls = wanted < coming && (is_slow || count * 4 < self.fetched.len() + coming);
        if self.arrived.has_overflow() {
            // Further messages would overtake the ones that must return.
            self.queue_credit(0)?;
            return Ok(Some(wanted));
        }
        if falls || wanted.saturating_sub(coming) > wanted / RENEWALS {
            self.queue_credit(wanted.saturating_sub(self.arrived.len()))?;
        }
        Ok(falls.then_some(wanted))
    }

    /// Lets the broker send `further` messages. Returns the same as [`set_window`](Self::set_window), and keeps all messages.
    pub(super) fn probe(&mut self, further: usize) -> Result<Option<usize>> {
        self.queue_credit(further)?;
        Ok((!self.confirmed).then_some(usize::MAX))
    }

    /// Returns the number of messages that can be fetched. `None` if they must stay in order, as for the commands for dead
    /// letters, or if some must return first.
    pub(super) fn sortable_arrivals(&self) -> Option<usize> {
        (!self.reads_dead_letters && !self.arrived.has_overflow()).then(|| self.arrived.len())
    }

    /// Returns true if the link holds messages, and requeued ones may follow. Only a further arrival makes it true again.
    pub(super) fn take_is_among_requeued(&mut self) -> bool {
        take(&mut self.is_among_requeued)
            && !self.reads_dead_letters
            && (self.has_arrivals() || !self.is_settled())
    }

    /// Asks for a confirmation, which comes after the broker has processed all earlier frames.
    pub(super) fn queue_echo(&mut self) -> Result<()> {
        self.confirmed = false;
        self.session.queue_flow(0, self.delivery_count, self.credit, true)
    }

    /// Keeps the connection open. While messages are wanted, it also asks the queue for a reply, because a queue without a
    /// majority of its nodes looks like an empty one.
    fn queue_heartbeat(&mut self) -> Result<()> {
        if self.credit == 0 {
            return self.session.queue(FrameBody::Empty);
        }
        self.asked_at.get_or_insert_with(|| SystemClock.now());
        self.session.queue_flow(0, self.delivery_count, self.credit, true)
    }

    /// Sets the number of messages that may arrive.
    pub(super) fn queue_credit(&mut self, credit: usize) -> Result<()> {
        let credit = u32::try_from(credit).unwrap_or(u32::MAX);
        self.confirmed = credit >= self.credit;
        self.credit = credit;
        // The broker may skip an earlier flow frame in favor of this one. So if a heartbeat is still unanswered, this
        // frame must ask for the reply again, or the queue would count as silent.
        let wants_reply = !self.confirmed || self.asked_at.is_some();
        self.session.queue_flow(0, self.delivery_count, credit, wants_reply)
    }

    /// Queues a request to the management node. Its response is read together with the messages.
    fn queue_request(
        &mut self,
        operation: &'static str,
        request: Request,
    ) -> Result<oneshot::Receiver<Result<Response>>> {
        self.requests.add(&mut self.session, operation, request)
    }

    /// Reads frames until `is_done`.
    pub(super) fn poll_until(
        &mut self,
        context: &mut Context<'_>,
        is_done: impl Fn(&Self) -> bool,
    ) -> Poll<Result<()>> {
        while !is_done(self) {
            let frame = ready!(self.session.poll_next(context))?;
            self.handle(frame)?;
        }
        Poll::Ready(Ok(()))
    }

    fn handle(&mut self, frame: FrameBody) -> Result<()> {
        match frame {
            FrameBody::Transfer { performative, payload } if performative.handle != Handle(0) => {
                self.requests.complete(&payload);
            }
            FrameBody::Transfer { performative, payload } => {
                self.asked_at = None;
                self.receive(&performative, &payload);
            }
            FrameBody::Flow(Flow { handle: Some(Handle(0)), link_credit: Some(credit), .. }) => {
                self.asked_at = None;
                self.confirmed |= credit == self.credit;
            }
            // The broker takes back messages that were not settled within its `consumer_timeout`. It sends no others
            // until this is confirmed.
            FrameBody::Disposition(Disposition {
                first,
                last,
                state: Some(DeliveryState::Released(_)),
                ..
            }) => {
                // The numbers wrap around.
                let span = last.unwrap_or(first).wrapping_sub(first);
                let stays = |delivery: &u32| delivery.wrapping_sub(first) > span;
                tracing::warn!(
                    target: LOG, queue = self.queue, messages = u64::from(span) + 1,
                    "the broker will redeliver messages that were not settled in time; if handlers need \
                     longer, raise the broker's `consumer_timeout`"
                );
                self.has_timed_out = true;
                self.fetched.retain(stays);
                self.arrived.retain(|token| stays(&token.delivery));
                // `Accepted` does not delete the message. After `Released`, an idle queue would not deliver it again.
                self.queue_range(first, last, Accepted {}.into())?;
            }
            FrameBody::Detach(detach) => return Err(ended(detach.error.as_ref())),
            _ => {}
        }
        Ok(())
    }

    fn receive(&mut self, transfer: &Transfer, payload: &[u8]) {
        let (delivery, payload) = match self.partial.take() {
            Some((delivery, mut partial)) => {
                partial.extend_from_slice(payload);
                (delivery, partial.into())
            }
            None => (transfer.delivery_id.unwrap_or_default(), Cow::Borrowed(payload)),
        };
        if transfer.more {
            self.partial = Some((delivery, payload.into_owned()));
            return;
        }
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.credit = self.credit.saturating_sub(1);
        let (message, returned) = match decode(&payload) {
            Ok(message) => {
                let was_acquired = message.header.as_ref().is_some_and(|header| !header.first_acquirer);
                let has_delivery_time = message.message_annotations.as_ref().is_some_and(|annotations| {
                    annotations
                        .0
                        .keys()
                        .any(|key| matches!(key, OwnedKey::Symbol(Symbol(name)) if name == DELIVERY_TIME))
                });
                let from = ReadFrom { queue: &self.queue, has_dead_letters: self.reads_dead_letters };
                let (message, returned) = read(message, from);
                // The broker also clears `first_acquirer` on a message that it has dead-lettered, as a wait queue does
                // with a retry. So only a count proves that the message was requeued.
                let is_requeued = was_acquired
                    && (returned > 0 || message.acquired_count() > 0 || message.returns() > Some(0));
                // A message with a delivery time was delayed on purpose, so its late return is no sign of a policy.
                if !(is_requeued && has_delivery_time) {
                    self.late_returns.note_delivery(&message, is_requeued);
                }
                self.is_among_requeued = is_requeued && message.unsettled_deliveries() < Message::SUSPICIOUS;
                (message, Some(returned))
            }
            Err(error) => {
                // An empty stand-in is delivered, marked to be dead-lettered. `returned` is `None`, so that the driver
                // never publishes the stand-in as a copy in place of the real message.
                let cause = Cause::new("unreadable").with_detail(error);
                let at = SystemTime::UNIX_EPOCH;
                let letter = DeadLetter { cause, attempts: 1, queue: String::new(), at };
                (DeadLetter::mark_pending(letter.write_to(&Message::new(""))), None)
            }
        };
        let token = Token { link: Arc::downgrade(&self.alive), delivery, returned };
        if self.reads_dead_letters && is_over_limit(&message, &token) {
            self.fetched.insert(delivery);
            self.over_limit.push((message, token));
        } else {
            self.arrived.push(message, token);
        }
    }

    /// Returns false if the delivery was settled or taken back, or belongs to an earlier link.
    pub(super) fn holds(&self, token: &Token) -> bool {
        token.link.as_ptr() == Arc::as_ptr(&self.alive) && self.fetched.contains(&token.delivery)
    }

    pub(super) fn ack(&mut self, token: &Token) -> Result<()> {
        self.end(token).map(|()| self.acked.push(token.delivery))
    }

    /// Queues an outcome. The outer error ends the link, and the inner one is `Stale`.
    pub(super) fn settle(&mut self, token: &Token, outcome: DeliveryState) -> Result<Result<()>> {
        self.read_arrived()?; // notices a lost connection
        match self.end(token) {
            Ok(()) => self.queue_outcome(vec![token.delivery], outcome).map(Ok),
            stale => Ok(stale),
        }
    }

    /// Marks a delivery as settled. Returns `Stale` if it was settled before, or belongs to an earlier link.
    fn end(&mut self, token: &Token) -> Result<()> {
        let is_ours = token.link.as_ptr() == Arc::as_ptr(&self.alive) && self.fetched.remove(&token.delivery);
        if is_ours { Ok(()) } else { Err(Error::new(ErrorKind::Stale, "settle")) }
    }

    /// Sends the queued frames, with one ack for many deliveries.
    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let acked = take(&mut self.acked);
        self.queue_outcome(acked, Accepted {}.into())?;
        self.session.poll_flush(context)
    }

    /// Settles deliveries with the same outcome.
    fn queue_outcome(&mut self, mut deliveries: Vec<u32>, outcome: DeliveryState) -> Result<()> {
        deliveries.sort_unstable();
        for range in deliveries.chunk_by(|one, next| one.wrapping_add(1) == *next) {
            self.queue_range(range[0], range.last().copied(), outcome.clone())?;
        }
        Ok(())
    }

    fn queue_range(&mut self, first: u32, last: Option<u32>, outcome: DeliveryState) -> Result<()> {
        let (role, state) = (Role::Receiver, Some(outcome));
        let settled = Disposition { role, first, last, settled: true, state, batchable: false };
        self.session.queue(FrameBody::Disposition(settled))
    }

    /// Requeues the messages that were not fetched, except the first `keep` within the limit in bytes.
    pub(super) fn queue_release(&mut self, keep: usize) -> Result<()> {
        let surplus = self.arrived.truncate(keep).into_iter().map(|token| token.delivery).collect();
        self.queue_outcome(surplus, Released {}.into())
    }

    /// Reads all frames that have arrived, and wakes the task that waits for messages.
    pub(super) fn read_arrived(&mut self) -> Result<()> {
        let (waker, known) =
            (self.waker.clone(), (self.arrived.len(), self.over_limit.len(), self.confirmed));
        if let Poll::Ready(ended) = self.poll_until(&mut Context::from_waker(&waker), |_| false) {
            return ended;
        }
        if (self.arrived.len(), self.over_limit.len(), self.confirmed) != known {
            waker.wake();
        }
        Ok(())
    }

    /// Returns all unsettled messages to the queue. This does not count as an unsettled delivery.
    pub(super) async fn close(mut self) -> Result<Session> {
        let closed = async {
            poll_fn(|context| self.poll_flush(context)).await?;
            self.session.detach(0).await
        };
        within(&SystemClock, CLOSE_TIMEOUT, closed)
            .await
            .ok_or_else(|| Error::new(ErrorKind::Timeout, "close"))??;
        Ok(self.session)
    }
}

/// Shares a link between the calls of a source and its background task. Once empty, it stays so, and the source opens a
/// new one.
///
/// The mutex is never held across an `await`.
pub(super) struct Slot {
    link: Mutex<Option<Link>>,
    /// Wakes the background task.
    queued: Notify,
    watch: Option<Watch>,
    closing: TaskTracker,
    runtime: tokio::runtime::Handle,
}

impl Slot {
    /// `watch` reports the loss of the connection. `closing` tracks the task that closes the link in the background.
    pub(super) fn new(link: Link, watch: Option<Watch>, closing: TaskTracker) -> Self {
        let runtime = tokio::runtime::Handle::current();
        Self { link: Mutex::new(Some(link)), queued: Notify::new(), watch, closing, runtime }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Link>> {
        self.link.lock()
    }

    /// Runs `work` on the link. After an error the link ends, and the broker delivers its messages again.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Link) -> Result<T>) -> Result<T> {
        let mut slot = self.lock();
        let Some(link) = &mut *slot else { return Err(Error::new(ErrorKind::Disconnected, "receive")) };
        work(link).map_err(|error| {
            *slot = None;
            drop(slot); // before the function of the user runs
            self.watch.iter().for_each(|watch| report_end(watch, &error));
            error.with_transient(true) // a permission can return
        })
    }

    /// Reads frames until `is_done`.
    pub(super) async fn wait_until(&self, is_done: impl Fn(&Link) -> bool) -> Result<()> {
        let done = poll_fn(|context| {
            let is_done = self.with(|link| {
                link.waker.clone_from(context.waker());
                match link.poll_until(context, &is_done) {
                    Poll::Ready(done) => done.map(|()| true),
                    Poll::Pending => Ok(false),
                }
            });
            if matches!(is_done, Ok(false)) { Poll::Pending } else { Poll::Ready(is_done.map(drop)) }
        });
        done.await
    }

    /// Sends a request to the management node on the connection of the link.
    pub(super) async fn request(&self, operation: &'static str, request: Request) -> Result<Response> {
        let mut response = self.with(|link| link.queue_request(operation, request))?;
        self.flush()?;
        // The socket wakes only the task that waits for messages, and a busy or paused source has none.
        let read = async {
            loop {
                match within(&SystemClock, RESPONSE_INTERVAL, &mut response).await {
                    Some(response) => return response.map_err(lost)?,
                    None => self.with(Link::read_arrived)?,
                }
            }
        };
        with_timeout(operation, read).await
    }

    /// Sets if the link closes as soon as its messages are settled.
    pub(super) fn set_released(&self, released: bool) {
        if let Some(link) = &mut *self.lock() {
            link.released = released;
            if released {
                self.flush_soon();
            }
        }
    }

    /// Sends the queued frames. If the socket is full, the background task sends the rest.
    pub(super) fn flush(&self) -> Result<()> {
        self.with(|link| match link.poll_flush(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(sent) => sent,
            Poll::Pending => {
                self.flush_soon();
                Ok(())
            }
        })
    }

    pub(super) fn flush_soon(&self) {
        self.queued.notify_one();
    }

    /// Closes the link in the background.
    pub(super) fn close_if(&self, is_unused: impl FnOnce(&mut Link) -> bool) {
        // The lock is held until the task is tracked, so that closing the source finds the link or the task.
        let mut slot = self.lock();
        let Some(link) = slot.take_if(is_unused) else { return };
        let close = async {
            if let Err(error) = link.close().await {
                tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "a link did not close in order");
            }
        };
        self.closing.spawn_on(close, &self.runtime);
    }
}

/// Sends settlements in groups, keeps an idle connection open, and notices a lost one.
pub(super) async fn write_in_background(slot: &Slot, heartbeat: Duration) -> Result<()> {
    let mut idle_at = after(SystemClock.now(), heartbeat);
    loop {
        let left = idle_at.saturating_duration_since(SystemClock.now()).min(READ_INTERVAL);
        if within(&SystemClock, left, slot.queued.notified()).await.is_some() {
            SystemClock.sleep(ACK_DELAY).await;
        }
        // A notification does not always send a frame, so it does not postpone the heartbeat.
        if idle_at <= SystemClock.now() {
            idle_at = after(SystemClock.now(), heartbeat);
            slot.with(Link::queue_heartbeat)?;
        }
        slot.with(Link::read_arrived)?;
        slot.flush()?;
        slot.close_if(|link| link.released && link.is_settled());
    }
}
