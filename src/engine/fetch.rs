//! Fills the buffer from the broker.
//!
//! One main task carries out the steps that [`State::plan`](super::state::State::plan) returns, and ends when there are
//! none. On brokers with small replies, extra tasks fetch beside it. Each message that the driver returns must reach the
//! buffer or get an action, even after a timeout or during a close. Otherwise, it stays hidden until its lease or its
//! connection ends.

use std::mem::replace;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;

use super::buffer::Claim;
use super::driver::{Action, CALL_TIMEOUT, Credit, Driver, Fetch, LATE_CALL_TIMEOUT};
use super::facts::SourceFacts;
use super::priority_probe::{CHECK_INTERVAL, MIN_EXCESS};
use super::recovery::Call;
use super::shared::{LOG, Locked, Shared};
use super::state::Plan;
use crate::clock::{after, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};
use crate::message::Message;
use crate::source::{DeadLetter, Prefetch, Receipt};

/// The longest time between two fetches while [`Driver::wait`] panics. A driver that waits may never ask for a poll.
const FALLBACK_POLL: Duration = Duration::from_secs(1);

/// The bytes by which concurrent fetches may exceed the prefetch limit without a warning.
const MAX_OVERSHOOT: usize = 64 << 20;

impl<D: Driver> Shared<D> {
    /// Starts the fetches for which there is room. Call this after each change that can free some.
    pub(super) fn fetch_if_needed(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if !state.is_fetching && state.room() > 0 {
            self.start_fetching(state);
        }
        self.start_extra_fetches(state);
    }

    /// Plans again if the buffer lasts for longer than expected, because it may be an [excess](super::priority_probe).
    pub(super) fn check_for_excess(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if state.buffer.ready() > MIN_EXCESS
            && after(state.rate.measured_at(), CHECK_INTERVAL) <= self.clock.now()
        {
            self.start_fetching(state);
        }
    }

    fn start_extra_fetches(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        while let Some((max, bytes)) = state.begin_extra_fetch() {
            state.spawn(Arc::clone(self).fetch_extra(max, bytes));
        }
    }

    /// Starts the task that fetches messages and sets the window of the broker, unless it runs.
    pub(super) fn start_fetching(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if !replace(&mut state.is_fetching, true) {
            if !state.parallel_fetches.has_extra() {
                state.rate.measure(self.clock.now());
            }
            state.spawn(Arc::clone(self).fetch_messages());
            self.schedule_check(state);
        }
    }

    /// Fetches until a fetch fails, or no more messages are needed.
    async fn fetch_messages(self: Arc<Self>) {
        let mut last = None;
        while let Some((plan, limits)) = self.next_plan(last) {
            last = Some(plan);
            let leased_at = self.clock.now();
            let mut fetch =
                pin!(self.call("receive", || self.run_plan(plan, limits, after(leased_at, CALL_TIMEOUT))));
            match (within(&*self.clock, CALL_TIMEOUT, fetch.as_mut()).await, plan) {
                (Some(Ok(_)), Plan::SetWindow(_) | Plan::StopDeliveries) => {}
                (Some(Ok(messages)), Plan::Fetch { max, .. }) if messages.is_empty() => {
                    self.wait_for_messages(max).await;
                }
                (Some(Ok(messages)), Plan::Fetch { max, .. }) => {
                    self.prepare_marker(&messages, limits.reader).await;
                    self.with(|state| self.accept(state, max, messages, leased_at));
                }
                (Some(Err(error)), _) => return self.fail_fetch(plan, &error),
                (None, _) => {
                    self.fail_fetch(plan, &self.error(ErrorKind::Timeout, "receive"));
                    return self.requeue_late(fetch, leased_at).await;
                }
            }
        }
    }

