//! The state of one channel of a source: its consumers, the messages that the broker has pushed, and the pending acks.
//!
//! The [driver](super::driver) sends the commands that have a reply, such as `basic.consume`. No method here waits, so
//! all can run under the mutex of the [`Slot`]. A delivery passes these steps:
//!
//! 1. lapin buffers it, and wakes the [`Signals`].
//! 2. [`Subscription::collect`] converts it, records its tag in `acks` as unsettled, and appends it to `pushed`.
//! 3. The driver takes it from `pushed` for the engine, together with a [`Token`].
//! 4. It is settled. A nack is sent at once, and an ack waits briefly to share a frame with others.
//!
//! Dropping the subscription closes the channel. The broker then requeues all unsettled deliveries, and a quorum queue
//! counts that towards their delivery limit.
//!
//! The terms of this file:
//!
//! - The *source* is what the program reads. It outlives its channels, and the *engine* fetches its messages.
//! - A *consumer* is an AMQP consumer. Its prefetch is fixed, so the driver replaces it when the [`Planner`] chooses
//!   another.
//! - The *credit* is the number of further messages that the broker may push. Each ack that is sent adds one, so the driver
//!   *withholds* acks to stop the deliveries without a cancel.
//! - A *return* is a message that the broker delivers again, after a requeue or a closed channel.
//! - The *failures* of a message, or its *crash count*, are its `unsettled_deliveries`: the deliveries that have ended
//!   without a settlement. A `QueueConsumer` uses that count to isolate a poison message, and finally to dead-letter it.
//! - A *copy* is a delivery that the driver publishes again and then acks, where a requeue would do harm.
//! - A *keyed* queue is a quorum queue with a single active consumer, which must keep the messages of each key in order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use futures::{FutureExt, StreamExt};
use lapin::Consumer;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicNackOptions, BasicQosOptions};
use lapin::types::ShortString;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::acks::{Acks, Burst};
use super::consumer_mode::ConsumerMode;
use super::log_growth::LogGrowth;
use super::planner::{LastTimeout, Planner, Situation};
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::errors::{classify, is_outage};
use crate::drivers::rabbitmq::inspect::profile::{Profile, is_requeued_as_copy};
use crate::drivers::rabbitmq::message::{broker_count, received};
use crate::drivers::rabbitmq::rules::ReadFrom;
use crate::drivers::rabbitmq::rules::late_returns::LateReturns;
use crate::drivers::rabbitmq::rules::pushed::Pushed;
use crate::engine::log;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Cause, Destination};

/// Acks wait for others, so that one frame acks many. They are sent after this time, or when they are a quarter of the
/// messages that the broker may push.
const ACK_DELAY: Duration = Duration::from_millis(5);

/// The idle time after which the message that an [anchor](Subscription::is_anchored) holds is requeued.
const ANCHOR_TIMEOUT: Duration = Duration::from_secs(3);

/// The highest crash count (`unsettled_deliveries`) that a message reports if an earlier message of its channel may
/// have caused the crashes. At this count, a `QueueConsumer` handles the message alone, but does not dead-letter it.
const MAX_SHARED_FAILURES: u32 = Message::SUSPICIOUS;

/// Identifies a delivery for its settlement. It is valid only while its subscription [has](Subscription::has) it.
#[derive(Clone)]
pub(in crate::drivers::rabbitmq) struct Token {
    /// The subscription that has received the message.
    pub(super) generation: u64,
    /// The AMQP delivery tag.
    pub(super) tag: u64,
    /// The number of the consumer that has received the message, or 0 after `basic.get`.
    pub(super) consumer: u64,
    /// A clone of the message, if `basic.nack` could break the order or exhaust the delivery limit. A requeue then
    /// [restores](Subscription::restore) the message in this process, or publishes a copy. `None` if a nack is safe.
    pub(super) kept: Option<Message>,
    /// True for a copy that came through the default exchange, and so with another routing key than the original.
    /// The driver does not reject such a dead letter if the broker would route it by that key.
    pub(super) is_rerouted: bool,
    /// True if the message is redelivered, no requeue of this source explains that, and the broker has not counted it.
    /// It may have been in flight when a process crashed.
    /// `driver/crashes.rs` decides whether to count that crash.
    pub(super) is_returned_by_other: bool,
}

