//! Consumes one queue, and adapts the number of messages that the broker may push.

mod settle;

use std::borrow::Cow;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use lapin::options::{
    BasicCancelOptions, BasicConsumeOptions, BasicQosOptions, ExchangeDeclareOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{Channel, Consumer, ExchangeKind};

use super::Shared;
use super::connection::classify;
use super::subscription::{Subscription, Token};
use crate::clock::{Clock, SystemClock, after, within};
use crate::engine::{Action, Driver};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Capabilities, Prefetch};

/// The time after which messages that were pushed and not fetched are requeued.
const LONGEST_SURPLUS: Duration = Duration::from_secs(8);

/// A queue that pushes nothing for this time, although it may, is taken to be empty.
const QUIET: Duration = Duration::from_millis(250);

/// The consumers that may use a queue.
pub(super) enum Access {
    /// All consumers share the messages.
    Shared,
    /// Only this source can consume the queue. It is deleted when the connection ends.
    Claimed,
    /// Like `Claimed`, and the queue gets a copy of each message to this topic.
    Subscribed(String),
}

/// Fetches and settles the messages of one queue.
pub(super) struct RabbitDriver {
    shared: Arc<Shared>,
    queue: String,
    /// The number of names that a subscription has given up.
    renamed: AtomicU64,
    access: Access,
    /// True until the queue was claimed once. Later, `AlreadyClaimed` is transient, because the broker may still keep
    /// the queue for the lost connection.
    is_claiming: AtomicBool,
    subscription: Arc<Mutex<Option<Subscription>>>,
    /// Held while a consumer starts or ends, because the engine can start a call while a slow one still runs.
    changing: tokio::sync::Mutex<()>,
    closed: AtomicBool,
}

impl RabbitDriver {
    pub(super) fn new(shared: Arc<Shared>, queue: String, access: Access) -> Self {
        let is_claiming = AtomicBool::new(matches!(access, Access::Claimed));
        Self {
            shared,
            queue,
            renamed: AtomicU64::new(0),
            access,
            is_claiming,
            subscription: Arc::default(),
            changing: tokio::sync::Mutex::default(),
            closed: AtomicBool::new(false),
        }
    }

