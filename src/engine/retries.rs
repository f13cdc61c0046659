//! Handles the retries that wait in this process instead of the broker.
//!
//! There are two kinds. An ordered consumer retries *in place*, so that later messages of the key cannot overtake. And the
//! engine *holds* a retry that the broker refuses to schedule.
//!
//! Such a message stays unsettled, and returns to its queue when the process ends. So its attempt is stored in the
//! driver's [`RetryStore`]. Otherwise, its attempts would start again at each deploy, and it might never become a dead
//! letter. No settlement depends on that record: if it is lost, the message only gets further attempts.

use std::mem::replace;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::buffer::Claim;
use super::delayed::{Delay, Delayed};
use super::driver::{Action, CALL_TIMEOUT, Driver};
use super::facts::{RetryStore, WaitingRetry};
use super::recovery::is_unreachable;
use super::reply::Reply;
use super::retry_marker::edit;
use super::shared::{LOG, Locked, Shared};
use super::state::State;
use crate::clock::{after, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{DeadLetter, Reader, Receipt, RetryInPlace};

/// The timeout for reading the marker. Fetched messages wait meanwhile.
const MARKER_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a release or a close waits for the marker, which the next process reads when the messages return.
const MARKER_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a write, in which further changes gather. A crash loses those.
const WRITE_PAUSE: Duration = Duration::from_millis(250);

/// The pauses after a failure, and after a missing permission, which the broker logs each time.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);
const REFUSAL_PAUSE: Duration = Duration::from_secs(600);

/// The memory of a held message besides its content: its entries here and in the driver.
const HOLD_OVERHEAD: usize = 2_048;

/// After a transient refusal, the time until the broker is asked again.
const RESEND_DELAY: Duration = Duration::from_secs(30);

/// The time without a refused retry after which the next one gets a warning again.
const REFUSAL_WARNING_GAP: Duration = Duration::from_secs(600);

/// Holds the retries that the broker refuses.
impl<D: Driver> Shared<D> {
    /// Holds a message for its delay, or until the broker is asked again.
    ///
    /// The delivery stays unsettled, and counts as in flight. So it returns to the queue if the source ends. While such
    /// messages exceed the limit in bytes, the source fetches nothing.
    pub(super) fn hold_retry(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        claim: Claim<D::Token>,
        (message, delay): (Message, Duration),
        refusal: &Error,
    ) {
        let (queue, now) = (self.driver.queue_name(), self.clock.now());
        // A refused dead letter has its own warning.
        let is_retry = DeadLetter::pending(&message).is_none();
        if is_retry
            && state.recovery.held_at.replace(now).is_none_or(|last| after(last, REFUSAL_WARNING_GAP) <= now)
        {
            tracing::warn!(
                target: LOG, queue, error = %Escaped(Chain(refusal)),
                "the broker refused to schedule a retry, so retries are waiting in this process's memory instead \
                 (no message is lost); the error has the cause, such as a slow broker or a missing permission (see \
                 `docs/reference/existing_queues.md`)"
            );
        }
        self.driver.set_in_use(&claim.token, false);
        let wait = if refusal.is_transient() { delay.min(RESEND_DELAY) } else { delay };
        let (receipt, retry) =
            (Receipt::new(), RetryInPlace { attempt: message.attempt(), due: after(now, delay) });
        let message = message.without_origin_header().with_unsettled_deliveries(0);
        self.hold_until(state, receipt.duplicate(), (message, claim), after(now, wait), delay - wait);
        // A broker that refuses the retry would refuse a marker, too.
        if is_retry && retry.attempt > 1 && self.driver.facts().retry_store == RetryStore::Position {
            self.store_retry(state, &receipt, retry);
        }
        // At once, because the broker may have stored an earlier try of this retry, whose reply was lost.
        self.renew(state, receipt.number(), Reply::Unwanted);
        if state.delayed.held_bytes() > state.budget.limits.bytes
            && !replace(&mut state.recovery.has_warned_of_full_prefetch, true)
        {
            tracing::warn!(
                target: LOG, queue, error = %Escaped(Chain(refusal)),
                "no new messages are being fetched, because retries that the broker refused to schedule have \
                 filled `max_prefetch_bytes`; fix the cause of the refusal, such as a missing permission"
            );
        }
    }

    /// Holds a message until the `end`, after which the `rest` of its delay remains.
    fn hold_until(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        receipt: Receipt,
        (message, claim): (Message, Claim<D::Token>),
        end: Instant,
        rest: Duration,
    ) {
        let bytes = message.size() + HOLD_OVERHEAD;
        state.buffer.hold(&receipt, message, claim, end);
        self.delay(state, end, Delay::Hold { receipt, bytes, rest });
        self.start_reviews(state);
        self.update_watched(state);
    }

    /// Makes a held message ready, or returns the action that offers it to the broker again.
    pub(super) fn end_hold(
        state: &mut Locked<'_, D>,
        receipt: Receipt,
        rest: Duration,
    ) -> Option<(Claim<D::Token>, Action)> {
        let letter = state.buffer.message(&receipt).and_then(DeadLetter::pending);
        if letter.is_none() && (rest.is_zero() || state.is_closing()) {
            state.buffer.restore(receipt);
            return None;
        }
        let held = state.buffer.remove(&receipt)?;
        let retry = || Action::Retry { message: held.message, delay: rest };
        Some((held.claim, letter.map_or_else(retry, Action::DeadLetter)))
    }

    /// Renews the leases of held messages, and frees the memory of those that the buffer has forgotten.
    pub(super) fn review_holds(self: &Arc<Self>, state: &mut Locked<'_, D>, now: Instant) {
        let mut all = replace(&mut state.delayed, Delayed::new());
        while let Some((end, delays)) = all.pop(|_| true) {
            for delay in delays {
                match &delay {
                    Delay::Hold { receipt, .. } if state.buffer.message(receipt).is_none() => continue,
                    Delay::Hold { receipt, .. } => self.renew_hold(state, receipt.number(), now),
                    Delay::Action(..) => {}
                }
                state.delayed.push(end, delay);
            }
        }
    }

    /// Renews a lease of which a quarter has passed. The next review is at most another quarter away.
    fn renew_hold(self: &Arc<Self>, state: &mut Locked<'_, D>, number: u64, now: Instant) {
        if let (Some(lease), Some(claim)) = (self.lease.get(), state.buffer.claim(number))
            && after(claim.leased_at, lease / 4) <= now
        {
            self.renew(state, number, Reply::Unwanted);
        }
    }
}

/// Stores the attempts of deliveries, and restores them on a redelivery.
impl<D: Driver> Shared<D> {
    /// Stores the next attempt of a delivery. Returns true if its next delivery in this source is sure to continue with it.
    pub(super) fn store_retry(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        receipt: &Receipt,
        RetryInPlace { attempt, due }: RetryInPlace,
    ) -> bool {
        let store = self.driver.facts().retry_store_for(state.budget.limits.reader);
        let delay = due.saturating_duration_since(self.clock.now());
        let Some(due) = self.clock.wall().checked_add(delay) else { return false };
        let (retry, owns) = (WaitingRetry { attempt, due }, self.ownership());
        let State { buffer, marker, .. } = &mut **state;
        // Another process may have a lost message by now.
        let Some(claim) = buffer.claim(receipt.number()).filter(|claim| owns(claim)) else { return false };
        let token = claim.token.clone();
        let Some(message) = buffer.message(receipt) else { return false };
        match store {
            RetryStore::None => {}
            RetryStore::Message => {
                let marked = message.clone().with_attempt(attempt).with_retry_at(retry.due_millis());
                self.driver.note_mark(&token, &marked.with_id_origin());
                self.renew(state, receipt.number(), Reply::Unwanted);
            }
            RetryStore::Position => self.driver.note_retry(&token, retry),
            RetryStore::Marker => {
                marker.set(message, receipt.number(), retry);
                self.warn_about_marker(state);
                self.write_marker_soon(state);
            }
        }
        store == RetryStore::Marker
    }

    /// Returns the retry that an earlier delivery has left for a fetched message. Then call [`resume`](Self::resume).
    #[inline]
    pub(super) fn take_stored_retry(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        store: RetryStore,
        message: &mut Message,
        claim: &Claim<D::Token>,
    ) -> Option<WaitingRetry> {
        let retry_at = message.take_retry_at();
        match store {
            RetryStore::Message => retry_at.and_then(|due| WaitingRetry::from_millis(message.attempt(), due)),
            RetryStore::Position => self.driver.noted_retry(&claim.token),
            RetryStore::Marker if state.marker.has_free_lines() => self.find_in_marker(state, message, claim),
            RetryStore::Marker | RetryStore::None => None,
        }
    }

    fn find_in_marker(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        message: &Message,
        claim: &Claim<D::Token>,
    ) -> Option<WaitingRetry> {
        // A lost delivery says nothing about the messages that have returned with it.
        if !self.ownership()(claim) {
            return None;
        }
        let retry = state.marker.find(message, self.driver.facts().keys.is_left_to_consumer);
        self.write_marker_soon(state);
        retry
    }

    /// Leaves the rest of the delay to a reader that retries in place, and otherwise holds the message for it.
    #[cold]
    pub(super) fn resume(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        store: RetryStore,
        (message, claim): (Message, Claim<D::Token>),
        retry: WaitingRetry,
    ) {
        let (receipt, retry) = (Receipt::new(), self.in_place(retry));
        if store == RetryStore::Marker {
            state.marker.hold(&message, receipt.number());
        }
        if state.budget.limits.reader.retries_in_place {
            state.buffer.push(receipt.with_token(retry), message, claim, self.clock.now());
        } else {
            let attempt = retry.attempt.max(message.attempt());
            self.hold_until(
                state,
                receipt,
                (message.with_attempt(attempt), claim),
                retry.due,
                Duration::ZERO,
            );
        }
    }

    /// Returns the receipt for a delivery that becomes ready again.
    pub(super) fn restored(&self, state: &State<D::Token>, receipt: &Receipt) -> Receipt {
        match state.marker.retry_of(receipt.number()) {
            Some(retry) => receipt.duplicate().with_token(self.in_place(retry)),
            None => receipt.duplicate(),
        }
    }

    fn in_place(&self, WaitingRetry { attempt, due }: WaitingRetry) -> RetryInPlace {
        let rest = due.duration_since(self.clock.wall()).unwrap_or_default();
        RetryInPlace { attempt, due: after(self.clock.now(), rest) }
    }
}

/// Reads and writes the marker.
impl<D: Driver> Shared<D> {
    /// Brings the marker up to date for the messages of a fetch.
    pub(super) async fn prepare_marker(&self, fetched: &[(Message, D::Token)], reader: Reader) {
        let facts = self.driver.facts();
        if facts.retry_store_for(reader) != RetryStore::Marker {
            return;
        }
        let needs_read = self.with(|state| {
            let (has_returns, owns) =
                (fetched.iter().any(|(message, _)| message.has_returned()), self.ownership());
            let State { buffer, marker, .. } = &mut **state;
            marker.check_holders(has_returns, |number| buffer.claim(number).is_some_and(|claim| owns(claim)));
            marker.needs_read(has_returns, facts.keys.is_left_to_consumer, self.clock.now())
        });
        if needs_read {
            // The box keeps the task of each fetch small.
            Box::pin(self.closing.run_until_cancelled(self.read_marker())).await;
        }
    }

    async fn read_marker(&self) {
        let read = self.with_timeout("read retries", MARKER_READ_TIMEOUT, async {
            let _guard = self.marker_access.lock().await;
            let stored = self.call("read retries", || self.driver.read_retry_marker()).await?;
            self.with(|state| state.marker.read(&stored, self.clock.now(), self.clock.wall()));
            Ok(())
        });
        // If a message fails, the write has the warning.
        if let Err(error) = read.await {
            tracing::debug!(
                target: LOG, queue = self.driver.queue_name(), error = %Escaped(Chain(&error)),
                "cannot read the stored attempts, so those of returned messages may start again"
            );
            self.with(|state| state.marker.postpone_read(after(self.clock.now(), pause_after(&error))));
        }
    }

    /// Starts the task that writes the changes, if there are some, and it does not run.
    pub(super) fn write_marker_soon(self: &Arc<Self>, state: &mut Locked<'_, D>) {
        if !state.marker.changes().is_empty() && !replace(&mut state.marker.is_writing, true) {
            let shared = Arc::clone(self);
            state.spawn(async move {
                shared.closing.run_until_cancelled(shared.write_marker()).await;
            });
        }
    }

    async fn write_marker(&self) {
        while self.with(|state| {
            state.marker.is_writing = !state.marker.changes().is_empty();
            state.marker.is_writing
        }) {
            let written = self.with_timeout("store retries", CALL_TIMEOUT, self.write_changes()).await;
            self.with(|state| {
                state.marker.failure = written.clone().err();
                self.warn_about_marker(state);
                self.update_watched(state);
            });
            self.progressed.notify_waiters();
            match written {
                Ok(()) => drop(within(&*self.clock, WRITE_PAUSE, self.write_marker_now.notified()).await),
                Err(error) => {
                    let queue = self.driver.queue_name();
                    tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot store attempts; trying again");
                    self.clock.sleep(pause_after(&error)).await;
                }
            }
        }
    }

    async fn write_changes(&self) -> Result<()> {
        let _guard = self.marker_access.lock().await;
        let (changes, now) = (self.with(|state| state.marker.changes().clone()), self.clock.wall());
        let edit = |stored: &[_]| edit(stored, &changes, now);
        self.call("store retries", || self.driver.edit_retry_marker(&edit)).await?;
        self.with(|state| state.marker.confirm(&changes));
        Ok(())
    }

    /// Warns once if the marker cannot be written while a message keeps failing. An outage has its own warning.
    fn warn_about_marker(&self, State { marker, .. }: &mut State<D::Token>) {
        if let Some(error) = &marker.failure
            && marker.has_repeated_failure
            && !(is_unreachable(error) || matches!(error.kind(), ErrorKind::Closed | ErrorKind::Unconfirmed))
            && !replace(&mut marker.has_warned, true)
        {
            tracing::warn!(
                target: LOG, queue = self.driver.queue_name(), error = %Escaped(Chain(error)),
                "a restart would begin the attempts of a failing message again, because they cannot be stored (no \
                 message is lost); fix the cause, which is often a missing permission"
            );
        }
    }

    /// Waits briefly until the broker has all changes, unless it refuses them.
    pub(super) async fn flush_marker(&self) {
        let is_done = || {
            self.with(|state| {
                state.marker.changes().is_empty() || state.marker.failure.is_some() || state.is_closing()
            })
        };
        if is_done() {
            return;
        }
        let flushed = async {
            loop {
                let progressed = self.progressed.notified();
                if is_done() {
                    return;
                }
                self.write_marker_now.notify_one();
                progressed.await;
            }
        };
        Box::pin(within(&*self.clock, MARKER_FLUSH_TIMEOUT, flushed)).await;
    }
}

fn pause_after(error: &Error) -> Duration {
    if error.is_for_missing_permission() { REFUSAL_PAUSE } else { FAILURE_PAUSE }
}
