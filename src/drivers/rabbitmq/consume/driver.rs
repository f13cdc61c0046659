//! Implements [`Driver`] for one queue over AMQP 0-9-1. This file has the state, and each child module one group of
//! methods.
//!
//! | module | job |
//! |---|---|
//! | `consumers` | opens and closes the channel, starts and cancels consumers |
//! | `prefetch` | adapts the prefetch to the engine's demand |
//! | `exclusive` | creates the exclusive queue of `claim` and `subscribe` |
//! | `settle`, `copies`, `dead_letters` | ack, requeue, retry and dead-letter |
//! | `crashes` | counts crashes in a classic queue |
//! | `keyed` | the settings and warnings of a keyed queue |
//! | `check`, `watchdog` | notice a replaced or unresponsive queue |
//!
//! The *engine* is the part of a source that all brokers share. It calls `prefetch` to say how many messages it wants,
//! `wait` until the broker has *pushed* some, `fetch` to take them, and `settle`. To pause, it calls `prefetch` with 0,
//! and then `flush`.
//!
//! - The *subscription* is the current channel with its consumers and unsettled deliveries, and the *slot* holds it.
//! - The *planner* chooses the prefetch, within what the `ConsumerMode` of the queue allows.
//! - The *profile* is the queue's type and arguments, and the broker's version, as far as this user can see them.
//! - The *restorer* (`restore.rs`) declares queues and bindings again after a lost connection.
//!
//! `consume.rs` defines the other terms, such as *credit* and *anchor*.

mod check;
mod consumers;
mod copies;
mod crashes;
mod dead_letters;
mod exclusive;
mod keyed;
mod prefetch;
mod settle;
mod watchdog;

use std::borrow::Cow;
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;

use self::copies::Copies;
use self::crashes::CrashCounter;
use super::consumer_mode::ConsumerMode;
use super::failing_marker::FailingMarker;
use super::planner::{Planner, Situation};
use super::subscription::{Slot, Subscription, Token};
use crate::broker::topology::{QueueSpec, subscriber_stem};
use crate::clock::{Clock, SystemClock};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::errors::is_outage;
use crate::drivers::rabbitmq::facts::dead_letters::DeadLetterPlan;
use crate::drivers::rabbitmq::inspect::profile::Profile;
use crate::drivers::rabbitmq::restore::Registration;
use crate::drivers::rabbitmq::rules::late_returns::out_of_order;
use crate::drivers::rabbitmq::rules::{retry_marker, unanswered};
use crate::engine::{Action, Check, Credit, Driver, EditMarker, Fetch, Findings, RetryStore, SourceFacts};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, SourceOptions};

pub(in crate::drivers::rabbitmq) use self::exclusive::Topic;
pub(in crate::drivers::rabbitmq) use self::keyed::Keys;

/// The consumers that may use a queue.
pub(in crate::drivers::rabbitmq) enum Access {
    /// All consumers share the messages.
    Shared,
    /// Only this source can consume the queue. It is deleted when the connection ends.
    Claimed,
    /// Like `Claimed`, and the queue gets a copy of each message to this topic.
    Subscribed(Topic),
    /// Like `Claimed`, with the settings from a topology.
    Declared(QueueSpec),
}

/// The driver of one source. It has at most one channel at a time, which `prefetch` opens when messages are wanted.
///
/// The locks are taken in the order `changing`, `slot`, `state`. Of these, only `changing` is held across an `await`.
/// The way to recover from any error of the channel is to close it: the broker then requeues its unsettled messages.
pub(in crate::drivers::rabbitmq) struct RabbitDriver {
    client: Arc<Client>,
    /// The name with which the source was opened. A subscriber may have [another one](Self::queue()) by now.
    queue: String,
    access: Access,
    options: SourceOptions,
    /// Whether the queue must keep the messages of each key in order.
    keys: Keys,
    /// The recent refusals of the publishes that replace deliveries, as for a retry.
    copies: Copies,
    /// Decides when to declare the empty queue that tells the CLI that all messages are being retried.
    failing: FailingMarker,
    /// The name of the queue that records, for the next process, the retries that wait in this one. `None` for an
    /// exclusive queue, which no other process continues.
    retry_marker: Option<String>,
    crashes: CrashCounter,
    state: Mutex<State>,
    slot: Arc<Mutex<Slot>>,
    /// Held while a consumer starts or ends, because the engine can start a call while a slow one still runs.
    changing: Arc<tokio::sync::Mutex<()>>,
    /// These three limit a warning to one for each source: about requeues that lose their order, about the broker's
    /// disk, and about a dead-letter exchange that takes no letters.
    order_warning: Once,
    log_warning: Once,
    exchange_warning: Once,
}