/// How the queue treats deliveries. The driver derives this from the queue's [`Profile`] when it opens the channel.
#[derive(Clone, Copy)]
pub(super) struct QueueRules {
    /// The delivery count from which a copy replaces a requeue. See [`is_requeued_as_copy`].
    pub(super) safe_requeues: u32,
    /// The delivery count at which the broker dead-letters a message that returns. See [`Profile::dead_letter_limit`].
    pub(super) dead_letter_limit: Option<i64>,
    /// True if the queue is itself a dead-letter queue.
    pub(super) has_dead_letters: bool,
    /// True on LavinMQ, where even a queue that passes for a classic one may set `x-delivery-count`. In a classic queue
    /// on RabbitMQ, that header comes from the publisher.
    pub(super) may_count_deliveries: bool,
    /// True if the broker has revealed the queue's arguments to this user.
    pub(super) sees_arguments: bool,
    /// True if a `basic.cancel` from the broker can mean that `consumer_timeout` was exceeded.
    pub(super) cancels_late_consumers: bool,
    /// True if the queue frees no disk space behind its oldest unsettled message.
    pub(super) keeps_log: bool,
    /// True for a keyed queue on RabbitMQ 4.3 or later, where a policy can delay requeued messages and so break the
    /// order.
    pub(super) checks_late_returns: bool,
}

/// A consumer on the channel.
struct ConsumerEntry {
    consumer: Consumer,
    /// Unique within the channel, and above 0. Each [`Token`] of this consumer has it.
    number: u64,
    /// True if the source has cancelled the consumer. It ends without an error, after the messages that are in transit.
    is_cancelled: bool,
    has_delivered: bool,
}

/// Holds the current subscription of a source, if there is one.
///
/// The driver, its watchdog and the background task share it through one mutex, which is never held across an `await`.
pub(super) enum Slot {
    /// No channel is open. Keeps the last exceeded `consumer_timeout`, so that the next channel starts with a lower
    /// prefetch.
    Empty(Option<LastTimeout>),
    Open(Box<Subscription>),
}

impl Slot {
    /// Returns the subscription, if there is one. It opens nothing, and the broker may have ended the result.
    pub(super) fn open(&mut self) -> Option<&mut Subscription> {
        match self {
            Self::Empty(_) => None,
            Self::Open(open) => Some(open),
        }
    }

    /// Empties the slot. Dropping the result closes the channel, so the broker requeues its messages.
    pub(super) fn take(&mut self) -> Option<Box<Subscription>> {
        let timeout = self.last_timeout();
        match std::mem::replace(self, Self::Empty(timeout)) {
            Self::Empty(_) => None,
            Self::Open(open) => Some(open),
        }
    }

    /// Closes the channel, and returns the planner for the next one.
    pub(super) fn next_planner(&mut self, mode: ConsumerMode) -> Planner {
        self.close();
        Planner::new(mode, self.last_timeout(), SystemClock.now())
    }

    pub(super) fn close(&mut self) {
        drop(self.take());
    }

    /// Returns true if the most recently lost subscription was ended by `consumer_timeout`.
    pub(super) fn has_timed_out(&mut self) -> bool {
        match self {
            Self::Empty(timeout) => timeout.is_some_and(|timeout| timeout.is_last_loss),
            Self::Open(open) => {
                if open.has_ended() {
                    open.has_timed_out()
                } else {
                    open.planner.follows_timeout()
                }
            }
        }
    }

    /// Returns what the next channel must know about an exceeded `consumer_timeout`, on this channel or an earlier one.
    fn last_timeout(&mut self) -> Option<LastTimeout> {
        match self {
            Self::Empty(timeout) => *timeout,
            Self::Open(open) => {
                let has_timed_out = open.has_timed_out();
                open.planner.last_timeout(has_timed_out, &open.acks)
            }
        }
    }
}

/// The id and the attempt of each delivery that has reached the delivery limit, by its tag. Some may be settled
/// already.
///
/// Closing the channel dead-letters the unsettled ones, which must be logged. That is rare: a requeue does not count
/// since RabbitMQ 4.3, and before that, a copy replaces the message in time. But if the copy is refused, the message
/// stays unsettled until the channel closes.
#[derive(Default)]
struct LastDeliveries(BTreeMap<u64, (String, u32)>);

