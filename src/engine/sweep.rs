//! The timer task of the engine, called the *sweep*. It ends pauses and delays, starts the checks of the broker, and
//! *reviews* the buffer: it renews or requeues the messages that have waited there for too long.
//!
//! The task runs only while something is scheduled. To add a timer, store its time in the state, call `sweep_at` with it,
//! and add it to `times` in `sweep`. Without that last step, the task forgets the timer when it wakes for an earlier one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::checks::{Check, Findings};
use super::delayed::Delay;
use super::driver::{Action, CALL_TIMEOUT, Driver};
use super::priority_probe::Excess;
use super::recovery::{Call, is_unreachable};
use super::reply::Reply;
use super::shared::{LOG, Locked, Shared};
use super::state::Phase;
use crate::clock::{after, within};
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::source::{Blockage, SourceState};

/// After this time, a message in the buffer is requeued, and a source without `receive` calls is released. With short
/// leases, the limit is a quarter of a lease.
const MAX_BUFFERED: Duration = Duration::from_secs(10);

/// After this time, an [excess](Shared::requeue_excess) of prefetched messages is requeued.
const EXCESS_TIMEOUT: Duration = Duration::from_secs(1);

const CHECK_OPERATION: &str = "check queue";

/// Schedules work for the sweep.
impl<D: Driver> Shared<D> {
    /// Stops fetching and receiving for a while, after a failure.
    pub(super) fn pause(self: &Arc<Self>, state: &mut Locked<'_, D>, until: Instant) {
        state.recovery.paused_until = state.recovery.paused_until.max(Some(until));
        self.sweep_at(state, until);
        self.interrupt.notify_waiters();
    }

    pub(super) fn delay(self: &Arc<Self>, state: &mut Locked<'_, D>, end: Instant, delay: Delay<D::Token>) {
        state.delayed.push(end, delay);
        self.sweep_at(state, end);
    }

    /// Begins the [reviews](Self::review) of the buffer, unless they go on.
    pub(super) fn start_reviews(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if state.next_review.is_none() {
            let at = after(self.clock.now(), self.buffer_timeout());
            state.next_review = Some(at);
            self.sweep_at(state, at);
        }
    }

    /// Begins to watch for an [excess](Self::requeue_excess), if a requeue costs nothing. On other brokers, it uses up an
    /// attempt or a delivery limit, or the message stays with this source anyway.
    pub(super) fn schedule_excess_check(self: &Arc<Self>, state: &mut Locked<'_, D>, now: Instant) {
        let is_free = self.capabilities.lease.is_some() && self.capabilities.exact_attempts;
        if is_free && state.next_excess_check.is_none() && state.has_excess() {
            let at = after(now, EXCESS_TIMEOUT);
            state.next_excess_check = Some(at);
            self.sweep_at(state, at);
        }
    }

    /// Adopts the length of the lease that the driver reports. It also applies to the messages that are already here.
    pub(super) fn update_lease(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        let reported = self.driver.facts().capabilities.lease;
        let Some(length) = reported.filter(|length| self.lease.differs_from(*length)) else { return };
        // A longer lease does not bring back a delivery whose lease has ended.
        state.buffer.forget_lost(self.ownership());
        self.lease.set(length);
        self.update_watched(state);
        tracing::info!(
            target: LOG, queue = self.driver.queue_name(), lease = ?length,
            "the lease duration has changed"
        );
        if state.next_review.is_some() {
            let now = self.clock.now();
            state.next_review = Some(now);
            self.sweep_at(state, now);
        }
    }

    /// Schedules a sweep for the next check of the broker. Call this after each change that can bring that check forward.
    pub(super) fn schedule_check(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if let Some(due) = self.next_check(state) {
            self.sweep_at(state, due);
        }
    }

    fn next_check(&self, state: &Locked<'_, D>) -> Option<Instant> {
        let due = state.checks.due(state.buffer.len() > 0);
        due.filter(|_| matches!(state.phase, Phase::Open) && self.driver.facts().needs_checks)
    }

    /// Returns the time for which a message may wait in the buffer, before a review renews or requeues it.
    pub(super) fn buffer_timeout(&self) -> Duration {
        self.lease.get().map_or(MAX_BUFFERED, |lease| MAX_BUFFERED.min(lease / 4))
    }