    /// Fetches once, beside [`fetch_messages`](Self::fetch_messages). A failure only lowers the number of fetches,
    /// because it can be the broker's limit for them. If it lasts, that task reports it.
    fn fetch_extra(self: Arc<Self>, max: usize, bytes: usize) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // Otherwise, fetches that are ready at once would call each other without end.
            tokio::task::yield_now().await;
            let leased_at = self.clock.now();
            let mut fetch = pin!(self.call("receive", || self.driver.fetch(Fetch { max, bytes })));
            let fetched = within(&*self.clock, CALL_TIMEOUT, fetch.as_mut()).await;
            let is_late = fetched.is_none();
            let fetched = fetched.unwrap_or_else(|| Err(self.error(ErrorKind::Timeout, "receive")));
            let messages = fetched.unwrap_or_else(|error| {
                let (queue, error) = (self.driver.queue_name(), Chain(&error));
                tracing::debug!(target: LOG, queue, error = %Escaped(&error), "one of several fetches failed");
                Vec::new()
            });
            self.with(|state| {
                if messages.is_empty() {
                    state.parallel_fetches.end(max, 0);
                } else {
                    self.accept(state, max, messages, leased_at);
                    self.warn_of_overshoot(state);
                }
                self.fetch_if_needed(state);
                state.parallel_fetches.end_extra();
                self.start_extra_fetches(state);
                self.progressed.notify_waiters();
            });
            if is_late {
                self.requeue_late(fetch, leased_at).await;
            }
        })
    }

    /// Warns once if fetches that were sized for small messages return large ones. SQS has no limit in bytes.
    fn warn_of_overshoot(&self, state: &mut Locked<'_, D>) {
        let bytes = state.buffer.bytes();
        if bytes > state.budget.limits.bytes.saturating_add(MAX_OVERSHOOT)
            && state.buffer.ready() > state.receivers.wanted
            && !replace(&mut state.recovery.has_warned_of_overshoot, true)
        {
            tracing::warn!(
                target: LOG, queue = self.driver.queue_name(), bytes,
                "prefetched messages exceed `max_prefetch_bytes`, because this broker cannot limit the \
                 prefetch by size; lower `max_prefetch` to limit memory use"
            );
        }
    }

    /// Waits for a fetch that has exceeded its timeout, and requeues its messages.
    async fn requeue_late(
        self: &Arc<Self>,
        fetch: impl Future<Output = Result<Vec<(Message, D::Token)>>>,
        leased_at: Instant,
    ) {
        let late = within(&*self.clock, LATE_CALL_TIMEOUT, fetch);
        if let Some(Some(Ok(late))) = self.closing.run_until_cancelled(late).await {
            self.with(|state| {
                // With large messages, a fetch returns far fewer than it has asked for.
                if !late.is_empty() {
                    state.fetch_size.was_slow(late.len());
                }
                for (_, token) in late {
                    self.start(state, Claim::new(token, leased_at), Action::Requeue);
                }
            });
        }
    }

    /// Returns the next plan, or ends the fetching.
    fn next_plan(self: &Arc<Self>, last: Option<Plan>) -> Option<(Plan, Prefetch)> {
        self.with(|state| {
            let plan = state.plan(last, self.driver.facts().sorted, self.clock.now());
            if plan.is_none() {
                state.is_fetching = false;
                self.progressed.notify_waiters();
            }
            self.start_extra_fetches(state);
            plan
        })
    }

    /// Sets the window, and fetches if the plan says so and the `deadline` has not passed.
    async fn run_plan(
        &self,
        plan: Plan,
        limits: Prefetch,
        deadline: Instant,
    ) -> Result<Vec<(Message, D::Token)>> {
        if plan == Plan::StopDeliveries {
            self.flush_marker().await;
        }
        let further = if let Plan::Fetch { further, .. } = plan { further } else { None };
        self.driver.prefetch(Credit { further, ..Credit::new(plan.window(), limits) }).await?;
        match plan {
            // The next fetch may have begun, and its messages would overtake those of this one.
            Plan::Fetch { .. } if self.clock.now() > deadline => Ok(Vec::new()),
            Plan::Fetch { max, bytes, .. } => self.driver.fetch(Fetch { max, bytes }).await,
            Plan::SetWindow(_) | Plan::StopDeliveries => Ok(Vec::new()),
        }
    }

    /// Ends an empty fetch for `requested` messages. Then waits for the driver's signal or the next poll, if messages are
    /// needed.
    async fn wait_for_messages(self: &Arc<Self>, requested: usize) {
        let interrupted = self.interrupt.notified();
        let has_room = self.with(|state| {
            state.parallel_fetches.end(requested, 0);
            state.marker.note_pause();
            self.note_fetched(state);
            self.update_keys(state, &[]);
            // Waiting can reserve messages, as a long poll of SQS does.
            state.rate.measure_if_outdated(self.clock.now());
            state.room() > 0
        });
        if has_room {
            tokio::select! {
                biased;
                () = interrupted => {}
                () = self.wait_for_driver() => {}
                () = self.clock.sleep(self.driver.facts().poll_interval) => {}
            }
        }
    }

    async fn wait_for_driver(&self) {
        let Err(panic) = catch_async("wait", async { self.driver.wait().await }).await else { return };
        if !self.with(|state| replace(&mut state.recovery.has_logged_wait_panic, true)) {
            let queue = self.driver.queue_name();
            tracing::error!(
                target: LOG, queue, error = %Escaped(panic),
                "the driver panicked while waiting for messages; polling instead, so new messages may arrive \
                 slightly later"
            );
        }
        self.clock.sleep(FALLBACK_POLL).await;
    }

    /// Sends a message back whose delay the broker has ended too early, so that the program never sees it.
    #[cold]
    fn delay_again(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        claim: Claim<D::Token>,
        message: Message,
        delay: Duration,
    ) {
        // Less than that can come from a coarse timer or another host's clock.
        if delay > Duration::from_secs(1) && !replace(&mut state.recovery.has_warned_of_early_delivery, true)
        {
            tracing::warn!(
                target: LOG, queue = self.driver.queue_name(), id = message.id(), early_by = ?delay,
                "a delayed message has arrived early, so it is waiting again; keep `message-ttl` and `max-length` \
                 policies away from `*.wait.*`, do not delete wait queues, and check the clocks of your hosts"
            );
        }
        self.start(state, claim, Action::Retry { message, delay });
    }

    /// Ends a fetch for `max` messages that began at `leased_at`. Adds each message to the buffer, unless the engine
    /// settles it by itself.
    fn accept(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        max: usize,
        messages: Vec<(Message, D::Token)>,
        leased_at: Instant,
    ) {
        let (received_at, now) = (self.clock.wall(), self.clock.now());
        state.parallel_fetches.end(max, messages.len());
        self.note_fetched(state);
        self.update_keys(state, &messages);
        self.set_blockage(None);
        // A fetch of twice the size may take twice as long. Drivers may give up after 5 s.
        if now.saturating_duration_since(leased_at) < CALL_TIMEOUT / 8 {
            state.fetch_size.was_fast(max);
        }
        // The fetch was too small for the demand: it came back full, and a receiver is waiting.
        let is_short = state.receivers.count > 0 && messages.len() >= max;
        state.rate.note_fetch(now, is_short);
        let store = self.driver.facts().retry_store_for(state.budget.limits.reader);
        for (mut message, token) in messages {
            let has_headers = !message.headers().is_empty();
            if has_headers {
                message = message.without_error_header();
            }
            let claim = Claim::new(token, leased_at);
            state.crashes.note_fetch(&mut message);
            state.budget.observe(message.size());
            if state.is_closing() {
                self.start(state, claim, Action::Requeue);
            } else if let Some(letter) = DeadLetter::pending(&message) {
                // The dead-letter queue refused this message before.
                self.start_dead_letter(state, claim, letter);
            } else if let Some(delay) = message.take_rest_of_delay() {
                self.delay_again(state, claim, message, delay);
            } else if state.crashes.is_misleading(&message) && self.may_reset_count(state) {
                if !replace(&mut state.crashes.has_reset_count, true) {
                    tracing::warn!(
                        target: LOG, queue = self.driver.queue_name(), id = message.id(),
                        "repeated connection losses have raised the delivery count of some messages, so windlass \
                         is moving these messages to the end of the queue to keep them from being treated as \
                         poison messages; check the network"
                    );
                }
                self.start(state, claim, Action::Retry { message, delay: Duration::ZERO });
            } else {
                // On SQS and NATS, the broker has also counted the deliveries that this source only postponed or
                // requeued.
                let attempt = message.attempt().saturating_sub(state.postponements.get(&message));
                if has_headers {
                    message = message.without_origin_header();
                }
                let retry = self.take_stored_retry(state, store, &mut message, &claim);
                state.probe.note_fetched(&message);
                let message =
                    message.seeded_by(&*self.clock).with_attempt(attempt).with_received_at(received_at);
                match retry {
                    Some(retry) => self.resume(state, store, (message, claim), retry),
                    None => state.buffer.push(Receipt::new(), message, claim, now),
                }
            }
        }
        state.sort_excess();
        self.start_reviews(state);
        self.schedule_excess_check(state, now);
        self.schedule_check(state);
        self.wake_receivers(state);
    }

    /// Returns true if a copy may replace a message, to reset its unsettled deliveries. The copy loses its place.
    ///
    /// A lease outlives a lost connection, and a partition keeps its order, so those brokers get no copy. Nor does an
    /// ordered source or a queue with a single consumer, where later messages must not overtake it.
    fn may_reset_count(&self, state: &Locked<'_, D>) -> bool {
        state.budget.limits.reader.counts_crashes
            && self.capabilities.lease.is_none()
            && !self.capabilities.partitioned
            && !state.budget.limits.ordered
            && !self.driver.facts().has_single_consumer
    }

    fn note_fetched(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        state.recovery.succeed(Call::Fetch);
        self.update_lease(state);
        let SourceFacts { lost_connections, needs_checks, .. } = self.driver.facts();
        state.crashes.note_lost_connections(lost_connections, self.clock.now());
        if needs_checks {
            state.checks.reached(lost_connections);
            self.schedule_check(state);
        }
    }

    fn fail_fetch(self: &Arc<Self>, plan: Plan, error: &Error) {
        self.with(|state| {
            if let Plan::Fetch { max, .. } = plan {
                state.parallel_fetches.end(max, 0);
                if error.kind() == ErrorKind::Timeout {
                    state.fetch_size.was_slow(max);
                }
            }
            state.is_fetching = false;
            state.marker.note_pause();
            self.progressed.notify_waiters();
            let until = self.record_failure(state, Call::Fetch, error);
            self.pause(state, until);
        });
        self.arrived.notify_waiters();
    }
}
