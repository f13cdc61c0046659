//! Fills the buffer from the broker, and passes its messages to `receive`.

use std::iter::from_fn;
use std::mem::replace;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::runtime::Handle;

use super::buffer::Claim;
use super::driver::{Action, CALL_LIMIT, Driver, LATE_LIMIT};
use super::pace::MAX_AHEAD;
use super::recovery::Call;
use super::shared::{LOG, Locked, Shared};
use super::state::{Phase, Plan, Task};
use crate::clock::within;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};
use crate::message::Message;
use crate::source::{DeadLetter, Delivery, Prefetch};

/// The longest time between two fetches while [`Driver::wait`] panics. A driver that waits may never ask for a poll.
const FALLBACK_POLL: Duration = Duration::from_secs(1);

impl<D: Driver> Shared<D> {
    pub(super) async fn receive_batch(self: &Arc<Self>, max: usize) -> Result<Vec<Delivery>> {
        let mut batch = vec![self.receive(max.clamp(1, MAX_AHEAD)).await?];
        // The next call reports it if the source was closed meanwhile.
        self.with(|state| {
            batch.extend(from_fn(|| self.deliver(state).ok()?).take(max.saturating_sub(1)));
        });
        Ok(batch)
    }

    /// Waits for a message. The caller has room for `wanted` messages.
    pub(super) async fn receive(self: &Arc<Self>, wanted: usize) -> Result<Delivery> {
        self.runtime.get_or_init(Handle::current);
        // In a busy queue, the next message is already there.
        let (ready, failures) = self.with(|state| {
            let delivery = self.deliver(state);
            (delivery, state.recovery.fault(Call::Fetch).map(|fault| fault.in_a_row))
        });
        if let Some(delivery) = ready? {
            return Ok(delivery);
        }
        loop {
            let mut arrived = pin!(self.arrived.notified());
            arrived.as_mut().enable();
            if let Some(delivery) = self.with(|state| self.deliver_or_wait(state, wanted))? {
                return Ok(delivery);
            }
            let _waiting = Waiting { source: self, wanted };
            // Reports only failures that happen during this call.
            self.with(|state| match state.recovery.fault(Call::Fetch) {
                Some(fault) if Some(fault.in_a_row) != failures => Err(fault.error.clone()),
                _ => Ok(()),
            })?;
            arrived.await;
        }
    }

    /// Takes the next message from the buffer.
    fn deliver(self: &Arc<Self>, state: &mut Locked<'_, D>) -> Result<Option<Delivery>> {
        match state.phase {
            Phase::Open => {}
            Phase::Released => {
                state.phase = Phase::Open;
                self.progressed.notify_waiters();
                self.wake_receivers(state);
            }
            Phase::Closing { .. } => return Err(self.error(ErrorKind::Closed, "receive")),
        }
        if let Some(error) = &state.fatal {
            return Err(error.clone());
        }
        if state.recovery.is_paused() {
            return Ok(None);
        }
        let may_start = |claim: &Claim<_>| self.owns(claim) && self.driver.set_in_use(&claim.token, true);
        let Some(delivery) = state.buffer.deliver(may_start) else { return Ok(None) };
        state.pace.count_received();
        if state.runs_low() {
            self.fetch_if_needed(state);
        }
        Ok(Some(delivery))
    }

    /// Takes the next message. If there is none, counts the caller as waiting, until it drops a [`Waiting`].
    fn deliver_or_wait(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        wanted: usize,
    ) -> Result<Option<Delivery>> {
        let delivery = self.deliver(state)?;
        if delivery.is_none() {
            state.receivers.count += 1;
            state.receivers.wanted += wanted;
            if state.receivers.count == 2 {
                state.parallel.allow(self.driver.concurrent_fetches(false));
            }
            // A consumer that keeps an order has one receiver, so all its free workers wait for this call.
            if state.buffer.in_flight() == 0 || state.budget.limits.ordered {
                state.pace.starve(self.clock.now());
            }
            self.fetch_if_needed(state);
        }
        Ok(delivery)
    }

