//! A channel with a consumer: collects the messages that the broker pushes, and sends acks in groups.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use futures::{FutureExt, StreamExt};
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicNackOptions};
use lapin::types::ShortString;
use lapin::{Channel, Consumer};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::acks::Acks;
use super::connection::classify;
use super::message::{is_requeued_as_copy, received};
use crate::clock::{Clock, SystemClock};
use crate::drivers::common::pushed::Pushed;
use crate::error::{Error, ErrorKind};
use crate::message::Message;

/// Acks wait for others, so that one frame acks many. They are sent after this time, or when they are a quarter of the
/// messages that the broker may push.
const ACK_DELAY: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub(super) struct Token {
    pub(super) generation: u64,
    pub(super) tag: u64,
    /// The copy to publish instead of a requeue. See [`is_requeued_as_copy`].
    pub(super) requeue_as: Option<Message>,
}

enum Deliveries {
    /// No messages are wanted.
    Stopped,
    Running(Consumer),
    /// The consumer ends after the messages that are on their way.
    Cancelled(Consumer),
    /// The broker has ended the consumer. The channel may stay open, so its status does not show this.
    Ended(Error),
}

pub(super) struct Subscription {
    /// Distinguishes channels, because tags start again on each.
    generation: u64,
    pub(super) channel: Channel,
    /// Has the tags of `pushed`, too.
    pub(super) acks: Acks,
    pub(super) pushed: Pushed<Token>,
    /// The time of the last fetch.
    pub(super) fetched_at: Instant,
    deliveries: Deliveries,
    /// The number of unsettled messages that the broker may push to this consumer.
    limit: usize,
    /// The last tag of earlier consumers. Their messages do not count towards `limit`.
    before: u64,
    /// True if the source keeps the order of its messages.
    pub(super) is_ordered: bool,
    /// False if the last message was a first delivery. The queue delivers returned messages before those.
    pub(super) may_have_returns: bool,
    signals: Arc<Signals>,
    _tending: AbortOnDropHandle<()>,
}

/// The tasks that a pushed message wakes.
#[derive(Default)]
struct Signals {
    /// True if the consumer must be polled. Each settlement asks whether it has ended, and polling is slow.
    has_news: AtomicBool,
    fetching: AtomicWaker,
    tending: Notify,
}

impl Wake for Signals {
    fn wake(self: Arc<Self>) {
        self.has_news.store(true, Ordering::SeqCst);
        self.fetching.wake();
        self.tending.notify_one();
    }
}

impl Subscription {
    pub(super) fn new(channel: Channel, place: &Arc<Mutex<Option<Self>>>) -> Self {
        static GENERATIONS: AtomicU64 = AtomicU64::new(1);
        let signals = Arc::<Signals>::default();
        let tending = tend(Arc::downgrade(place), Arc::clone(&signals));
        Self {
            generation: GENERATIONS.fetch_add(1, Ordering::Relaxed),
            channel,
            acks: Acks::default(),
            pushed: Pushed::new(),
            fetched_at: SystemClock.now(),
            deliveries: Deliveries::Stopped,
            limit: 0,
            before: 0,
            is_ordered: false,
            may_have_returns: true,
            signals,
            _tending: AbortOnDropHandle::new(tokio::spawn(tending)),
        }
    }

    pub(super) fn start(&mut self, consumer: Consumer, limit: usize) {
        (self.deliveries, self.limit) = (Deliveries::Running(consumer), limit);
        self.send_acks();
        self.before = self.acks.unsettled.last().copied().unwrap_or(0);
        self.signals.wake_by_ref();
    }

    /// Expects the end of the consumer. Returns the tag to cancel, or `None` if no consumer runs.
    pub(super) fn cancel(&mut self) -> Option<ShortString> {
        let (deliveries, tag) = match std::mem::replace(&mut self.deliveries, Deliveries::Stopped) {
            Deliveries::Running(consumer) => {
                let tag = consumer.tag();
                (Deliveries::Cancelled(consumer), Some(tag))
            }
            other => (other, None),
        };
        self.deliveries = deliveries;
        tag
    }

    pub(super) fn is_consuming(&self) -> bool {
        matches!(self.deliveries, Deliveries::Running(_) | Deliveries::Cancelled(_))
    }

    /// Returns the highest possible number of unsettled messages.
    pub(super) fn total_limit(&self) -> usize {
        match self.is_consuming() {
            true => self.limit + self.acks.unsettled.range(..=self.before).count(),
            false => self.acks.unsettled.len(),
        }
    }