    /// Returns the current name of the queue.
    fn queue(&self) -> Cow<'_, str> {
        match self.renamed.load(Ordering::Relaxed) {
            0 => Cow::Borrowed(&self.queue),
            number => Cow::Owned(format!("{}.{number}", self.queue)),
        }
    }

    /// Returns the subscription, or `None` if its channel is closed.
    fn lock(&self) -> MutexGuard<'_, Option<Subscription>> {
        let mut subscription = self.subscription.lock().unwrap_or_else(PoisonError::into_inner);
        subscription.take_if(|open| !open.channel.status().connected());
        subscription
    }

    /// Runs `work` on the channel of a delivery. Returns `Stale` if the delivery is settled, or its channel is closed, or
    /// the broker has ended the consumer.
    fn with<T>(&self, token: &Token, work: impl FnOnce(&mut Subscription) -> T) -> Result<T> {
        let mut subscription = self.lock();
        if let Some(open) = &mut *subscription
            && open.has(token)
            && !open.has_ended()
        {
            return Ok(work(open));
        }
        Err(Error::new(ErrorKind::Stale, "settle"))
    }

    /// Starts a consumer to which the broker pushes up to `limit` unsettled messages.
    pub(super) async fn subscribe(&self, limit: usize) -> Result<()> {
        let open = self.lock().as_ref().map(|open| open.channel.clone());
        let limit = limit.min(u16::MAX.into());
        if limit == 0 {
            return Ok(()); // 0 would mean no limit
        }
        let (channel, new) = match open {
            Some(channel) => (channel, None),
            None => {
                let channel = self.shared.consuming.channel().await?;
                // If the consumer does not start in time, dropping this value closes the channel. Otherwise, lapin
                // would start the consumer later.
                (channel.clone(), Some(Subscription::new(channel, &self.subscription)))
            }
        };
        let is_claiming = self.is_claiming.load(Ordering::Relaxed);
        let operation = if is_claiming { "claim" } else { "receive" };
        let consumer = self.shared.consuming.answer(operation, self.consume(&channel, limit)).await;
        let consumer = consumer.map_err(|error| {
            if error.kind() == ErrorKind::AlreadyClaimed && matches!(self.access, Access::Subscribed(_)) {
                // The name belongs to the lost connection for as long as a node of the cluster is down.
                self.renamed.fetch_add(1, Ordering::Relaxed);
            }
            let is_transient = error.is_transient() || !is_claiming;
            error.with_context("queue", &self.queue).with_transient(is_transient)
        })?;
        self.is_claiming.store(false, Ordering::Relaxed);
        let mut subscription = self.lock();
        if new.is_some() {
            *subscription = new;
        }
        if let Some(subscription) = &mut *subscription {
            subscription.start(consumer, limit);
        }
        Ok(())
    }

    async fn consume(&self, channel: &Channel, limit: usize) -> lapin::Result<Consumer> {
        let (name, arguments) = (self.queue(), FieldTable::default);
        let queue = || (&*name).into();
        channel.basic_qos(limit as u16, BasicQosOptions::default()).await?;
        let exclusive = !matches!(self.access, Access::Shared);
        if exclusive {
            let options = QueueDeclareOptions { exclusive, ..QueueDeclareOptions::default() };
            channel.queue_declare(queue(), options, arguments()).await?;
        }
        if let Access::Subscribed(topic) = &self.access {
            let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
            let exchange = || topic.as_str().into();
            channel.exchange_declare(exchange(), ExchangeKind::Fanout, options, arguments()).await?;
            channel.queue_bind(queue(), exchange(), "".into(), Default::default(), arguments()).await?;
        }
        // An exclusive queue still accepts other consumers of the same connection.
        let options = BasicConsumeOptions { exclusive, ..BasicConsumeOptions::default() };
        channel.basic_consume(queue(), "".into(), options, arguments()).await
    }

    /// Closes the channel, and deletes an exclusive queue.
    async fn end(&self) -> Result<()> {
        let exclusive = !matches!(self.access, Access::Shared);
        if exclusive && self.lock().is_none() && self.shared.consuming.current().is_some() {
            let _ = self.subscribe(1).await; // The queue outlives its channel, but not its connection.
        }
        let Some(mut subscription) = self.lock().take() else { return Ok(()) };
        subscription.resume_acks();
        let channel = &subscription.channel;
        if exclusive {
            let (queue, arguments) = (self.queue(), FieldTable::default());
            let options = QueueDeclareOptions { exclusive, ..QueueDeclareOptions::default() };
            // If another queue has the name by now, the broker refuses this, and closes the channel.
            if channel.queue_declare((&*queue).into(), options, arguments).await.is_err() {
                return Ok(());
            }
            let _ = channel.queue_delete((&*queue).into(), Default::default()).await;
        }
        // The reply comes after the broker has processed all earlier acks.
        channel.close(200, "".into()).await.map_err(|error| classify("close", &error))
    }

    async fn change_limit(&self, wanted: usize, limits: Prefetch) -> Result<()> {
        if wanted == 0 {
            self.use_up_credit(|open| limits.ordered && !open.acks.unsettled.is_empty()).await;
            return self.unsubscribe().await; // `flush` requeues the pushed messages, after the older ones
        }
        let now = SystemClock.now();
        let (limit, fetched_at, overflows) = match &*self.lock() {
            Some(open) => (open.total_limit(), open.fetched_at, open.pushed.has_overflow()),
            None => (0, now, false),
        };
        // A new limit needs a new consumer. So it grows by twice the missing number, and shrinks only when most of it is
        // surplus, or when a slow handler leaves messages unused for a while.
        let is_slow = after(fetched_at, LONGEST_SURPLUS) <= now;
        let shrinks = wanted < limit && (wanted <= limit / 4 || is_slow);
        if wanted <= limit && !shrinks && !overflows {
            return Ok(());
        }
        self.use_up_credit(|open| limits.ordered && open.may_have_returns).await;
        self.unsubscribe().await?;
        self.requeue_pushed(if shrinks && !limits.ordered { 0 } else { usize::MAX }).await?;
        let total = if (1..wanted).contains(&limit) { wanted * 2 - limit } else { wanted };
        let earlier = self.lock().as_ref().map_or(0, |open| open.acks.unsettled.len());
        match total.saturating_sub(earlier) {
            // The total cannot grow further. Without the whole limit, each earlier message would need a new consumer.
            1.. if total >= limits.messages => self.subscribe(limits.messages).await,
            missing => self.subscribe(missing).await,
        }
    }

    /// If it `is_needed`, withholds acks until no message is on its way. They resume when the consumer has ended.
    ///
    /// A quorum queue takes back the messages that cross a cancel. They would be out of order with other returned ones.
    async fn use_up_credit(&self, is_needed: impl Fn(&Subscription) -> bool) {
        let withhold = || {
            let mut subscription = self.lock();
            let open = subscription.as_mut().filter(|open| is_needed(open))?;
            open.acks.are_withheld = true;
            Some(open.credit())
        };
        let end = after(SystemClock.now(), QUIET * 8);
        while let Some(credit @ 1..) = withhold()
            && SystemClock.now() < end
        {
            if within(&SystemClock, QUIET, self.wait_until(|open| open.credit() != credit)).await.is_none() {
                return;
            }
        }
    }

    /// Ends the consumer, and waits for the messages that are on their way.
    async fn unsubscribe(&self) -> Result<()> {
        let running = self.lock().as_mut().and_then(|open| {
            open.send_acks();
            Some((open.cancel()?, open.channel.clone()))
        });
        if let Some((tag, channel)) = running {
            let cancelled = async {
                channel.basic_cancel(tag, BasicCancelOptions::default()).await?;
                self.wait_until(|open| !open.is_consuming()).await;
                Ok(())
            };
            self.shared.consuming.answer("release", cancelled).await?;
        }
        self.lock().iter_mut().for_each(Subscription::resume_acks);
        Ok(())
    }

    /// Requeues the messages that were pushed but not fetched, except the first `keep` within the limit in bytes.
    async fn requeue_pushed(&self, keep: usize) -> Result<()> {
        let surplus = self.lock().as_mut().map(|open| open.pushed.truncate(keep)).unwrap_or_default();
        let requeued: Vec<_> = surplus.into_iter().map(|token| (token, Action::Requeue)).collect();
        self.settle(&requeued).await.map(drop)
    }

    /// Waits until `is_done`, or until the subscription has ended.
    async fn wait_until(&self, is_done: impl Fn(&Subscription) -> bool) {
        poll_fn(|context| {
            self.lock().as_mut().map_or(Poll::Ready(()), |open| open.poll_until(context, &is_done))
        })
        .await;
    }
}

