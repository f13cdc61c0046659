use std::borrow::Cow;
use std::collections::HashSet;
use std::future::poll_fn;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant, SystemTime};

use fe2o3_amqp::frames::amqp::FrameBody;
use fe2o3_amqp::types::definitions::{AmqpError, ErrorCondition, Fields, Handle, Role};
use fe2o3_amqp::types::messaging::{Accepted, DeliveryState, Modified, Released};
use fe2o3_amqp::types::performatives::{Detach, Disposition, Transfer};
use fe2o3_amqp::types::primitives::{Symbol, Value};
use futures::future::join_all;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::message::{annotations, decode, read};
use super::server::IDLE_LIMIT;
use super::wire::Session;
use super::{ANSWER_LIMIT, Shared, address};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after, within};
use crate::drivers::common::amqp::{ATTEMPT, UNSETTLED};
use crate::drivers::common::pushed::Pushed;
use crate::engine::{Action, Driver};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};
use crate::queue::{dead_letter_queue, missing};
use crate::source::{Capabilities, Cause, DeadLetter, Prefetch};

/// Acks wait for this time, so that one write sends many.
const ACK_DELAY: Duration = Duration::from_millis(1);

/// The limit for messages that the broker sends before they are fetched.
const MAX_AHEAD: usize = 500;

/// After this time without a fetch, surplus messages are requeued.
const LONGEST_SURPLUS: Duration = Duration::from_secs(8);

/// Identifies a delivery.
#[derive(Clone)]
pub(super) struct Token {
    /// Identifies the link, because each link numbers its deliveries from the start again.
    link: Weak<()>,
    delivery: u32,
    /// The broker's count of unsettled deliveries, or `None` if the message cannot be read.
    returned: Option<u32>,
}

/// A link from a queue, on its own connection.
struct Link {
    alive: Arc<()>,
    session: Session,
    /// Messages that have arrived and were not fetched.
    arrived: Pushed<Token>,
    /// The numbers of the deliveries that were fetched and not settled.
    fetched: HashSet<u32>,
    /// The time of the last fetch.
    fetched_at: Instant,
    /// The numbers of the deliveries whose ack is not sent.
    acked: Vec<u32>,
    /// The first frames of a message that is not complete.
    partial: Option<(u32, Vec<u8>)>,
    delivery_count: u32,
    credit: u32,
    /// The broker has confirmed the credit.
    confirmed: bool,
    attached: bool,
    /// The broker itself moves dead letters. Otherwise, the driver publishes copies.
    moves_dead_letters: bool,
    /// No more messages are wanted for now.
    released: bool,
    /// The task that waits for messages.
    waker: Waker,
    writing: Option<AbortOnDropHandle<()>>,
}

impl Link {
    /// Opens a link that gets no messages yet.
    async fn attach(shared: &Shared, queue: &str) -> Result<Self> {
        let attached = async {
            let mut session = Box::pin(Session::open(&shared.server)).await?;
            session.attach(0, Role::Receiver, address(queue), "windlass".into(), None).await?;
            let mut link = Self {
                alive: Arc::default(),
                session,
                arrived: Pushed::new(),
                fetched: HashSet::new(),
                fetched_at: SystemClock.now(),
                acked: Vec::new(),
                partial: None,
                delivery_count: 0,
                credit: 0,
                confirmed: true,
                attached: false,
                moves_dead_letters: false,
                released: false,
                waker: Waker::noop().clone(),
                writing: None,
            };
            poll_fn(|context| link.poll_until(context, |link| link.attached)).await?;
            Ok(link)
        };
        shared.answer("receive", attached).await.map_err(|error| match error.kind() {
            // Errors of the connection have another operation.
            ErrorKind::NotFound if error.operation() == "receive" => missing("receive", queue),
            _ => error.with_context("queue", queue),
        })
    }

    /// Sets the number of messages that may arrive.
    fn queue_credit(&mut self, credit: usize) -> Result<()> {
        let credit = u32::try_from(credit).unwrap_or(u32::MAX);
        self.confirmed = credit >= self.credit;
        self.credit = credit;
        self.session.queue_flow(0, self.delivery_count, credit, !self.confirmed)
    }