    pub(super) fn wake_receivers(&self, state: &Locked<'_, D>) {
        for _ in 0..state.receivers.count.min(state.buffer.ready()) {
            self.arrived.notify_one();
        }
    }

    pub(super) fn fetch_if_needed(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if state.fetching == Task::Idle && state.room() > 0 {
            self.start_fetching(state);
        }
        self.start_extra_fetches(state);
    }

    fn start_extra_fetches(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        while let Some((max, bytes)) = state.begin_extra_fetch() {
            state.spawn(Arc::clone(self).fetch_extra(max, bytes));
        }
    }

    /// Starts the task that fetches messages and sets the window of the broker, unless it runs.
    pub(super) fn start_fetching(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if state.fetching.start() {
            if !state.parallel.has_extra() {
                state.pace.measure(self.clock.now());
            }
            state.spawn(Arc::clone(self).fetch_messages());
        }
    }

    /// Fetches until a fetch fails, or no more messages are needed.
    async fn fetch_messages(self: Arc<Self>) {
        let mut last = None;
        while let Some((plan, limits)) = self.next_plan(last) {
            last = Some(plan);
            let leased_at = self.clock.now();
            let mut fetch = pin!(self.call("receive", || self.follow(plan, limits)));
            match (within(&*self.clock, CALL_LIMIT, fetch.as_mut()).await, plan) {
                (Some(Ok(_)), Plan::SetWindow(_) | Plan::StopDeliveries) => {}
                (Some(Ok(messages)), Plan::Fetch { max, .. }) if messages.is_empty() => {
                    self.wait_for_messages(max).await;
                }
                (Some(Ok(messages)), Plan::Fetch { max, .. }) => {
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
            let mut fetch = pin!(self.call("receive", || self.driver.fetch_within(max, bytes)));
            let fetched = within(&*self.clock, CALL_LIMIT, fetch.as_mut()).await;
            let is_late = fetched.is_none();
            let fetched = fetched.unwrap_or_else(|| Err(self.error(ErrorKind::Timeout, "receive")));
            let messages = fetched.unwrap_or_else(|error| {
                let (queue, error) = (self.driver.queue_name(), Chain(&error));
                tracing::debug!(target: LOG, queue, error = %Escaped(&error), "one of several fetches failed");
                Vec::new()
            });
            self.with(|state| {
                if messages.is_empty() {
                    state.parallel.end(max, 0);
                } else {
                    self.accept(state, max, messages, leased_at);
                }
                self.fetch_if_needed(state);
                state.parallel.end_extra();
                self.start_extra_fetches(state);
                self.progressed.notify_waiters();
            });
            if is_late {
                self.requeue_late(fetch, leased_at).await;
            }
        })
    }

    /// Waits for a fetch that has exceeded its time limit, and requeues its messages.
    async fn requeue_late(
        self: &Arc<Self>,
        fetch: impl Future<Output = Result<Vec<(Message, D::Token)>>>,
        leased_at: Instant,
    ) {
        let late = within(&*self.clock, LATE_LIMIT, fetch);
        if let Some(Some(Ok(late))) = self.closing.run_until_cancelled(late).await {
            let claims = late.into_iter().map(|(_, token)| Claim { token, leased_at });
            self.with(|state| self.requeue(state, claims));
        }
    }

    /// Returns the next plan, or ends the fetching.
    fn next_plan(self: &Arc<Self>, last: Option<Plan>) -> Option<(Plan, Prefetch)> {
        self.with(|state| {
            let plan = state.plan(last, self.clock.now());
            if plan.is_none() {
                state.fetching = Task::Idle;
                self.progressed.notify_waiters();
            }
            self.start_extra_fetches(state);
            plan
        })
    }

    async fn follow(&self, plan: Plan, limits: Prefetch) -> Result<Vec<(Message, D::Token)>> {
        self.driver.prefetch_within(plan.window(), limits).await?;
        match plan {
            Plan::Fetch { max, bytes, .. } => self.driver.fetch_within(max, bytes).await,
            Plan::SetWindow(_) | Plan::StopDeliveries => Ok(Vec::new()),
        }
    }

    async fn wait_for_messages(&self, requested: usize) {
        let interrupted = self.interrupt.notified();
        let has_room = self.with(|state| {
            state.parallel.end(requested, 0);
            state.recovery.succeed(Call::Fetch);
            // Waiting can reserve messages, as a long poll of SQS does.
            state.pace.measure_if_outdated(self.clock.now());
            state.room() > 0
        });
        if has_room {
            tokio::select! {
                biased;
                () = interrupted => {}
                () = self.wait_for_driver() => {}
                () = self.clock.sleep(self.driver.poll_interval()) => {}
            }
        }
    }

    async fn wait_for_driver(&self) {
        let Err(panic) = catch_async("wait", async { self.driver.wait().await }).await else { return };
        if !self.with(|state| replace(&mut state.recovery.has_polled_instead, true)) {
            let queue = self.driver.queue_name();
            tracing::error!(target: LOG, queue, error = %Escaped(panic), "cannot wait for messages; polling instead");
        }
        self.clock.sleep(FALLBACK_POLL).await;
    }

    fn accept(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        max: usize,
        messages: Vec<(Message, D::Token)>,
        leased_at: Instant,
    ) {
        let (received_at, now) = (self.clock.wall(), self.clock.now());
        state.parallel.end(max, messages.len());
        state.recovery.succeed(Call::Fetch);
        // A fetch of twice the size may take twice as long. Drivers may give up after 5 s.
        if now.saturating_duration_since(leased_at) < CALL_LIMIT / 8 {
            state.fetch_size.was_fast(max);
        }
        state.pace.feed(now);
        for (message, token) in messages {
            let claim = Claim { token, leased_at };
            state.budget.observe(message.size());
            if state.is_closing() {
                self.requeue(state, [claim]);
            } else if let Some(letter) = DeadLetter::pending(&message) {
                // The dead-letter queue refused this message before.
                drop(self.start(state, claim, Action::DeadLetter(letter)));
            } else {
                let attempt = message.attempt().saturating_sub(state.postponements.get(&message));
                state.buffer.push(message.with_attempt(attempt).with_received_at(received_at), claim, now);
            }
        }
        self.start_tending(state);
        self.wake_receivers(state);
    }

    fn fail_fetch(self: &Arc<Self>, plan: Plan, error: &Error) {
        self.with(|state| {
            if let Plan::Fetch { max, .. } = plan {
                state.parallel.end(max, 0);
                if error.kind() == ErrorKind::Timeout {
                    state.fetch_size.was_slow(max);
                }
            }
            state.fetching = Task::Idle;
            self.progressed.notify_waiters();
            let until = self.record(state, Call::Fetch, error);
            self.pause(state, until, Vec::new());
        });
        self.arrived.notify_waiters();
    }

    /// Stops fetching and receiving for a while, after a failure. Then requeues the messages that `failed`.
    pub(super) fn pause(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        until: Instant,
        failed: Vec<Claim<D::Token>>,
    ) {
        state.recovery.pause(until, failed);
        state.spawn(Arc::clone(self).resume_at(until));
        self.interrupt.notify_waiters();
    }

    async fn resume_at(self: Arc<Self>, until: Instant) {
        self.closing.run_until_cancelled(self.clock.sleep_until(until)).await;
        self.with(|state| {
            let failed = state.recovery.resume(until);
            self.requeue(state, failed);
            self.wake_receivers(state);
            self.fetch_if_needed(state);
        });
    }
}

/// A `receive` that waits.
struct Waiting<'a, D: Driver> {
    source: &'a Arc<Shared<D>>,
    wanted: usize,
}

impl<D: Driver> Drop for Waiting<'_, D> {
    fn drop(&mut self) {
        self.source.with(|state| {
            state.receivers.count -= 1;
            state.receivers.wanted -= self.wanted;
            state.receivers.left_at = self.source.clock.now();
            self.source.start_tending(state);
        });
    }
}
