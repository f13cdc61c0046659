//! Passes the messages of the buffer to the callers of `receive`, and requeues those that get dropped without a
//! settlement.
//!
//! `receive` is cancel safe: a message leaves the buffer only in the poll that returns it.

use std::iter::from_fn;
use std::pin::pin;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::buffer::Claim;
use super::driver::Driver;
use super::read_ahead::MAX_AHEAD;
use super::recovery::Call;
use super::shared::{LOG, Locked, Shared};
use super::state::{Phase, State};
use crate::error::warnings::limited_warn;
use crate::error::{ErrorKind, Result};
use crate::message::Message;
use crate::source::{Delivery, DropGuard, Issuer, Nack, Prefetch, Receipt};

impl<D: Driver> Shared<D> {
    /// Waits until `deliver` takes something from the buffer. The caller has room for `wanted` messages.
    ///
    /// `deliver` runs under the engine's lock, and must return each delivery that it takes. Dropping one there can run its
    /// [guard](Self::guard), which needs that lock.
    pub(super) async fn receive<R>(
        self: &Arc<Self>,
        wanted: usize,
        deliver: impl Fn(&mut Locked<'_, D>) -> Option<R>,
    ) -> Result<R> {
        self.runtime.get_or_init(Handle::current);
        let wanted = wanted.clamp(1, MAX_AHEAD);
        let take = |state: &mut Locked<'_, D>| -> Result<Option<R>> {
            let taken = if self.may_deliver(state)? { deliver(state) } else { None };
            if taken.is_some() && state.runs_low() {
                self.fetch_if_needed(state);
            }
            if taken.is_some() && state.probe.take_check() {
                self.check_for_excess(state);
            }
            Ok(taken)
        };
        // In a busy queue, the next message is already there.
        let (taken, failures) =
            self.with(|state| (take(state), state.recovery.fault(Call::Fetch).map(|fault| fault.in_a_row)));
        if let Some(taken) = taken? {
            return Ok(taken);
        }
        loop {
            let mut arrived = pin!(self.arrived.notified());
            arrived.as_mut().enable();
            let taken = self.with(|state| {
                take(state).inspect(|taken| {
                    if taken.is_none() {
                        self.begin_waiting(state, wanted);
                    }
                })
            });
            if let Some(taken) = taken? {
                return Ok(taken);
            }
            // `begin_waiting` has counted this call, so nothing may return or await before this line.
            let _waiting = Waiting { source: self, wanted };
            // Reports only failures that happen during this call.
            self.with(|state| match state.recovery.fault(Call::Fetch) {
                Some(fault) if Some(fault.in_a_row) != failures => Err(fault.error.clone()),
                _ => Ok(()),
            })?;
            arrived.await;
        }
    }

    /// Opens a released source again. Returns false if the caller has to wait.
    fn may_deliver(&self, state: &mut Locked<'_, D>) -> Result<bool> {
        match state.phase {
            Phase::Open => {}
            // The last stream of a keyed queue may still be returning its messages, which later ones must not overtake.
            Phase::Released if state.releases > 0 && self.watched.borrow().keys.is_left_to_consumer => {
                return state.fatal.clone().map_or(Ok(false), Err);
            }
            Phase::Released => {
                state.phase = Phase::Open;
                self.progressed.notify_waiters();
                self.wake_receivers(state);
            }
            Phase::Closing { .. } => return Err(self.error(ErrorKind::Closed, "receive")),
        }
        state.fatal.clone().map_or(Ok(!state.recovery.is_paused()), Err)
    }

    pub(super) fn deliver_one(self: &Arc<Self>, state: &mut Locked<'_, D>) -> Option<Delivery> {
        self.deliveries(state).next()
    }

    pub(super) fn deliver_batch(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        max: usize,
    ) -> Option<Vec<Delivery>> {
        let mut batch = Vec::with_capacity(max.min(state.buffer.ready()));
        batch.extend(self.deliveries(state).take(max.max(1)));
        (!batch.is_empty()).then_some(batch)
    }

    fn deliveries(self: &Arc<Self>, state: &mut Locked<'_, D>) -> impl Iterator<Item = Delivery> {
        let owns = self.ownership();
        // Also tells the driver that work on the message begins. A partitioned broker refuses that while the partition moves.
        let may_start = move |claim: &Claim<_>| owns(claim) && self.driver.set_in_use(&claim.token, true);
        let has_gap = self.gap();
        let Prefetch { ordered, reader, .. } = state.budget.limits;
        let issuer = Issuer { has_capabilities: !self.capabilities.are_default(), may_reorder: !ordered };
        from_fn(move || {
            if has_gap(state) {
                return None;
            }
            let State { buffer, crashes, rate, probe, .. } = &mut **state;
            let mut delivery = buffer.deliver(&may_start)?;
            crashes.note_delivery(&mut delivery.message, buffer);
            rate.count_received();
            probe.count_start();
            delivery.receipt.set_issuer(issuer);
            if reader.is_behind_wrapper {
                delivery.receipt = self.guard(delivery.receipt);
            }
            Some(delivery)
        })
    }