    /// Reads frames until `is_done`.
    fn poll_until(&mut self, context: &mut Context<'_>, is_done: impl Fn(&Self) -> bool) -> Poll<Result<()>> {
        while !is_done(self) {
            let frame = ready!(self.session.poll_next(context))?;
            self.handle(frame)?;
        }
        Poll::Ready(Ok(()))
    }

    fn handle(&mut self, frame: FrameBody) -> Result<()> {
        match frame {
            FrameBody::Attach(attach) => {
                self.delivery_count = attach.initial_delivery_count.unwrap_or(0);
                // A broker that refuses the link leaves out the source. Then it sends the reason.
                self.attached = attach.source.is_some();
            }
            FrameBody::Transfer { performative, payload } => self.receive(&performative, &payload),
            FrameBody::Flow(flow) if flow.link_credit == Some(self.credit) => self.confirmed = true,
            // The broker takes back messages that were not settled within its `consumer_timeout`. It sends no others
            // until this is confirmed.
            FrameBody::Disposition(Disposition {
                first,
                last,
                state: Some(DeliveryState::Released(_)),
                ..
            }) => {
                let taken = first..=last.unwrap_or(first);
                self.fetched.retain(|delivery| !taken.contains(delivery));
                self.arrived.retain(|token| !taken.contains(&token.delivery));
                // `Accepted` does not delete the message. After `Released`, an idle queue would not deliver it again.
                self.queue_outcome(taken.collect(), Accepted {}.into())?;
            }
            FrameBody::Detach(Detach { error: None, .. }) => self.attached = false,
            FrameBody::Detach(Detach { error: Some(error), .. }) => {
                let kind = match error.condition {
                    ErrorCondition::AmqpError(AmqpError::NotFound) => ErrorKind::NotFound,
                    _ => ErrorKind::Disconnected,
                };
                return Err(Error::new(kind, "receive").with_source(error));
            }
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
                let (message, returned) = read(message);
                (message, Some(returned))
            }
            Err(error) => {
                let cause = Cause::new("unreadable").with_detail(error);
                let at = SystemTime::UNIX_EPOCH;
                let letter = DeadLetter { cause, attempts: 1, queue: String::new(), at };
                (DeadLetter::mark_pending(letter.write_to(&Message::new(""))), None)
            }
        };
        self.arrived.push(message, Token { link: Arc::downgrade(&self.alive), delivery, returned });
    }

    /// Marks a delivery as settled. Returns `Stale` if it was settled before, or belongs to an earlier link.
    fn end(&mut self, token: &Token) -> Result<()> {
        let is_ours = token.link.as_ptr() == Arc::as_ptr(&self.alive) && self.fetched.remove(&token.delivery);
        if is_ours { Ok(()) } else { Err(Error::new(ErrorKind::Stale, "settle")) }
    }

    /// Sends the queued frames, with one ack for many deliveries.
    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let acked = take(&mut self.acked);
        self.queue_outcome(acked, Accepted {}.into())?;
        self.session.poll_flush(context)
    }

    /// Settles deliveries with the same outcome.
    fn queue_outcome(&mut self, mut deliveries: Vec<u32>, outcome: DeliveryState) -> Result<()> {
        deliveries.sort_unstable();
        for range in deliveries.chunk_by(|one, next| one.wrapping_add(1) == *next) {
            self.session.queue(FrameBody::Disposition(Disposition {
                role: Role::Receiver,
                first: range[0],
                last: range.last().copied(),
                settled: true,
                state: Some(outcome.clone()),
                batchable: false,
            }))?;
        }
        Ok(())
    }

    /// Requeues the messages that were not fetched, except the first `keep` within the limit in bytes.
    fn queue_release(&mut self, keep: usize) -> Result<()> {
        let surplus = self.arrived.truncate(keep).into_iter().map(|token| token.delivery).collect();
        self.queue_outcome(surplus, Released {}.into())
    }

    /// Reads all frames that have arrived, and wakes the task that waits for messages.
    fn read_arrived(&mut self) -> Result<()> {
        let (waker, known) = (self.waker.clone(), (self.arrived.len(), self.confirmed));
        if let Poll::Ready(ended) = self.poll_until(&mut Context::from_waker(&waker), |_| false) {
            return ended;
        }
        if (self.arrived.len(), self.confirmed) != known {
            waker.wake();
        }
        Ok(())
    }

    /// Returns all unsettled messages to the queue. This does not count as an unsettled delivery.
    async fn close(mut self) -> Result<()> {
        poll_fn(|context| self.poll_flush(context)).await?;
        self.session.send(FrameBody::Detach(Detach { handle: Handle(0), closed: true, error: None })).await?;
        poll_fn(|context| self.poll_until(context, |link| !link.attached)).await?;
        self.session.close().await
    }
}