impl LastDeliveries {
    fn insert(&mut self, tag: u64, message: &Message, acks: &Acks) {
        // Settled ones are removed here, so that an ack costs nothing more.
        if self.0.len() > 2 * acks.unsettled.len() {
            self.0.retain(|tag, _| acks.unsettled.contains_key(tag));
        }
        self.0.insert(tag, (message.id().to_owned(), message.attempt()));
    }

    /// Logs the unsettled ones, after their channel has closed.
    fn log_unsettled(&self, queue: &str, destination: &Destination, acks: &Acks) {
        let cause = Cause::new("delivery_limit").with_detail(
            "the message reached the queue's delivery limit when the source closed without settling it",
        );
        for (_, (id, attempt)) in self.0.iter().filter(|(tag, _)| acks.unsettled.contains_key(tag)) {
            log::dead_lettered(queue, destination, id, *attempt, &cause);
        }
    }
}

/// A channel with its consumers and its unsettled deliveries.
///
/// - Each delivery in `pushed`, and each one that the engine holds, is unsettled in `acks`. A tag must be settled only
///   once, and only on its own channel, or the broker closes the channel. So check [`has`](Self::has) first.
/// - Deliveries are [accepted](Self::accept) in the order of their tags. Otherwise, an ack with `multiple` could cover
///   a delivery that `acks` has not seen yet, and that message would be lost.
/// - `ended` never returns to `None`. Once it is set, the broker may have requeued the deliveries, so the driver
///   reports their settlements as `Stale`, and opens a new channel.
///
/// Its state follows from several fields:
///
/// | state | sign | entered by |
/// |---|---|---|
/// | idle | no `consumers` | `new`, or the end of the last cancelled consumer |
/// | starting a consumer | `is_starting` | `begin_consumer`. It lasts until `add`, or an error closes the channel |
/// | consuming | the planner's limit is above 0 | `add`, after which the driver tells the planner the limit |
/// | anchored | one consumer, and the planner's limit is 0 | `add` for the anchor, and `cancel` for the others |
/// | ended | `ended` | `collect`, from any state |
///
/// The first consumer in the mode `AnchoredOrFixed` counts as an anchor, too, until the test of the queue has decided.
///
/// An open source changes its consumers only under its `changing` lock. But it releases the slot while it waits for the
/// broker, so fetches, settlements and the background task can run between `begin_consumer` and `add`, and during a
/// cancel.
pub(super) struct Subscription {
    /// Distinguishes channels, because tags start again on each.
    generation: u64,
    /// Only this subscription consumes and settles on it.
    pub(super) channel: Channel,
    /// The unsettled tags, including those of `pushed`, and the acks that are not sent yet.
    pub(super) acks: Acks,
    /// The messages that have arrived, and that the engine has not fetched.
    pub(super) pushed: Pushed<Token>,
    /// The deliveries that the broker dead-letters if the channel closes.
    last_deliveries: LastDeliveries,
    /// Notices that a keyed queue redelivers out of order.
    late_returns: LateReturns,
    /// Estimates the disk space that the oldest unsettled message keeps the queue from freeing.
    log_growth: LogGrowth,
    /// The crash count of the last message that arrived, before `accept` has capped it.
    last_failures: Option<u32>,
    /// Decides the prefetch. It must be told of each consumer and each delivery.
    pub(super) planner: Planner,
    /// True while the queue does not reply to the watchdog's probes. Fetches that find no message then fail.
    pub(super) is_silent: bool,
    queue: String,
    pub(super) rules: QueueRules,
    /// The recent settlements, which a quorum queue may still be processing.
    burst: Burst,
    /// Oldest first. There are several only while one replaces another.
    consumers: Vec<ConsumerEntry>,
    /// Set if the broker has closed the channel or ended a consumer. In the second case the channel may stay open, so its
    /// status does not show this.
    ended: Option<Error>,
    /// True while a consumer starts. Its deliveries cannot be read yet, so nothing is collected, to keep the tags in
    /// order.
    is_starting: bool,
    /// The number of messages that this subscription has requeued, and that have not arrived again. It leaves out those
    /// with `is_returned_by_other`, so that they have that flag again when they return.
    ///
    /// It is an estimate: a redelivery does not say who has requeued it, so the next ones are taken to be ours.
    own_returns: usize,
    /// True if the last delivery has brought `own_returns` to 0. Requeued messages arrive in order, so no earlier one
    /// is left.
    /// An ordered source that stops uses this to tell whether it must warn about the order.
    pub(super) has_own_returns_back: bool,
    limit_warning: Once,
    /// The number of messages that have arrived plus that of consumers that have started. It only grows.
    events: u64,
    /// True if the broker has sent `basic.cancel` for a consumer, which gives no reason.
    is_cancelled: bool,
    signals: Arc<Signals>,
    _background_task: AbortOnDropHandle<()>,
}