impl Driver for RabbitDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        if let Access::Subscribed(topic) = &self.access { topic } else { &self.queue }
    }

    fn system(&self) -> &'static str {
        "rabbitmq"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
    }

    async fn fetch(&self, max: usize) -> Result<Vec<(Message, Token)>> {
        self.fetch_within(max, usize::MAX).await
    }

    async fn fetch_within(&self, max: usize, bytes: usize) -> Result<Vec<(Message, Token)>> {
        let mut subscription = self.lock();
        let Some(open) = &mut *subscription else {
            return Err(Error::new(ErrorKind::Disconnected, "receive"));
        };
        if let Some(error) = open.collect().cloned() {
            // Closes the channel. The broker may have requeued its deliveries already.
            *subscription = None;
            return Err(error.with_context("queue", &self.queue));
        }
        open.fetched_at = SystemClock.now();
        Ok(open.pushed.fetch(max, bytes))
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        Ok(self.settle_batch(batch).await)
    }

    async fn wait(&self) {
        self.wait_until(|open| !open.pushed.is_empty()).await;
    }

    fn is_lost(&self, token: &Token) -> bool {
        self.with(token, |_| ()).is_err()
    }

    async fn prefetch_within(&self, count: usize, limits: Prefetch) -> Result<()> {
        let _guard = self.changing.lock().await;
        // Closes the channel. A new consumer on it would hide that the broker has taken messages back.
        self.lock().take_if(Subscription::has_ended);
        let changed = self.change_limit(count, limits).await;
        if let Some(open) = &mut *self.lock() {
            open.pushed.set_limit(limits);
            open.is_ordered = limits.ordered;
        }
        if self.closed.load(Ordering::Relaxed) {
            return self.end().await; // the engine did not wait for this call
        }
        if changed.is_err() {
            // Closes the channel, so that the broker requeues the messages that it has pushed.
            *self.lock() = None;
        }
        changed
    }

    async fn flush(&self) -> Result<()> {
        let _guard = self.changing.lock().await;
        if self.lock().as_ref().is_some_and(|open| !open.is_consuming()) {
            self.requeue_pushed(0).await?;
        }
        let channel = self.lock().as_mut().map(|open| {
            open.send_acks();
            open.channel.clone()
        });
        let Some(channel) = channel else { return Ok(()) };
        // The reply comes after the broker has processed all earlier frames. Each consumer sets this limit again.
        self.shared.consuming.answer("release", channel.basic_qos(1, BasicQosOptions::default())).await
    }

    async fn close(&self) -> Result<()> {
        self.closed.store(true, Ordering::Relaxed);
        let _guard = self.changing.lock().await;
        self.end().await
    }
}