/// The link of a source, if it is open.
#[derive(Default)]
struct Slot {
    link: Mutex<Option<Link>>,
    /// Notified when frames are queued.
    queued: Notify,
}

impl Slot {
    fn lock(&self) -> MutexGuard<'_, Option<Link>> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` on the link. After an error the link ends, and the broker delivers its messages again.
    fn with<T>(&self, work: impl FnOnce(&mut Link) -> Result<T>) -> Result<T> {
        let mut slot = self.lock();
        let Some(link) = &mut *slot else { return Err(Error::new(ErrorKind::Disconnected, "receive")) };
        let done = work(link);
        if done.is_err() {
            *slot = None;
        }
        done
    }

    /// Reads frames until `is_done`.
    async fn wait_until(&self, is_done: impl Fn(&Link) -> bool) -> Result<()> {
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

    fn set_released(&self, released: bool) {
        if let Some(link) = &mut *self.lock() {
            link.released = released;
            if released {
                self.queued.notify_one(); // wakes the background task
            }
        }
    }

    /// Sends the queued frames. If the socket is full, the background task sends the rest.
    fn flush(&self) -> Result<()> {
        self.with(|link| match link.poll_flush(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(sent) => sent,
            Poll::Pending => {
                self.queued.notify_one();
                Ok(())
            }
        })
    }
}

/// Sends settlements in groups, keeps an idle connection open, and notices a lost one. Closes a released link when its
/// messages are settled. Otherwise, a queue with a single active consumer would wait for it.
async fn write_in_background(slot: Arc<Slot>) {
    let mut idle_at = after(SystemClock.now(), IDLE_LIMIT / 2);
    loop {
        let left = idle_at.saturating_duration_since(SystemClock.now());
        if within(&SystemClock, left, slot.queued.notified()).await.is_some() {
            SystemClock.sleep(ACK_DELAY).await;
        }
        // A notification does not always send a frame, so it does not postpone the heartbeat.
        if idle_at <= SystemClock.now() {
            idle_at = after(SystemClock.now(), IDLE_LIMIT / 2);
            if slot.with(|link| link.session.queue(FrameBody::Empty)).is_err() {
                return;
            }
        }
        if slot.with(Link::read_arrived).is_err() || slot.flush().is_err() {
            return;
        }
        let released = slot.lock().take_if(|link| link.released && link.fetched.is_empty());
        if let Some(link) = released {
            within(&SystemClock, ANSWER_LIMIT, link.close()).await;
            return;
        }
    }
}

/// Fetches and settles the messages of one queue.
pub(super) struct Amqp10Driver {
    shared: Arc<Shared>,
    queue: String,
    slot: Arc<Slot>,
    /// Held while the credit changes, because only one task can wait for the reply.
    changing: tokio::sync::Mutex<()>,
    closed: AtomicBool,
}

impl Drop for Amqp10Driver {
    fn drop(&mut self) {
        // Disconnects, and ends the background task, which shares the slot.
        *self.slot.lock() = None;
    }
}

impl Amqp10Driver {
    pub(super) fn new(shared: Arc<Shared>, queue: String) -> Self {
        Self {
            shared,
            queue,
            slot: Arc::default(),
            changing: tokio::sync::Mutex::default(),
            closed: AtomicBool::new(false),
        }
    }