/// The facts about the queue of a source, and the destination of its dead letters. Replaced as a whole if the queue
/// changes.
struct Setup {
    profile: Profile,
    dead_letters: DeadLetterPlan,
    /// Set once a [rejected](RabbitDriver::reject_letter) dead letter has shown whether further ones arrive.
    rejecting_works: OnceCell<bool>,
}

impl Setup {
    fn new(dead_letters: DeadLetterPlan, profile: Profile) -> Arc<Self> {
        Arc::new(Self { profile, dead_letters, rejecting_works: OnceCell::new() })
    }
}

/// The facts about a source that outlive its channels.
///
/// Its lock is the innermost one: while it is held, no other lock of the driver is taken.
struct State {
    setup: Arc<Setup>,
    /// These tell the restorer that the queue and a chosen dead-letter queue are in use. Empty once the source has closed.
    registrations: Vec<Registration>,
    /// The task that notices a queue without a majority, and a node that is cut off from its cluster.
    watchdog: Option<AbortOnDropHandle<()>>,
    /// The suffix of a subscriber's queue, or 0 for none. It grows when a lost connection still owns the previous name.
    renamed: u64,
    /// The number of consumers that this source has ever started.
    started_consumers: u32,
    handler_name: Option<String>,
    /// True if the queue may have been replaced by the time that the next channel opens. Each consumer sets it, because its
    /// channel may end for that reason, and the inspection before the next channel clears it.
    is_outdated: bool,
    /// True from a sign that the queue was deleted, such as a cancelled consumer, until the next consumer starts. A
    /// queue that was created again has no bindings, so that consumer asks the restorer for them.
    may_lack_bindings: bool,
    /// True from the opening of a channel until the queue was bound to the exchange through which its retries return,
    /// or that was refused. The restorer does not know this binding, so it has its own flag.
    needs_rebind: bool,
    /// True if the last inspection has found the arguments of the queue.
    sees_arguments: bool,
    /// True for `Access::Claimed` until the queue was claimed once, and never for another access. Later, `AlreadyClaimed`
    /// is transient, because the broker may still keep the queue for the lost connection.
    is_claiming: bool,
    /// Set by `close` before it waits for `changing`, so that a `prefetch` that still runs ends the channel itself.
    is_closed: bool,
}

impl State {
    fn new(setup: Arc<Setup>, registrations: Vec<Registration>, is_claiming: bool) -> Self {
        Self {
            sees_arguments: setup.profile.is_revealed(),
            setup,
            registrations,
            watchdog: None,
            renamed: 0,
            started_consumers: 0,
            handler_name: None,
            is_outdated: false,
            may_lack_bindings: false,
            needs_rebind: false,
            is_claiming,
            is_closed: false,
        }
    }

    /// Counts a consumer before it starts, because the broker may have it even after an error. Returns its number.
    fn count_consumer(&mut self) -> u32 {
        self.started_consumers = self.started_consumers.saturating_add(1);
        self.started_consumers
    }

    /// Records that a consumer has started. Returns true if the queue needs its bindings again.
    fn note_consumer(&mut self) -> bool {
        self.is_claiming = false;
        self.is_outdated = true;
        std::mem::take(&mut self.may_lack_bindings)
    }

    fn note_missing_queue(&mut self) {
        self.is_outdated = true;
        self.may_lack_bindings = true;
    }
}

impl RabbitDriver {
    pub(in crate::drivers::rabbitmq) fn new(
        client: Arc<Client>,
        queue: String,
        access: Access,
        options: SourceOptions,
        profile: Profile,
        keys: Keys,
    ) -> Result<Self> {
        let is_claiming = matches!(access, Access::Claimed);
        let name = match &access {
            Access::Subscribed(topic) => &subscriber_stem(&topic.name),
            Access::Declared(spec) => &spec.stem,
            Access::Shared | Access::Claimed => &queue,
        };
        let mut registrations = vec![client.restorer().register(&queue)?];
        if let Some(chosen) = options.dead_letter_queue.as_ref().filter(|chosen| **chosen != queue) {
            registrations.push(client.restorer().register(chosen)?);
        }
        let setup = Setup::new(client.plan_dead_letters(&queue, name, &options, Some(&profile)), profile);
        Ok(Self {
            keys: keys.of_queue(&client, &queue),
            client,
            state: Mutex::new(State::new(setup, registrations, is_claiming)),
            options,
            copies: Copies::default(),
            failing: FailingMarker::default(),
            retry_marker: retry_marker::name(&queue).filter(|_| matches!(access, Access::Shared)),
            crashes: CrashCounter::default(),
            queue,
            access,
            slot: Arc::new(Mutex::new(Slot::Empty(None))),
            changing: Arc::default(),
            order_warning: Once::new(),
            log_warning: Once::new(),
            exchange_warning: Once::new(),
        })
    }