/// The waker that lapin calls when a consumer has a delivery or has ended. It passes that on to both tasks below.
#[derive(Default)]
struct Signals {
    /// True if the consumers must be polled. Each settlement asks whether they have ended, and polling is slow.
    needs_poll: AtomicBool,
    /// The task in [`Subscription::poll_until`]. Only one can wait at a time.
    fetching: AtomicWaker,
    /// Wakes [`run_background_task`].
    background: Notify,
}

impl Wake for Signals {
    fn wake(self: Arc<Self>) {
        self.needs_poll.store(true, Ordering::SeqCst);
        self.fetching.wake();
        self.background.notify_one();
    }
}

impl Subscription {
    /// Creates a subscription without consumers, and starts its background task. The caller must store it in `place`,
    /// through which that task finds it.
    pub(super) fn new(
        channel: Channel,
        queue: String,
        rules: QueueRules,
        planner: Planner,
        place: &Arc<Mutex<Slot>>,
    ) -> Self {
        static GENERATIONS: AtomicU64 = AtomicU64::new(1);
        let signals = Arc::<Signals>::default();
        let background = run_background_task(Arc::downgrade(place), Arc::clone(&signals));
        Self {
            generation: GENERATIONS.fetch_add(1, Ordering::Relaxed),
            channel,
            queue,
            acks: Acks::default(),
            pushed: Pushed::new(),
            last_deliveries: LastDeliveries::default(),
            late_returns: LateReturns::default(),
            log_growth: LogGrowth::default(),
            last_failures: None,
            planner,
            is_silent: false,
            rules,
            burst: Burst::default(),
            consumers: Vec::new(),
            ended: None,
            is_starting: false,
            own_returns: 0,
            has_own_returns_back: false,
            limit_warning: Once::new(),
            events: 0,
            is_cancelled: false,
            signals,
            _background_task: AbortOnDropHandle::new(tokio::spawn(background)),
        }
    }

    /// Stops collecting messages until [`add`](Self::add). Returns the channel on which to start the consumer.
    pub(super) fn begin_consumer(&mut self) -> Channel {
        self.is_starting = true;
        self.channel.clone()
    }

    /// Adds a consumer that the broker has confirmed, and resumes collecting. `took` is the time that its start took.
    ///
    /// The pending acks go first, or the planner would count them against the credit of the new consumer.
    pub(super) fn add(&mut self, consumer: Consumer, priority: i32, took: Duration) {
        self.send_acks();
        self.planner.note_consumer(priority, took, &self.acks);
        self.events += 1;
        self.consumers.push(ConsumerEntry {
            consumer,
            number: self.events,
            is_cancelled: false,
            has_delivered: false,
        });
        self.is_starting = false;
        self.signals.wake_by_ref();
    }