    /// Returns the number of further messages that the broker may push.
    pub(super) fn credit(&self) -> usize {
        if self.is_consuming() { self.limit.saturating_sub(self.acks.open_after(self.before)) } else { 0 }
    }

    /// Moves the messages that have arrived to `pushed`. Returns the error if the broker has ended the consumer.
    pub(super) fn collect(&mut self) -> Option<&Error> {
        if self.signals.has_news.swap(false, Ordering::SeqCst) {
            self.poll_consumer();
        }
        if let Deliveries::Ended(error) = &self.deliveries { Some(error) } else { None }
    }

    fn poll_consumer(&mut self) {
        let waker = Waker::from(Arc::clone(&self.signals));
        while let Deliveries::Running(consumer) | Deliveries::Cancelled(consumer) = &mut self.deliveries
            && let Poll::Ready(next) = consumer.poll_next_unpin(&mut Context::from_waker(&waker))
        {
            match (next, &self.deliveries) {
                (Some(Ok(delivery)), _) => self.accept(delivery),
                (Some(Err(error)), _) => self.deliveries = Deliveries::Ended(classify("receive", &error)),
                (None, Deliveries::Cancelled(_)) => self.deliveries = Deliveries::Stopped,
                (None, _) => {
                    let text = "the broker ended the consumer; was the queue deleted?";
                    let error = Error::new(ErrorKind::Disconnected, "receive").with_message(text);
                    self.deliveries = Deliveries::Ended(error);
                }
            }
        }
    }

    fn accept(&mut self, delivery: Delivery) {
        self.may_have_returns = delivery.redelivered;
        let (tag, message) = (delivery.delivery_tag, received(delivery));
        self.acks.unsettled.insert(tag);
        let requeue_as = is_requeued_as_copy(&message).then(|| message.clone());
        self.pushed.push(message, Token { generation: self.generation, tag, requeue_as });
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.collect().is_some()
    }

    /// Waits until `is_done`, or until the broker has ended the consumer.
    pub(super) fn poll_until(&mut self, context: &Context<'_>, is_done: impl Fn(&Self) -> bool) -> Poll<()> {
        self.signals.fetching.register(context.waker());
        if self.has_ended() || is_done(self) { Poll::Ready(()) } else { Poll::Pending }
    }

    pub(super) fn has(&self, token: &Token) -> bool {
        self.generation == token.generation && self.acks.unsettled.contains(&token.tag)
    }

    /// Sends the acks that wait, after [`ACK_DELAY`] or earlier.
    pub(super) fn send_acks_soon(&mut self) {
        if self.acks.unsent.len() * 4 >= self.limit {
            self.send_acks();
        } else {
            self.signals.tending.notify_one();
        }
    }

    /// Sends the acks that wait. Frames must be queued in the order of their tags, so the caller holds the lock.
    pub(super) fn send_acks(&mut self) {
        for (tag, multiple) in self.acks.frames() {
            // The first poll queues the frame. The broker does not reply.
            let _ = self.channel.basic_ack(tag, BasicAckOptions { multiple }).now_or_never();
        }
    }

    pub(super) fn resume_acks(&mut self) {
        self.acks.are_withheld = false;
        self.send_acks();
    }

    pub(super) fn requeue(&mut self, tag: u64) {
        let options = BasicNackOptions { requeue: true, multiple: false };
        let _ = self.channel.basic_nack(tag, options).now_or_never();
        self.acks.unsettled.remove(&tag);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.resume_acks();
        // lapin cancels a dropped consumer in the background, unless its channel is closing. The broker ends the
        // connection if the cancel arrives after the close.
        let _ = self.channel.close(200, "".into()).now_or_never();
        self.signals.fetching.wake();
    }
}

/// Sends acks once they have waited for [`ACK_DELAY`]. Collects messages, because lapin buffers them without a limit.
async fn tend(subscription: Weak<Mutex<Option<Subscription>>>, signals: Arc<Signals>) {
    loop {
        signals.tending.notified().await;
        SystemClock.sleep(ACK_DELAY).await;
        let Some(subscription) = subscription.upgrade() else { return };
        if let Some(subscription) = &mut *subscription.lock().unwrap_or_else(PoisonError::into_inner) {
            subscription.send_acks();
            subscription.collect();
        }
    }
}