    /// Makes sure that a sweep happens at this time or earlier.
    fn sweep_at(self: &Arc<Self>, state: &mut Locked<'_, D>, at: Instant) {
        match state.next_sweep {
            Some(planned) if planned <= at => return,
            Some(_) => self.sweep_now.notify_one(),
            None => state.spawn(Arc::clone(self).run_sweeps()),
        }
        state.next_sweep = Some(at);
    }
}

/// Runs the sweep.
impl<D: Driver> Shared<D> {
    async fn run_sweeps(self: Arc<Self>) {
        while let Some(next) = self.with(|state| self.sweep(state)) {
            tokio::select! {
                biased;
                () = self.closing.cancelled() => {}
                () = self.sweep_now.notified() => {}
                () = self.clock.sleep_until(next) => {}
            }
        }
    }

    /// Returns the time of the next sweep, or `None` if nothing waits for one. Closing ends all waits.
    ///
    /// It wakes the receivers when a pause has ended, or when a held retry has, which is then ready or frees room.
    fn sweep(self: &Arc<Self>, state: &mut Locked<'_, D>) -> Option<Instant> {
        let (now, is_closing) = (self.clock.now(), state.is_closing());
        let is_over = |end: Instant| end <= now || is_closing;
        let held_bytes = state.delayed.held_bytes();
        while let Some((_, delays)) = state.delayed.pop(is_over) {
            delays.into_iter().for_each(|delay| self.end_delay(state, delay));
        }
        let has_resumed = state.recovery.paused_until.take_if(|end| is_over(*end)).is_some();
        if state.next_review.is_some_and(is_over) {
            state.next_review = if is_closing { None } else { self.review(state, now) };
        }
        if state.next_excess_check.is_some_and(is_over) {
            state.next_excess_check = if is_closing { None } else { self.requeue_excess(state, now) };
        }
        if has_resumed || state.delayed.held_bytes() < held_bytes && state.receivers.count > 0 {
            self.wake_receivers(state);
            self.fetch_if_needed(state);
        }
        if self.next_check(state).is_some_and(is_over) {
            self.start_check(state);
        }
        self.update_watched(state);
        let times = [
            state.delayed.next_end(),
            state.recovery.paused_until,
            state.next_review,
            state.next_excess_check,
            self.next_check(state),
        ];
        state.next_sweep = times.into_iter().flatten().min();
        state.next_sweep
    }

    fn end_delay(self: &Arc<Self>, state: &mut Locked<'_, D>, delay: Delay<D::Token>) {
        let (claim, action) = match delay {
            Delay::Action(claim, Action::DeadLetter(_)) if state.is_closing() => (claim, Action::Requeue),
            Delay::Action(claim, action) => (claim, action),
            Delay::Hold { receipt, rest, .. } => match Self::end_hold(state, receipt, rest) {
                Some(next) => next,
                None => return,
            },
        };
        // Otherwise, the broker delivers the message again by itself.
        if self.ownership()(&claim) {
            self.start(state, claim, action);
        }
    }

    /// Requeues the buffer if the handlers have become slow, so that other consumers can help. Returns the time at which to
    /// check again.
    ///
    /// For example, 2 workers have handled quick messages, so 1,000 are prefetched. If the next ones take 500 ms each, the
    /// buffer would last for minutes.
    fn requeue_excess(self: &Arc<Self>, state: &mut Locked<'_, D>, now: Instant) -> Option<Instant> {
        let end = after(state.buffer.ready_since()?, EXCESS_TIMEOUT);
        if now < end {
            return Some(end);
        }
        if state.has_excess() {
            self.requeue_prefetched(state);
            state.rate.restart(now);
        }
        None
    }

    /// Requeues all prefetched messages, or the later ones would overtake the old ones.
    fn requeue_prefetched(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if !self.capabilities.exact_attempts {
            state.discount_prefetched();
        }
        for claim in state.buffer.take_prefetched().into_iter().filter(self.ownership()) {
            self.start(state, claim, Action::Requeue);
        }
    }

