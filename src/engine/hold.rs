//! Lets a message wait in this process, if the broker forbids its retry.
//!
//! The delivery stays unsettled, and counts as in flight. So it returns to the queue if the source ends. While such
//! messages exceed the limit in bytes, the source fetches nothing.

use std::mem::replace;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::buffer::Claim;
use super::driver::{Action, Driver};
use super::shared::{LOG, Locked, Shared};
use crate::clock::after;
use crate::error::{Chain, Error, ErrorKind, Escaped};
use crate::message::Message;
use crate::source::{DeadLetter, Receipt};

/// The memory of a waiting message besides its content: its task, and its entries here and in the driver.
const OVERHEAD: usize = 2_048;

/// The time between two checks of the connection, on brokers without leases.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns true for a refusal that waiting does not end, such as a missing permission.
pub(super) fn is_forbidden(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused && !error.is_transient()
}

impl<D: Driver> Shared<D> {
    pub(super) fn hold(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        claim: Claim<D::Token>,
        message: Message,
        delay: Duration,
        refusal: &Error,
    ) {
        // A refused dead letter has its own warning.
        if DeadLetter::pending(&message).is_none() && !replace(&mut state.recovery.has_held_retries, true) {
            tracing::warn!(
                target: LOG,
                queue = self.driver.queue_name(),
                error = %Escaped(Chain(refusal)),
                "retries wait in this process, because the broker refuses them; a restart resets their attempts"
            );
        }
        let (due, bytes) = (after(self.clock.now(), delay), message.size() + OVERHEAD);
        state.recovery.held_bytes += bytes;
        if state.recovery.held_bytes > state.budget.limits.bytes
            && !replace(&mut state.recovery.has_filled_prefetch, true)
        {
            tracing::warn!(
                target: LOG,
                queue = self.driver.queue_name(),
                "nothing is fetched while the retries in this process fill `max_prefetch_bytes`; allow the retries"
            );
        }
        self.driver.set_in_use(&claim.token, false);
        let receipt = state.buffer.hold(message.with_unsettled_deliveries(0), claim, due);
        state.spawn(Arc::clone(self).hold_until(receipt, due, bytes));
        self.start_tending(state);
    }

    async fn hold_until(self: Arc<Self>, receipt: Receipt, due: Instant, bytes: usize) {
        if self.closing.run_until_cancelled(self.renew_until(&receipt, due)).await.is_none() {
            return;
        }
        self.with(|state| {
            state.recovery.held_bytes -= bytes;
            match state.buffer.message(&receipt).and_then(DeadLetter::pending) {
                Some(letter) => {
                    if let Some(held) = state.buffer.remove(&receipt).filter(|held| self.owns(&held.claim)) {
                        drop(self.start(state, held.claim, Action::DeadLetter(letter)));
                    }
                }
                None => {
                    state.buffer.restore(receipt);
                    self.wake_receivers(state);
                }
            }
            if state.receivers.count > 0 {
                self.fetch_if_needed(state);
            }
        });
    }

    /// Waits, and renews the lease meanwhile. If the lease ends anyway, the broker delivers the message again.
    async fn renew_until(self: &Arc<Self>, receipt: &Receipt, due: Instant) {
        let interval = self.capabilities.lease.map_or(CHECK_INTERVAL, |lease| lease / 3);
        loop {
            let renewed = self.with(|state| self.extend(state, receipt.number())).await;
            if due <= self.clock.now() || renewed.is_err_and(|error| error.kind() == ErrorKind::Stale) {
                return;
            }
            self.clock.sleep_until(due.min(after(self.clock.now(), interval))).await;
        }
    }
}