    /// Connects if necessary, and lets the broker send messages until `count` are unsettled.
    async fn set_credit(&self, count: usize, limits: Prefetch) -> Result<()> {
        if self.slot.lock().is_none() {
            if count == 0 {
                return Ok(());
            }
            let mut link = Link::attach(&self.shared, &self.queue).await?;
            // Asks after attaching, because the link ends if the queue is deleted and created again.
            link.moves_dead_letters = self.shared.moves_dead_letters("receive", &self.queue).await?;
            let mut slot = self.slot.lock(); // before the task starts, because it ends if there is no link
            let writing = write_in_background(Arc::clone(&self.slot));
            link.writing = Some(AbortOnDropHandle::new(tokio::spawn(writing)));
            if self.closed.load(Ordering::Relaxed) {
                return Err(Error::new(ErrorKind::Closed, "receive")); // the engine did not wait for this call
            }
            slot.get_or_insert(link);
        }
        let falls = self.slot.with(|link| {
            link.arrived.set_limit(limits);
            let wanted = count.saturating_sub(link.fetched.len()).min(MAX_AHEAD);
            let coming = link.arrived.len() + link.credit as usize;
            let is_slow = after(link.fetched_at, LONGEST_SURPLUS) <= SystemClock.now();
            let falls = wanted < coming && (is_slow || count * 4 < link.fetched.len() + coming);
            if link.arrived.has_overflow() {
                // Further messages would overtake the ones that must return.
                link.queue_credit(0)?;
                return Ok(Some(wanted));
            }
            if falls || wanted > coming && coming <= wanted / 2 {
                link.queue_credit(wanted.saturating_sub(link.arrived.len()))?;
            }
            Ok(falls.then_some(wanted))
        })?;
        self.slot.flush()?;
        let Some(wanted) = falls else { return Ok(()) };
        // Messages may still be on their way.
        self.shared.answer("receive", self.slot.wait_until(|link| link.confirmed)).await?;
        if count == 0 || limits.ordered {
            return Ok(()); // `flush` requeues the surplus, after the older messages
        }
        self.slot.with(|link| link.queue_release(wanted))?;
        self.slot.flush()
    }

    async fn settle_one(&self, token: &Token, action: &Action) -> Result<()> {
        let outcome: DeliveryState = match action {
            _ if self.is_lost(token) => return Err(Error::new(ErrorKind::Stale, "settle")),
            Action::Remove => Accepted {}.into(),
            Action::Requeue => Released {}.into(),
            Action::Extend => return Ok(()),
            Action::Retry { message, delay } => self.retry(token, message, *delay).into(),
            Action::DeadLetter(message)
                if self.slot.lock().as_ref().is_some_and(|link| link.moves_dead_letters) =>
            {
                dead_letter(token, message).into()
            }
            Action::DeadLetter(_) if token.returned.is_none() => {
                let text = "the message cannot be read over AMQP 1.0; consume it with `amqp://`";
                return Err(Error::new(ErrorKind::Refused, "dead-letter").with_message(text));
            }
            Action::DeadLetter(message) => {
                // The broker may have taken the message back, and delivers it again.
                let is_ours = self.slot.with(|link| {
                    link.read_arrived()?;
                    Ok(link.fetched.contains(&token.delivery))
                })?;
                if !is_ours {
                    return Err(Error::new(ErrorKind::Stale, "settle"));
                }
                let copy = message.clone().with_attempt(1).with_unsettled_deliveries(0);
                let queue = dead_letter_queue(&self.queue);
                self.shared.publish(&queue, &copy).await.map_err(|error| match error.kind() {
                    ErrorKind::Unroutable => missing("dead-letter", &queue),
                    _ => error,
                })?;
                Accepted {}.into()
            }
        };
        self.slot.with(|link| {
            // Notices a lost connection.
            link.read_arrived()?;
            let ended = link.end(token);
            if ended.is_ok() {
                link.queue_outcome(vec![token.delivery], outcome)?;
            }
            Ok(ended)
        })??;
        self.slot.queued.notify_one();
        Ok(())
    }