    /// Requeues or renews messages that stay in the buffer, and forgets deliveries that were lost. Releases a source
    /// without `receive` calls, because the broker may have reserved the next message for it.
    ///
    /// Returns the time of the next review, if one is needed.
    fn review(self: &Arc<Self>, state: &mut Locked<'_, D>, now: Instant) -> Option<Instant> {
        let (owns, buffer_timeout) = (self.ownership(), self.buffer_timeout());
        let is_old = |time| after(time, buffer_timeout) <= now;
        let is_stuck = state.buffer.ready_since().is_some_and(is_old);
        if is_stuck && !state.budget.limits.ordered {
            self.requeue_prefetched(state);
        }
        // What is still ready must stay: the messages of an ordered source, and retries that have waited here.
        if is_stuck {
            for number in state.buffer.restart_waits(now) {
                if state.buffer.claim(number).is_some_and(|claim| owns(claim)) {
                    self.renew(state, number, Reply::Unwanted);
                }
            }
        }
        state.buffer.forget_lost(&owns);
        self.review_holds(state, now);
        let (is_empty, is_awaited) = (state.buffer.len() == 0, state.receivers.count > 0);
        if is_empty && !is_awaited && !state.is_released() && is_old(state.receivers.left_at) {
            drop(self.start_release(state));
        } else if is_stuck || is_old(state.rate.measured_at()) {
            if state.probe.excess == Excess::None {
                state.probe.excess = Excess::Overdue;
            }
            self.start_fetching(state); // lowers the window of the broker
        }
        // The consumer renews the messages in flight. The next fetch that finds one, and the end of a wait, begin reviews again.
        let only_waits =
            is_awaited && state.is_fetching && state.buffer.ready() == 0 && state.delayed.held_bytes() == 0;
        let is_at_rest = only_waits || is_empty && (is_awaited || state.is_released());
        (!is_at_rest).then(|| after(state.buffer.ready_since().unwrap_or(now), buffer_timeout))
    }
}

/// Runs the driver's checks, because permissions, settings and leaders change while a source is open.
impl<D: Driver> Shared<D> {
    /// Runs the first check, while the source opens.
    pub(super) async fn check_first(self: &Arc<Self>) -> Result<()> {
        let facts = self.driver.facts();
        if !facts.needs_checks {
            return Ok(());
        }
        self.with(|state| state.checks.begin(facts.lost_connections));
        let findings = self.driver.check(Check { operation: "open", is_first: true }).await?;
        self.with(|state| {
            self.update_lease(state);
            self.apply_findings(state, findings);
        });
        Ok(())
    }

    /// Starts the check that is due.
    fn start_check(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        let facts = self.driver.facts();
        if facts.needs_checks {
            state.checks.begin(facts.lost_connections);
            state.spawn(Arc::clone(self).check());
        }
    }

    async fn check(self: Arc<Self>) {
        let check = self.call(CHECK_OPERATION, || {
            self.driver.check(Check { operation: CHECK_OPERATION, is_first: false })
        });
        let check = self.closing.run_until_cancelled(within(&*self.clock, CALL_TIMEOUT, check));
        let Some(found) = check.await else { return };
        self.with(|state| {
            state.checks.end(self.clock.now());
            self.update_lease(state);
            match found.unwrap_or_else(|| Err(self.error(ErrorKind::Timeout, CHECK_OPERATION))) {
                Ok(findings) => self.apply_findings(state, findings),
                // The next fetch reports that, unless the broker is back by then.
                Err(error) if is_unreachable(&error) => {
                    let (queue, error) = (self.driver.queue_name(), Chain(&error));
                    tracing::debug!(target: LOG, queue, error = %Escaped(&error), "cannot check the queue");
                    state.checks.lose();
                    self.interrupt.notify_waiters();
                }
                Err(error) => {
                    self.record_failure(state, Call::Check, &error);
                    self.set_blockage(Some(Chain(&error).to_string()));
                }
            }
            self.schedule_check(state);
        });
    }

    /// Notifies consumers if a blockage begins or ends.
    pub(super) fn set_blockage(&self, cause: Option<String>) {
        self.watched.send_if_modified(|SourceState { blockage, .. }| {
            let since = blockage.take().map(|earlier| earlier.since);
            *blockage =
                cause.map(|cause| Blockage { cause, since: since.unwrap_or_else(|| self.clock.now()) });
            since.is_some() != blockage.is_some()
        });
    }

    fn apply_findings(&self, state: &mut Locked<'_, D>, mut findings: Findings) {
        self.set_blockage(findings.blockage.take());
        state.checks.end(self.clock.now());
        state.checks.schedule(&findings);
        state.recovery.succeed(Call::Check);
        self.update_watched(state);
        state.rate.set_prefetch_time(self.driver.facts().prefetch_time);
        let (queue, (new, ended)) = (self.driver.queue_name(), state.checks.compare(findings));
        for text in new {
            tracing::warn!(target: LOG, queue, "{}", Escaped(&text));
        }
        for subject in ended {
            tracing::info!(target: LOG, queue, subject, "an earlier warning no longer applies");
        }
    }
}
