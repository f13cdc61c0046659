//! Carries out the verdicts on messages: starts their settlements, or keeps them for a *retry in place*, which waits in
//! the scheduler so that later messages of its key cannot overtake it.
//!
//! Call these functions without the consumer's lock. A worker does not wait for the broker: `report.rs` gets the results.

use std::iter::from_fn;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::ready;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::unconstrained;

use super::control::Control;
use super::in_flight::InFlight;
use super::intake::follow_retries;
use super::lifecycle::small_batch;
use super::log::LOG;
use super::report::{self, Settling};
use super::scheduler::Order;
use crate::clock::after;
use crate::clock::backoff::Backoff;
use crate::codec::queue::is_dead_letter_queue;
use crate::error::warnings::limited_warn;
use crate::error::{Escaped, catch, catch_async};
use crate::source::{Nack, REQUEUE_PAUSES, RetryInPlace, Settlement, settle};

/// Starts the settlements of all workers of a consumer.
pub(super) struct Settler {
    pub(super) control: Arc<Control>,
    /// Passes settlements that do not end at once to the task that reports them. The scheduler limits their number.
    pub(super) settling: UnboundedSender<Settling>,
}

impl Settler {
    /// Acks messages with one call of the source.
    pub(super) fn ack(&self, mut messages: Vec<Box<InFlight>>) {
        if messages.is_empty() {
            return;
        }
        let mut receipts = Vec::with_capacity(messages.len());
        receipts.extend(messages.iter_mut().filter_map(|in_flight| in_flight.receipt.take()));
        let results = catch("ack", || self.control.source.ack_batch(receipts))
            .unwrap_or_else(|panic| ready(vec![Err(panic); messages.len()]).boxed());
        self.report(Settling { messages, results });
    }

    /// Takes the messages of a call out of `batch`, in order. Returns true if all return to the queue at once.
    pub(super) fn settle(&self, batch: &mut Vec<Box<InFlight>>) -> bool {
        let control = &self.control;
        let settlements = batch.iter().map(|in_flight| (&in_flight.message, &in_flight.verdict.settlement));
        let has_summary = batch.len() > 1 && control.log.summarize(settlements);
        batch.iter_mut().for_each(|in_flight| in_flight.call.has_summary = has_summary);
        let all_return_at_once = batch.iter().all(|in_flight| match in_flight.verdict.settlement {
            // Dead letters of a dead-letter queue stay in it.
            Settlement::Nack(Nack::DeadLetter { .. }) => is_dead_letter_queue(&control.queue),
            _ => {
                !control.rules.stays_in_place(in_flight)
                    && in_flight.is_requeue_loop()
                    && in_flight.loss.is_none()
            }
        });
        batch.reverse();
        loop {
            self.ack(from_fn(|| batch.pop_if(|in_flight| in_flight.is_acked())).collect());
            let Some(mut in_flight) = batch.pop() else { return all_return_at_once };
            if control.rules.stays_in_place(&in_flight) {
                retry_in_place(control, in_flight);
            } else {
                warn_about_delivery_limit(control, &in_flight);
                let result =
                    settle(&*control.source, in_flight.receipt.take(), &in_flight.verdict.settlement);
                self.report(Settling {
                    messages: vec![in_flight],
                    results: result.map(|result| vec![result]).boxed(),
                });
            }
        }
    }

    fn report(&self, mut settling: Settling) {
        // Otherwise, tokio would hide results that are there, as soon as the worker has used up its budget.
        match unconstrained(catch_async("settle", &mut settling.results)).now_or_never() {
            Some(results) => report::settled(&self.control, settling.messages, results),
            // This fails only if that task has died, which ends the consumer with an error.
            None => drop(self.settling.send(settling)),
        }
    }
}

/// Returns a message to the scheduler for the delay of its retry or requeue. It keeps its key.
///
/// The broker gets no settlement, and still has an earlier attempt. So the next one is stored through the source, and
/// kept in the notes unless the source is sure to restore it. A redelivery then continues with it.
pub(super) fn retry_in_place(control: &Control, mut in_flight: Box<InFlight>) {
    let (delay, mut is_retry) = match in_flight.verdict.settlement {
        Settlement::Nack(Nack::Retry { delay, .. }) => (delay.unwrap_or_default(), true),
        Settlement::Nack(Nack::RequeueAfter { delay, .. }) => (delay, false),
        _ => (Backoff::SHORTEST, false),
    };
    in_flight.requeues = in_flight.requeues.saturating_add(in_flight.is_requeue_loop().into());
    let delay = if in_flight.is_requeue_loop() { REQUEUE_PAUSES.delay(in_flight.requeues, 0) } else { delay };
    let due = after(in_flight.call.ended, delay.max(Backoff::SHORTEST));
    let retry = RetryInPlace { attempt: in_flight.message.attempt().saturating_add(is_retry.into()), due };
    let (is_stopping, receipt) =
        control.read(|state| (state.scheduler.is_stopping(), state.keeper.receipt(in_flight.id)));
    // Also during a shutdown, because a call that outlasts the time between two deploys would otherwise never count.
    let is_stored = is_retry && receipt.is_some_and(|receipt| retry.store(&*control.source, &receipt));
    if is_stopping {
        // The message is about to be released, which reports this outcome.
        is_retry = false;
    } else {
        report::report(control, std::slice::from_ref(&in_flight), &[Ok(())], |_, _| ());
        in_flight.message = in_flight.message.with_attempt(retry.attempt);
        in_flight.since = due;
        in_flight.reset(due);
    }
    in_flight.place.small_batch = small_batch(control, &in_flight);
    in_flight.place.is_pinned = !control.rules.requeues_retries();
    let blocked = control.update(|state, now| {
        if is_retry {
            state.keeper.count_retry(in_flight.id);
        }
        state.notes.update(&in_flight.message, |notes| {
            notes.has_waited_in_place = true;
            notes.retry = (!is_stored).then_some(retry);
        });
        state.delay(in_flight, due);
        follow_retries(control, state);
        state
            .scheduler
            .key_that_blocks_partition(now)
            .filter(|key| key.is_lasting(now))
            .map(ToString::to_string)
    });
    // The other partitions can go on, so the consumer may report no stall.
    if let Some(key) = blocked {
        limited_warn!(
            control.warnings.blocked_partitions, control.clock.now(), target: LOG, queue = &*control.queue,
            "a partition is stalled, because waiting records have filled its prefetch: {}", Escaped(&key)
        );
    }
}

/// Warns if the retry of an ordered message has to wait in the broker.
fn warn_about_delivery_limit(control: &Control, in_flight: &InFlight) {
    let InFlight { message, place, verdict, .. } = in_flight;
    if control.rules.order == Order::ByKeyThroughRetries
        && place.key.is_some()
        && control.rules.nears_delivery_limit(in_flight)
        && matches!(verdict.settlement, Settlement::Nack(Nack::Retry { .. } | Nack::RequeueAfter { .. }))
    {
        limited_warn!(
            control.warnings.reordering_warnings, control.clock.now(), target: LOG, queue = &*control.queue, id = message.id(),
            "later messages with the same key will overtake a retry, which now waits in the broker, because it has \
             almost reached the queue's delivery limit; raise that limit, or use a keyed queue"
        );
    }
}