    /// Returns a test for whether the next message of an ordered source has lost its lease. Later ones may still have
    /// theirs, and must not overtake it, so `begin_waiting` releases the buffer.
    ///
    /// The test is off once two calls of `receive` have overlapped. They have no order to keep, and each call would open the
    /// source again while the other one releases it.
    fn gap(&self) -> impl Fn(&Locked<'_, D>) -> bool {
        let (owns, has_leases) = (self.ownership(), self.capabilities.lease.is_some());
        move |state| {
            has_leases
                && state.budget.limits.ordered
                && !state.receivers.have_overlapped
                && state.buffer.next_claim().is_some_and(|next| !owns(next))
        }
    }

    /// Counts the caller as waiting, until it drops a [`Waiting`].
    fn begin_waiting(self: &Arc<Self>, state: &mut Locked<'_, D>, wanted: usize) {
        if self.gap()(state) {
            limited_warn!(
                state.recovery.reordering_warnings, self.clock.now(), target: LOG, queue = self.driver.queue_name(),
                "messages are being requeued and may be handled out of order, because the lease of a \
                 prefetched message expired; if this repeats, use a longer lease (`lease_ms`)"
            );
            drop(self.start_release(state)); // wakes the caller at its end
        }
        state.receivers.count += 1;
        state.receivers.wanted += wanted;
        if state.receivers.count == 2 {
            state.receivers.have_overlapped = true;
            // Concurrent receivers get their messages in any order, so fetches may overtake each other, too.
            state.parallel_fetches.allow(self.driver.facts().concurrent_fetches);
        }
        // The rate of receives leaves out the time in which the program only waits for the broker. That holds if it has no
        // message in flight, or if it keeps an order: it then has one receiver, so all its free workers wait for this call.
        if state.buffer.in_flight() == 0 || state.budget.limits.ordered {
            state.rate.begin_wait(self.clock.now());
        }
        if state.budget.limits.ordered {
            state.rate.fill_backlog(self.clock.now());
        }
        self.fetch_if_needed(state);
    }

    pub(super) fn wake_receivers(&self, state: &Locked<'_, D>) {
        for _ in 0..state.receivers.count.min(state.buffer.ready()) {
            self.arrived.notify_one();
        }
    }

    /// Applies the rule for [dropped deliveries](crate::source::Drops) to a receipt that goes to a wrapper. The result
    /// must not be dropped with the lock of the engine held.
    ///
    /// A wrapper drops a delivery if its `receive` fails after the inner one, or is cancelled while it awaits something
    /// else. Without leases, such a message would stay in flight until the source closes.
    fn guard(self: &Arc<Self>, receipt: Receipt) -> Receipt {
        let (engine, duplicate) = (Arc::downgrade(self), receipt.duplicate());
        receipt.with_token(DropGuard::new(move || {
            if let Some(engine) = engine.upgrade()
                && engine.settle_dropped(duplicate)
            {
                limited_warn!(
                    engine.wrapper_warnings, engine.clock.now(), target: LOG, queue = engine.driver.queue_name(),
                    "a source wrapper dropped a delivery, so the message returns to the queue; the wrapper's \
                     `receive` must nack any message that it does not return, and must be cancel safe (see \
                     `docs/writing_a_source.md`)"
                );
            }
        }))
    }

    /// Treats the delivery as dropped that a stream's loop still holds when it closes its source, as before `return
    /// Err(..)`.
    ///
    /// If it holds several, nothing shows which of them has failed. Nor does this apply to a stream that retries in place,
    /// as one of a keyed queue does, because its only message in flight may be a retry that waits.
    pub(super) fn settle_last_delivery(self: &Arc<Self>) {
        let watched = self.watched.borrow().clone();
        if watched.prefetch.reader.is_stream
            && !watched.holds_retries
            && !watched.keys.is_left_to_consumer
            && let Some(receipt) = self.with(|state| state.buffer.only_in_flight())
        {
            self.settle_dropped(receipt);
        }
    }

    /// Nacks a dropped delivery. Returns false if it is already settled.
    fn settle_dropped(self: &Arc<Self>, receipt: Receipt) -> bool {
        let Some(message) = self.with(|state| state.buffer.message(&receipt).cloned()) else { return false };
        let watched = self.watched.borrow().clone();
        // A consumer can cancel the `receive` of its wrapper at any time, which must not reorder its keys.
        let keeps_place = watched.has_order() && watched.prefetch.reader.is_behind_wrapper;
        let nack = if keeps_place {
            Nack::requeue_now(Message::DROPPED)
        } else {
            self.drops.nack(&message, &watched)
        };
        drop(self.settle("nack", &[receipt], &nack.into()));
        true
    }
}

/// Counts a `receive` as waiting, until it is dropped.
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
            self.source.start_reviews(state);
        });
    }
}