    fn setup(&self) -> Arc<Setup> {
        Arc::clone(&self.state().setup)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the current name of the queue.
    fn queue(&self) -> Cow<'_, str> {
        match self.state().renamed {
            0 => Cow::Borrowed(&self.queue),
            number => Cow::Owned(format!("{}.{number}", self.queue)),
        }
    }

    /// Locks the slot. First empties it if its channel is closed.
    fn lock(&self) -> MutexGuard<'_, Slot> {
        let mut slot = self.slot.lock();
        if slot.open().is_some_and(|open| !open.channel.status().connected()) {
            slot.close();
        }
        slot
    }

    /// Runs `work` on the channel of a delivery. Returns `Stale` if the delivery is settled, or its channel is closed, or
    /// the broker has ended the consumer.
    fn with<T>(&self, token: &Token, work: impl FnOnce(&mut Subscription) -> T) -> Result<T> {
        let mut slot = self.lock();
        if let Some(open) = slot.open()
            && open.has(token)
            && !open.has_ended()
        {
            return Ok(work(open));
        }
        Err(Error::new(ErrorKind::Stale, "settle"))
    }

    /// Runs `work` on the subscription. Returns `Disconnected` if its channel is closed.
    fn on_open<T>(&self, work: impl FnOnce(&mut Subscription) -> T) -> Result<T> {
        self.lock().open().map(work).ok_or_else(|| Error::new(ErrorKind::Disconnected, "receive"))
    }

    /// Asks the planner. Returns `Disconnected` if the channel is closed.
    fn plan<T>(&self, ask: impl FnOnce(&mut Planner, Situation<'_>) -> T) -> Result<T> {
        let setup = self.setup();
        self.on_open(|open| open.plan(&setup.profile, ask))
    }

    /// Takes messages that the broker has already pushed, or returns the error that has ended the subscription.
    fn take_pushed(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Token)>> {
        let mut slot = self.lock();
        let Some(open) = slot.open() else {
            return Err(Error::new(ErrorKind::Disconnected, "receive"));
        };
        if let Some(error) = open.collect().cloned() {
            // Closes the channel. The broker may have requeued its deliveries already.
            slot.close();
            self.state().may_lack_bindings = true;
            return Err(error.with_context("queue", &self.queue));
        }
        if open.planner.mode() == ConsumerMode::AnchoredOrFixed {
            return Ok(Vec::new()); // the next call of `adapt` needs the first message
        }
        // The watchdog has found that the queue does not answer. Without this error, it would only look empty.
        if open.is_silent && open.pushed.is_empty() {
            return Err(unanswered("receive", &self.queue));
        }
        if open.has_broken_order() {
            return Err(out_of_order(&self.client.consuming().virtual_host(), &self.queue));
        }
        if open.rules.keeps_log {
            self.warn_about_log_growth(open);
        }
        open.planner.note_fetch(SystemClock.now());
        Ok(open.pushed.fetch(max, bytes))
    }

    fn warn_about_log_growth(&self, open: &mut Subscription) {
        let Some(bytes) = open.check_log_growth() else { return };
        self.log_warning.call_once(|| {
            tracing::warn!(
                target: LOG, queue = self.queue, megabytes = bytes / 1_000_000,
                "the broker's disk is filling up, because a message waits in this process for its retry, and before \
                 RabbitMQ 4.3, a quorum queue keeps all later messages on disk until that one is settled; fix or \
                 dead-letter the message that blocks its key, and upgrade to RabbitMQ 4.3 to prevent this"
            )
        });
    }

    /// Waits until `is_done`, or until the subscription has ended.
    async fn wait_until(&self, is_done: impl Fn(&Subscription) -> bool) {
        poll_fn(|context| {
            self.lock().open().map_or(Poll::Ready(()), |open| open.poll_until(context, &is_done))
        })
        .await;
    }
}

