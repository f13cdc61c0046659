//! Lets a retry wait in this process while the broker refuses to store it.

use std::mem::replace;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::buffer::Claim;
use super::delayed::{Delay, Delayed};
use super::driver::{Action, Driver};
use super::reply::Reply;
use super::retry_store::RetryStore;
use super::shared::{LOG, Locked, Shared};
use crate::clock::after;
use crate::error::{Chain, Error, Escaped};
use crate::message::Message;
use crate::source::{DeadLetter, Receipt, RetryInPlace};

/// The memory of a held message besides its content: its entries here and in the driver.
const HOLD_OVERHEAD: usize = 2_048;

/// After a transient refusal, the time until the broker is asked again.
const NEXT_OFFER: Duration = Duration::from_secs(30);

/// The time without a refused retry after which the next one gets a warning again.
const QUIET: Duration = Duration::from_secs(600);

impl<D: Driver> Shared<D> {
    /// Holds a message for its delay, or until the broker is asked again.
    ///
    /// The delivery stays unsettled, and counts as in flight. So it returns to the queue if the source ends. While such
    /// messages exceed the limit in bytes, the source fetches nothing.
    pub(super) fn hold(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        claim: Claim<D::Token>,
        (message, delay): (Message, Duration),
        refusal: &Error,
    ) {
        let (queue, now) = (self.driver.queue_name(), self.clock.now());
        // A refused dead letter has its own warning.
        let is_retry = DeadLetter::pending(&message).is_none();
        if is_retry && state.recovery.held_at.replace(now).is_none_or(|last| after(last, QUIET) <= now) {
            tracing::warn!(
                target: LOG, queue, error = %Escaped(Chain(refusal)),
                "the broker refused to schedule a retry, so retries are waiting in this process's memory instead \
                 (no message is lost); the error has the cause, such as a slow broker or a missing permission (see \
                 `docs/reference/existing_queues.md`)"
            );
        }
        self.driver.set_in_use(&claim.token, false);
        let wait = if refusal.is_transient() { delay.min(NEXT_OFFER) } else { delay };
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
            && !replace(&mut state.recovery.has_filled_prefetch, true)
        {
            tracing::warn!(
                target: LOG, queue, error = %Escaped(Chain(refusal)),
                "no new messages are being fetched, because retries that the broker refused to schedule have \
                 filled `max_prefetch_bytes`; fix the cause of the refusal, such as a missing permission"
            );
        }
    }

    /// Holds a message until the `end`, after which the `rest` of its delay remains.
    pub(super) fn hold_until(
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
        self.publish(state);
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