    /// Passes the current situation to the planner.
    pub(super) fn plan<T>(
        &mut self,
        profile: &Profile,
        ask: impl FnOnce(&mut Planner, Situation<'_>) -> T,
    ) -> T {
        let situation = Situation {
            profile,
            acks: &self.acks,
            has_pushed: !self.pushed.is_empty(),
            has_overflow: self.pushed.has_overflow(),
            failures: self.failures(),
            now: SystemClock.now(),
        };
        ask(&mut self.planner, situation)
    }

    /// Marks all consumers as cancelled, except the one that `stays`. Returns the tags for the caller's `basic.cancel`.
    ///
    /// Call this first, or the end of those consumers is taken for a cancel by the broker.
    pub(super) fn cancel(&mut self, stays: Option<&ShortString>) -> Vec<ShortString> {
        let mut tags = Vec::new();
        for ConsumerEntry { consumer, is_cancelled, .. } in &mut self.consumers {
            if stays != Some(&consumer.tag()) && !std::mem::replace(is_cancelled, true) {
                tags.push(consumer.tag());
            }
        }
        tags
    }

    /// Returns the number of consumers. A cancelled one counts until `collect` has read its last delivery.
    pub(super) fn consumers(&self) -> usize {
        self.consumers.len()
    }

    /// Returns true if the only consumer is an anchor: one with a prefetch of 1 and the lowest priority, which only
    /// keeps the broker from deleting an auto-delete or expiring queue.
    pub(super) fn is_anchored(&self) -> bool {
        !self.planner.is_consuming() && self.consumers.len() == 1
    }

    /// Returns the consumer tag of the oldest consumer.
    pub(super) fn oldest_tag(&self) -> Option<ShortString> {
        self.consumers.first().map(|oldest| oldest.consumer.tag())
    }

    pub(super) fn newest_has_delivered(&self) -> bool {
        self.consumers.last().is_some_and(|newest| newest.has_delivered)
    }

    /// Returns a value, only for comparing, that changes when a message arrives or a consumer starts. `None` if the
    /// source is not consuming.
    pub(super) fn progress(&mut self) -> Option<(u64, u64)> {
        (!self.has_ended() && self.planner.is_consuming() && !self.consumers.is_empty())
            .then_some((self.generation, self.events))
    }

    /// Returns the number of further messages that the broker may push.
    pub(super) fn credit(&self) -> usize {
        self.planner.credit(&self.acks)
    }

    /// Moves the messages that have arrived to `pushed`. Returns the error if the broker has ended a consumer or closed the
    /// channel.
    pub(super) fn collect(&mut self) -> Option<&Error> {
        if let Some(refusal) = self.channel.refusal() {
            return Some(self.ended.insert(classify("receive", &refusal)));
        }
        if !self.is_starting && self.signals.needs_poll.swap(false, Ordering::SeqCst) {
            let mut arrived = Vec::new();
            // With several consumers, only a round that finds nothing shows that no earlier tag is missing.
            while self.poll_consumers(&mut arrived) && self.consumers.len() > 1 {}
            arrived.sort_by_key(|(delivery, _)| delivery.delivery_tag);
            arrived.into_iter().for_each(|(delivery, consumer)| self.accept(delivery, consumer));
        }
        self.ended.as_ref()
    }

    /// Appends the deliveries that lapin has buffered to `arrived`, each with the number of its consumer. Returns true if
    /// there were any.
    ///
    /// Forgets consumers that have ended, and sets `ended` unless this source has cancelled them.
    fn poll_consumers(&mut self, arrived: &mut Vec<(Delivery, u64)>) -> bool {
        let (waker, before) = (Waker::from(Arc::clone(&self.signals)), arrived.len());
        self.consumers.retain_mut(|ConsumerEntry { consumer, number, is_cancelled, has_delivered }| {
            self.ended = Some(loop {
                match consumer.poll_next_unpin(&mut Context::from_waker(&waker)) {
                    Poll::Pending => return true,
                    Poll::Ready(Some(Ok(delivery))) => {
                        *has_delivered = true;
                        arrived.push((delivery, *number));
                    }
                    Poll::Ready(Some(Err(error))) => break classify("receive", &error),
                    Poll::Ready(None) if *is_cancelled => return false,
                    Poll::Ready(None) => {
                        // The entry's `is_cancelled` means a cancel by this source, and the subscription's one by the
                        // broker.
                        self.is_cancelled = true;
                        let text = match self.rules.cancels_late_consumers && !self.planner.turns_timeout_off() {
                            true => {
                                "the broker cancelled the consumer; either a message was not settled within \
                                 `consumer_timeout`, or the queue is deleted or unavailable"
                            }
                            false => "the broker cancelled the consumer, because the queue is deleted or unavailable",
                        };
                        break Error::new(ErrorKind::Disconnected, "receive").with_message(text);
                    }
                }
            });
            false
        });
        arrived.len() > before
    }

    /// Returns the highest crash count that a pushed message can have, or `None` before the first one arrives.
    ///
    /// Requeued messages come first, so those that are still in transit have no higher count than the last one.
    pub(super) fn failures(&self) -> Option<u32> {
        self.pushed.first().map(Message::unsettled_deliveries).max(self.last_failures)
    }

    /// Records a delivery as unsettled, and appends it to `pushed`. `consumer` is 0 for the result of `basic.get`.
    pub(super) fn accept(&mut self, delivery: Delivery, consumer: u64) {
        let QueueRules { safe_requeues, has_dead_letters, .. } = self.rules;
        let mode = self.planner.mode();
        self.events += 1;
        self.planner.note_delivery(delivery.delivery_tag, delivery.redelivered);
        let is_redelivered = delivery.redelivered;
        let (tag, is_direct) = (delivery.delivery_tag, delivery.exchange.as_str().is_empty());
        let counted = broker_count(&delivery);
        // The broker dead-letters this message if its channel closes before it is settled.
        let is_last = self.rules.dead_letter_limit.is_some_and(|limit| counted >= limit);
        let mut message = received(delivery, ReadFrom { queue: &self.queue, has_dead_letters });
        if self.rules.keeps_log {
            self.log_growth.note_delivery(message.body().len());
        }
        self.late_returns.note_delivery(&message, is_redelivered);
        if is_last {
            self.last_deliveries.insert(tag, &message, &self.acks);
        }
        // Other replicas take most requeued messages, so `own_returns` can be too high. A message that is requeued as a
        // copy never counts as one of ours.
        let is_own_return =
            is_redelivered && self.own_returns > 0 && !is_requeued_as_copy(&message, safe_requeues);
        self.own_returns -= usize::from(is_own_return);
        self.has_own_returns_back = is_own_return && self.own_returns == 0;
        // LavinMQ has counted this redelivery itself, so the driver must not count a crash for it again.
        let is_counted = self.rules.may_count_deliveries && counted > 0;
        if is_counted && !self.rules.sees_arguments {
            self.warn_about_hidden_limit();
        }
        let is_returned_by_other = is_redelivered && !is_own_return && !is_counted;
        self.last_failures = Some(message.unsettled_deliveries());
        // Caps the reported crash count where the message may be innocent, so that it is not dead-lettered as poison.
        let max_failures = match mode {
            // A fixed consumer keeps its prefetch, so each crash counts against all its messages. The poison message
            // soon becomes the first of a channel (tag 1), so only that one may report a higher count.
            ConsumerMode::Fixed | ConsumerMode::Keyed if tag > 1 => MAX_SHARED_FAILURES,
            // On a keyed queue, each deploy raises the count. A `QueueConsumer` behind a wrapper of the source may not
            // know that, so the count stays below the level at which it would dead-letter the message.
            ConsumerMode::Keyed => Message::PRIME_SUSPECT - 1,
            _ => u32::MAX,
        };
        if message.unsettled_deliveries() > max_failures {
            message = message.with_unsettled_deliveries(max_failures);
        }
        // A fixed consumer requeues within this process, and `AnchoredOrFixed` may turn out to be one. A copy needs the
        // message, too.
        let is_kept = mode.is_fixed()
            || mode == ConsumerMode::AnchoredOrFixed
            || is_requeued_as_copy(&message, safe_requeues);
        let (kept, is_rerouted) = (is_kept.then(|| message.clone()), is_direct && message.route().is_some());
        self.acks.deliver(tag);
        self.pushed.push(
            message,
            Token { generation: self.generation, tag, consumer, kept, is_rerouted, is_returned_by_other },
        );
    }

    /// Warns once of an unknown delivery limit. LavinMQ counts deliveries only in a queue that has a limit.
    fn warn_about_hidden_limit(&self) {
        self.limit_warning.call_once(|| {
            tracing::warn!(
                target: LOG, queue = self.queue,
                "windlass cannot read the queue's delivery limit; if the limit is low, a few crashes can make the \
                 broker drop healthy messages, so make sure that it is above 5 (see `docs/reference/rabbitmq.md`)"
            )
        });
    }

    /// Returns true if the broker has ended the consumer because of `consumer_timeout`.
    fn has_timed_out(&mut self) -> bool {
        let Some(error) = self.collect() else { return false };
        let text = Chain(error).to_string();
        // The broker either closes the channel with this text, or, from RabbitMQ 4.3 on, cancels the consumer without a
        // reason. Such a cancel is taken for a timeout whenever one is possible.
        text.contains("delivery acknowledgement") && text.contains(" timed out")
            || self.is_cancelled && self.rules.cancels_late_consumers && !self.planner.turns_timeout_off()
    }

    /// Returns a future that ends when the broker has processed all earlier frames of the channel.
    ///
    /// Its command repeats the current prefetch, because LavinMQ applies it to running consumers, too.
    pub(super) fn round_trip(&self, operation: &'static str) -> impl Future<Output = Result<()>> + use<> {
        let channel = self.channel.clone();
        // 0 would mean no limit.
        let prefetch = self.planner.limit().max(1) as u16;
        async move { channel.call(operation, channel.basic_qos(prefetch, BasicQosOptions::default())).await }
    }

    /// Collects the messages that have arrived, and returns true if the broker has ended a consumer or closed the
    /// channel.
    pub(super) fn has_ended(&mut self) -> bool {
        self.collect().is_some()
    }

    /// Returns true if a keyed queue has redelivered a message after a later one of its key.
    pub(super) fn has_broken_order(&self) -> bool {
        self.rules.checks_late_returns && self.late_returns.is_found()
    }

    /// Returns about how many bytes the queue keeps on disk because of a message that waits here, if they are many.
    pub(super) fn check_log_growth(&mut self) -> Option<u64> {
        self.log_growth.check(&self.acks)
    }

    /// Returns how long to wait for the queue to process the last settlements, before the channel may close.
    pub(super) fn settling_time(&self) -> Option<Duration> {
        // After a long burst, the broker's channel may still hold settlements back, and forgets them if it closes. In a
        // dead-letter queue each one matters: the next redrive or purge ends after the number that the queue reports.
        let must_arrive = self.burst.is_long() || self.rules.has_dead_letters;
        self.burst.time_left(SystemClock.now()).filter(|_| must_arrive)
    }

    /// Logs the messages that the broker has dead-lettered at their delivery limit. Call this after closing the channel.
    pub(super) fn log_last_deliveries(&self, destination: &Destination) {
        self.last_deliveries.log_unsettled(&self.queue, destination, &self.acks);
    }

    /// Waits until `is_done`, or until the broker has ended the consumer.
    pub(super) fn poll_until(&mut self, context: &Context<'_>, is_done: impl Fn(&Self) -> bool) -> Poll<()> {
        self.signals.fetching.register(context.waker());
        if self.has_ended() || is_done(self) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns true if the delivery belongs to this channel, and is not settled yet.
    pub(super) fn has(&self, token: &Token) -> bool {
        self.generation == token.generation && self.acks.unsettled.contains_key(&token.tag)
    }

    /// Sends the pending acks now if they are a quarter of the prefetch. Otherwise, the background task sends them.
    ///
    /// A *gap* is an unsettled tag. One frame acks all tags below it, but each ack behind it needs its own frame. So those
    /// are sent only if they are still many after the others have gone.
    pub(super) fn send_acks_soon(&mut self) {
        let are_many = |open: &Self| open.acks.unsent() * 4 >= open.planner.limit();
        if are_many(self) {
            self.send_acks_before_gap();
        }
        if are_many(self) {
            self.send_acks();
        } else if self.acks.unsent() > 0 {
            self.signals.background.notify_one();
        }
    }

    /// Sends the acks that wait, except those behind a gap that may still close within [`ACK_DELAY`]. Returns the time
    /// at which these are due.
    fn send_due_acks(&mut self) -> Option<Instant> {
        self.send_acks_before_gap();
        let due = after(self.acks.waiting_since()?, ACK_DELAY);
        if SystemClock.now() < due {
            return Some(due);
        }
        self.send_acks();
        None
    }

    /// Sends one frame for the acks below the oldest unsettled tag.
    fn send_acks_before_gap(&mut self) {
        let frame = self.acks.frame_before_gap();
        self.send_frames(frame);
    }

    /// Sends all pending acks, unless they are withheld.
    pub(super) fn send_acks(&mut self) {
        let frames = self.acks.frames();
        self.send_frames(frames);
    }

    /// Sends a `basic.ack` for each pair of a tag and its `multiple` flag. The frames must be queued in the order of
    /// their tags, so this happens without an `await`, under the mutex of the slot.
    fn send_frames(&mut self, acks: impl IntoIterator<Item = (u64, bool)>) {
        let mut frames = 0;
        for (tag, multiple) in acks {
            // The first poll queues the frame. The broker does not reply.
            let _ = self.channel.basic_ack(tag, BasicAckOptions { multiple }).now_or_never();
            frames += 1;
        }
        if frames > 0 {
            self.burst.add(frames, SystemClock.now());
        }
    }

    /// Ends the withholding of acks, with which the driver denies the broker further credit, and sends them.
    pub(super) fn resume_acks(&mut self) {
        self.acks.are_withheld = false;
        self.send_acks();
    }

    /// Returns a delivery to its queue with `basic.nack`, at once.
    fn requeue(&mut self, tag: u64) {
        self.nack(tag, true);
    }

    /// Like [`requeue`](Self::requeue), and expects the redelivery, so that it is not taken for the sign of a crash.
    pub(super) fn requeue_and_expect(&mut self, token: &Token) {
        self.own_returns += usize::from(!token.is_returned_by_other);
        self.has_own_returns_back = false;
        self.requeue(token.tag);
    }

    /// Passes a message to the dead-letter exchange of its queue. Without one, the broker deletes it.
    pub(super) fn reject(&mut self, tag: u64) {
        self.nack(tag, false);
    }

    fn nack(&mut self, tag: u64, requeue: bool) {
        let _ = self.channel.basic_nack(tag, BasicNackOptions { requeue, multiple: false }).now_or_never();
        self.acks.forget(tag);
        self.burst.add(1, SystemClock.now());
    }

    /// Requeues a fetched message within this process: it returns to `pushed`, in the order of its tag, and stays unsettled
    /// for the broker. This has nothing to do with the `restore` module, which declares queues again.
    pub(super) fn restore(&mut self, message: &Message, token: &Token) {
        self.acks.set_in_use(token.tag, false);
        self.pushed.restore(message.clone().into_requeued(), token.clone(), |other| other.tag < token.tag);
        self.signals.fetching.wake();
    }

    /// Requeues the message that an anchor holds while the source is idle. Another consumer can then take it, and the
    /// broker's `consumer_timeout` starts again. A message that is near its delivery limit stays here.
    ///
    /// This requeue is not added to `own_returns`. So if the message comes back to this channel, it either has
    /// `is_returned_by_other`, or is taken for another message that the source has requeued, which then gets that flag.
    fn requeue_anchored_message(&mut self) {
        if !self.is_anchored() || self.pushed.len() != 1 || self.pushed.has_overflow() {
            return;
        }
        for token in self.pushed.truncate(0) {
            match token.kept.as_ref().filter(|kept| is_requeued_as_copy(kept, self.rules.safe_requeues)) {
                Some(message) => self.restore(message, &token),
                None => self.requeue(token.tag),
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The engine subscribes again without an error, so only this line has the broker's reason.
        let messages = self.acks.unsettled.len();
        // A lost connection has its own warning.
        if let Some(error) = self.collect().filter(|error| messages > 0 && !is_outage(error)).cloned() {
            let error = Chain(&error);
            let advice = match self.has_timed_out() {
                true => "; if handlers need longer, raise the broker's `consumer_timeout`",
                false => "",
            };
            tracing::warn!(
                target: LOG, queue = self.queue, messages, error = %Escaped(error),
                "the subscription was lost, so the broker will redeliver the unsettled messages, and some \
                 may be handled twice; windlass resubscribes automatically{}", Escaped(advice)
            );
        }
        // The acks must precede the close, or the broker would redeliver messages that were handled.
        self.resume_acks();
        // lapin cancels a dropped consumer in the background, unless its channel is closing. The broker ends the
        // connection if the cancel arrives after the close.
        let _ = self.channel.close(200, "".into()).now_or_never();
        self.signals.fetching.wake();
    }
}

/// Sends acks once they have waited for [`ACK_DELAY`]. Also collects messages, because lapin buffers them without a
/// limit, and requeues the message of an anchor after [`ANCHOR_TIMEOUT`] without a signal.
///
/// Runs until its subscription is dropped.
async fn run_background_task(slot: Weak<Mutex<Slot>>, signals: Arc<Signals>) {
    // The time at which the acks behind a gap must be sent. While it is set, the task waits for that time, not for a
    // signal.
    let mut due = None;
    loop {
        let is_idle = due.is_none()
            && within(&SystemClock, ANCHOR_TIMEOUT, signals.background.notified()).await.is_none();
        SystemClock.sleep_until(due.take().unwrap_or_else(|| after(SystemClock.now(), ACK_DELAY))).await;
        let Some(slot) = slot.upgrade() else { return };
        if let Some(subscription) = slot.lock().open() {
            due = subscription.send_due_acks();
            subscription.collect();
            if is_idle {
                subscription.requeue_anchored_message();
            }
        }
    }
}