impl Driver for RabbitDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        if let Access::Subscribed(topic) = &self.access { &topic.name } else { &self.queue }
    }

    fn dead_letter_destination(&self, letter: &Message) -> Destination {
        self.setup().dead_letters.destination(letter)
    }

    fn facts(&self) -> SourceFacts {
        let is_subscriber = matches!(self.access, Access::Subscribed(_));
        let setup = self.setup();
        let can_requeue = || self.lock().open().is_some_and(|open| open.planner.mode().can_requeue());
        let facts = SourceFacts {
            is_subscriber,
            has_single_consumer: setup.profile.may_be_single() && !can_requeue(),
            keys: self.keys.facts(),
            retry_store: if self.retry_marker.is_some() { RetryStore::Marker } else { RetryStore::None },
            retry_limits: self.retry_limits(&setup.profile),
            ..SourceFacts::new("rabbitmq", Capabilities::new().with_wait_queues(true))
        };
        SourceFacts {
            // A pause or a shutdown requeues all prefetched messages, and this queue would delay each of them. So the
            // engine prefetches no reserve.
            prefetch_time: if setup.profile.delays_requeues() { Duration::ZERO } else { facts.prefetch_time },
            // No other program can replace the queue of a subscriber, and it does not consume without its binding.
            needs_checks: !is_subscriber,
            lost_connections: self.client.consuming().lost_connections(),
            is_outage_logged: self.client.consuming().has_just_warned(),
            sorted: self.sorted_queue(&setup.profile),
            ..facts
        }
    }

    async fn check(&self, request: Check) -> Result<Findings> {
        self.check(request).await
    }

    async fn fetch(&self, request: Fetch) -> Result<Vec<(Message, Token)>> {
        let mut fetched = self.take_pushed(request)?;
        // Before `count_crashes`, which may replace a message with a copy. That must have the mark, too.
        self.mark_returned_letters(&mut fetched);
        self.warn_about_priorities(&fetched);
        self.warn_about_hidden_keys(&fetched);
        self.count_crashes(fetched).await
    }

    async fn read_retry_marker(&self) -> Result<Vec<Bytes>> {
        let Some(marker) = &self.retry_marker else { return Ok(Vec::new()) };
        self.client.read_retry_marker(marker).await
    }

    async fn edit_retry_marker(&self, edit: EditMarker<'_>) -> Result<()> {
        let Some(marker) = &self.retry_marker else { return Ok(()) };
        self.client.edit_retry_marker(marker, edit).await
    }

    fn name_consumer(&self, name: &str) {
        self.state().handler_name = Some(name.to_owned());
    }

    fn watch_crashes(&self) {
        self.crashes.is_wanted.store(true, Ordering::Relaxed);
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

    fn has_timed_out(&self) -> bool {
        self.lock().has_timed_out()
    }

    fn claims_warning(&self, error: &Error) -> bool {
        !is_outage(error) || self.client.claim_outage_warning()
    }

    fn set_in_use(&self, token: &Token, in_use: bool) -> bool {
        self.with(token, |open| open.acks.set_in_use(token.tag, in_use)).is_ok()
    }

    async fn prefetch(&self, demand: Credit) -> Result<()> {
        let _guard = self.changing.lock().await;
        // After the broker has cancelled a consumer, the channel can stay open, although its messages may be back in
        // the queue. A new consumer on it would hide that, so the channel is replaced.
        if self.lock().open().is_some_and(Subscription::has_ended) {
            self.lock().close();
            self.state().may_lack_bindings = true;
        }
        let changed = self.adapt(demand).await;
        if self.state().is_closed {
            return self.end().await; // the engine did not wait for this call
        }
        if changed.is_err() {
            // Closes the channel, so that the broker requeues the messages that it has pushed.
            self.lock().close();
        }
        changed
    }

    /// Requeues the pushed messages if the deliveries have stopped, and waits until the broker has read all
    /// settlements. These have no reply, so another command on the same channel provides one.
    async fn flush(&self) -> Result<()> {
        let _guard = self.changing.lock().await;
        if self.lock().open().is_some_and(|open| !open.planner.is_consuming()) {
            self.requeue_pushed(0).await?;
        }
        let round_trip = self.lock().open().map(|open| {
            open.send_acks();
            open.round_trip("release")
        });
        let Some(round_trip) = round_trip else { return Ok(()) };
        round_trip.await
    }

    async fn close(&self) -> Result<()> {
        self.state().is_closed = true;
        self.state().registrations.clear();
        if !matches!(self.access, Access::Shared) {
            self.client.restorer().release(&self.queue);
        }
        self.stop_watchdog(); // it may hold the lock while it waits for a silent node
        let end = async {
            let _guard = self.changing.lock().await;
            self.end().await
        };
        tokio::join!(end, Box::pin(self.end_crash_counting())).0
    }
}