    /// Returns the outcome that delivers the message again after a delay, with its new attempt.
    fn retry(&self, token: &Token, message: &Message, delay: Duration) -> Modified {
        let returned = i64::from(token.returned.unwrap_or(0));
        let counts = [(ATTEMPT, message.attempt().into()), (UNSETTLED, (-returned).into())];
        let mut annotations = annotations(message, counts);
        if !delay.is_zero() {
            let time = SystemClock.wall() + delay.min(LONGEST_WAIT);
            let time = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
            let time = Value::Long(i64::try_from(time).unwrap_or(i64::MAX));
            annotations.insert(Symbol::from("x-opt-delivery-time"), time);
        }
        modified(false, annotations)
    }
}

/// Returns the outcome that moves the message to the dead-letter queue, with the cause.
fn dead_letter(token: &Token, message: &Message) -> Modified {
    let outdated = DeadLetter::HEADERS.into_iter().chain([ATTEMPT]).map(|name| (name, HeaderValue::from("")));
    // The dead-letter queue continues the broker's count.
    let returned = i64::from(token.returned.unwrap_or(0));
    modified(true, annotations(message, outdated.chain([(UNSETTLED, (-returned).into())])))
}

fn modified(undeliverable_here: bool, annotations: Fields) -> Modified {
    Modified {
        delivery_failed: Some(false),
        undeliverable_here: Some(undeliverable_here),
        message_annotations: Some(annotations),
    }
}

impl Driver for Amqp10Driver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.queue
    }

    fn system(&self) -> &'static str {
        "rabbitmq"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_retries_overtake(true)
    }

    async fn fetch(&self, max: usize) -> Result<Vec<(Message, Token)>> {
        self.fetch_within(max, usize::MAX).await
    }

    async fn fetch_within(&self, max: usize, bytes: usize) -> Result<Vec<(Message, Token)>> {
        self.slot.with(|link| {
            link.read_arrived()?;
            link.fetched_at = SystemClock.now();
            let messages = link.arrived.fetch(max, bytes);
            link.fetched.extend(messages.iter().map(|(_, token)| token.delivery));
            Ok(messages)
        })
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        if batch.iter().all(|(_, action)| matches!(action, Action::Remove)) {
            let results = self.slot.with(|link| {
                link.read_arrived()?;
                let ack = |(token, _): &(Token, Action)| {
                    link.end(token)?;
                    link.acked.push(token.delivery);
                    Ok(())
                };
                Ok(batch.iter().map(ack).collect())
            });
            self.slot.queued.notify_one();
            return results;
        }
        Ok(join_all(batch.iter().map(|(token, action)| self.settle_one(token, action))).await)
    }

    async fn wait(&self) {
        // The next fetch reports an error.
        let _ = self.slot.wait_until(|link| !link.arrived.is_empty()).await;
    }

    fn is_lost(&self, token: &Token) -> bool {
        token.link.strong_count() == 0
    }

    async fn prefetch_within(&self, count: usize, limits: Prefetch) -> Result<()> {
        let _guard = self.changing.lock().await;
        if count > 0 {
            self.slot.set_released(false);
        }
        self.set_credit(count, limits).await
    }

    async fn flush(&self) -> Result<()> {
        let _guard = self.changing.lock().await;
        if self.slot.lock().as_ref().is_none_or(|link| link.credit > 0) {
            return Ok(());
        }
        self.slot.set_released(false); // keeps the link open for the reply
        self.slot.with(|link| link.queue_release(0))?;
        self.slot.flush()?;
        // The reply comes after the broker has processed all earlier frames.
        self.slot.with(|link| {
            link.confirmed = false;
            link.session.queue_flow(0, link.delivery_count, 0, true)
        })?;
        self.slot.flush()?;
        let confirmed = self.shared.answer("release", self.slot.wait_until(|link| link.confirmed)).await;
        self.slot.set_released(true);
        confirmed
    }

    async fn close(&self) -> Result<()> {
        self.closed.store(true, Ordering::Relaxed);
        let link = self.slot.lock().take();
        match link {
            Some(link) => link.close().await,
            None => Ok(()),
        }
    }
}
