//! The bookkeeping for a message under the consumer's lock. Workers and streams share it.
//!
//! 1. [`admit`] passes a received message to the scheduler, and its receipt to the keeper.
//! 2. [`start`] follows the scheduler's `Step::Start`, and decides whether the handler gets the message.
//! 3. [`end`] follows the call, when each message has its verdict. It frees the worker, but not the key.
//!
//! `report.rs` frees the key when the settlement has ended. [`crashes`] defines the terms *suspect* and *prime suspect*.

use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::control::{Control, State};
use super::in_flight::{InFlight, Notes, RouteSlot};
use super::verdict::Verdict;
use crate::clock::after;
use crate::codec::queue::is_dead_letter_queue;
use crate::error::warnings::limited_warn;
use crate::handler::{Outcome, Record};
use crate::message::Message;
use crate::source::crashes::{self, Losses, Suspicion};
use crate::source::{Delivery, Nack, RetryInPlace, Settlement, expiry, key_facts};

/// The target of spans and logs about calls.
pub(super) const LOG: &str = "windlass::consumer::worker";

/// The number of attempts in a full batch. Most failures have nothing to do with the messages.
const FULL_ATTEMPTS: u32 = 2;

/// The factor by which the batch shrinks with each later attempt.
const SHRINKING: usize = 10;

/// The time between two checks whether the handler of a message's earlier delivery has ended.
const EARLIER_CALL_CHECK: Duration = Duration::from_secs(1);

/// Returns the size of the batch for a message, if it must be smaller than usual.
///
/// A bad message fails its whole batch. Retries in ever smaller batches find it with few calls, and the last one runs alone. So
/// it dead-letters no other message, unless that one has no retries. The same holds for a message whose deliveries end
/// without a settlement.
pub(super) fn small_batch(control: &Control, in_flight: &InFlight) -> Option<usize> {
    let InFlight { message, notes, place, .. } = in_flight;
    match (control.rules.batch_size, message.attempt()) {
        (1, _) => None,
        _ if place.suspicion.is_some() || notes.losses.total() >= Message::SUSPICIOUS => Some(1),
        (_, ..=1) => None,
        _ if control.retry_policy.is_last_attempt(message) => Some(1),
        (_, ..=FULL_ATTEMPTS) => None,
        (size, attempt) => Some(size.div_ceil(SHRINKING.saturating_pow(attempt - FULL_ATTEMPTS))),
    }
}

/// Returns the reason to run a message alone, adjusted to what this process knows and to the kind of its queue.
fn suspicion(control: &Control, InFlight { message, notes, .. }: &InFlight) -> Option<Suspicion> {
    match Suspicion::of(message, notes.losses, control.capabilities)? {
        // This process has survived one of its deliveries.
        Suspicion::Uncounted if *notes != Notes::default() => None,
        // Each time that a tool lists a dead letter can count as a delivery.
        Suspicion::Uncounted if is_dead_letter_queue(&control.queue) => None,
        suspicion if control.rules.limits_deliveries => Some(suspicion),
        // A keyed queue with a single active consumer, where each deploy counts as a crash.
        suspicion if control.rules.fixed_prefetch.is_some() => suspicion.with_counted_deploys(),
        suspicion => suspicion.without_dead_letters(),
    }
}

/// Passes a new message to the keeper and the scheduler.
pub(super) fn admit(control: &Control, mut in_flight: Box<InFlight>, state: &mut State, now: Instant) {
    (in_flight.since, in_flight.place.arrived_at) = (now, now);
    in_flight.notes = state.notes.get(&in_flight.message);
    resume_retry(control, &mut in_flight);
    if let Some(receipt) = in_flight.receipt.take() {
        in_flight.id = state.keeper.add_new(receipt, now);
    }
    in_flight.place.suspicion =
        suspicion(control, &in_flight).filter(|found| state.scheduler.would_isolate(*found));
    in_flight.place.small_batch = small_batch(control, &in_flight);
    state.scheduler.arrive(in_flight);
}

/// Lets a new message continue the retry in place of its earlier delivery, which may have been to another process.
fn resume_retry(control: &Control, in_flight: &mut InFlight) {
    let stored = in_flight.receipt.as_ref().and_then(RetryInPlace::stored_in);
    let Some(retry) = in_flight.notes.retry.max(stored) else { return };
    let Some(receipt) = in_flight.receipt.take() else { return };
    let Delivery { message, receipt } =
        retry.resume(Delivery { message: in_flight.message.clone(), receipt });
    (in_flight.message, in_flight.receipt) = (message, Some(receipt));
    // A prime suspect holds up all keys until it has run alone, and each further crash would bring its dead letter closer.
    if control.rules.limits_deliveries
        && in_flight.message.is_prime_suspect()
        && !in_flight.notes.has_waited_in_place
    {
        return;
    }
    // Near the delivery limit, the message could be dropped before its delay ends. An operator who names one waits for it.
    if control.rules.retries_in_place(in_flight) && !control.poison_ids.contains(&in_flight.message) {
        in_flight.since = in_flight.since.max(retry.due);
    }
    (in_flight.place.resumes_at, in_flight.place.is_held_by_retry) = (Some(in_flight.since), true);
    in_flight.place.is_pinned = !control.rules.requeues_retries();
}

/// Begins a call. Marks each message that the program may get, and gives a verdict to the others.
pub(super) fn start(control: &Control, batch: &mut [Box<InFlight>], state: &mut State, now: Instant) {
    let mut first: Option<Arc<Record>> = None;
    for in_flight in batch {
        in_flight.loss = state.keeper.start(in_flight.id, now);
        // An earlier delivery can have ended since the message arrived.
        in_flight.notes = state.notes.get(&in_flight.message);
        in_flight.call.began = now;
        if let Some(settlement) = settlement_without_call(control, in_flight, state, now) {
            in_flight.verdict = control.decide(in_flight, Outcome::NotCalled, settlement, None, None);
            continue;
        }
        in_flight.call.is_made = true;
        if !control.rules.reader.is_stream {
            let mut record = Record::new(control.system, Some((in_flight.since, now)));
            record.is_queue_full = in_flight.place.route_slot == RouteSlot::Refused;
            let record = record.shared(state.last_record.take());
            let call = Arc::clone(first.get_or_insert_with(|| Arc::clone(&record)));
            in_flight.call.record = Some(record);
            // At once, because a later message of this batch can be its next delivery.
            state.running.begin(in_flight, call);
        }
    }
}

/// Returns the settlement for a message that needs no call, or must not be handled now.
///
/// The first rule that applies decides:
///
/// 1. A delivery that the broker has taken back is requeued.
/// 2. A message whose earlier delivery has succeeded too late is acked. This comes before all dead letters, because the
///    work is done.
/// 3. A suspect that an operator has named, a poison message or an expired message is dead-lettered.
/// 4. A message whose earlier delivery is still being handled gets `must_wait`. Its requeue takes effect only if
///    `defer_waiting` does not keep it.
#[inline]
fn settlement_without_call(
    control: &Control,
    in_flight: &mut InFlight,
    state: &mut State,
    now: Instant,
) -> Option<Settlement> {
    let Control { rules, capabilities, poison_ids, .. } = control;
    let InFlight { message, notes, .. } = &*in_flight;
    if let Some(loss) = in_flight.loss {
        if rules.keeps_order(in_flight) && capabilities.lease.is_some() {
            if !state.scheduler.is_releasing() {
                limited_warn!(
                    control.warnings.reordering_warnings, now, target: LOG, queue = &*control.queue, id = message.id(),
                    "messages are being requeued and may be handled out of order, because a prefetched \
                     message's lease expired before its handler started; if this repeats, use a longer lease \
                     (`lease_ms`)"
                );
            }
            // Later messages of the key may still have their lease, and would overtake this one.
            state.scheduler.release_unpinned();
        }
        // The broker delivers earlier messages of its key again, too. They must be handled first.
        return Some(Nack::requeue_now(loss.code()).into());
    }
    if state.late_successes.take(message, capabilities, now) {
        tracing::info!(
            target: LOG, queue = &*control.queue, id = message.id(),
            "acking a redelivered message without handling it again, because its earlier delivery has succeeded"
        );
        in_flight.call.is_covered = true;
        return Some(Settlement::Ack);
    }
    if let Some(named) = poison_ids.end_suspect(message, notes.losses, *capabilities) {
        return Some(named.into());
    }
    let must_wait = state.running.has_earlier_delivery(in_flight, &state.keeper);
    if rules.limits_deliveries
        && let Some(poison) = crashes::dead_letter(message, notes.losses, *capabilities, rules.max_deliveries)
        && !(must_wait && awaits_healthy_call(control, in_flight, state, now))
    {
        return Some(poison.into());
    }
    // The call for an earlier delivery may still succeed.
    if !must_wait && expiry::has_expired(message, &control.queue, &*control.clock) {
        return Some(expiry::dead_letter().into());
    }
    in_flight.call.must_wait = must_wait;
    must_wait.then(|| Nack::requeue_now("still_running").into())
}

/// Returns true if the call for an earlier delivery is within its `timeout`, and the broker would not drop the message soon.
#[cold]
fn awaits_healthy_call(control: &Control, in_flight: &InFlight, state: &State, now: Instant) -> bool {
    state.running.awaited_until(in_flight.id, control.rules.call_timeout).is_some_and(|end| now < end)
        && !control.rules.nears_delivery_limit(in_flight)
}

/// Names a suspect that the program is about to get. Call this without the lock.
#[inline]
pub(super) fn announce(control: &Control, InFlight { message, place, .. }: &InFlight) {
    let Control { queue, capabilities, rules, .. } = control;
    if let Some(suspicion) = place.suspicion {
        crashes::announce(queue, message, suspicion, *capabilities, rules.limits_deliveries);
    } else if rules.fixed_prefetch.is_some() {
        crashes::announce_beside_others(queue, message);
    }
}

/// Ends a call whose messages have their verdicts.
pub(super) fn end(control: &Control, batch: &mut [Box<InFlight>], state: &mut State, now: Instant) {
    let (mut has_succeeded, mut has_nack, mut called) = (false, false, 0);
    for in_flight in batch.iter() {
        has_succeeded |= matches!(in_flight.verdict.outcome, Outcome::Done);
        has_nack |= !in_flight.is_acked();
        called += usize::from(in_flight.call.is_made);
    }
    state.scheduler.finish(batch, has_succeeded);
    let was_alone = called == 1 || batch.len() == 1;
    if called > 0 {
        state.stalls.note_movement(now);
    }
    for in_flight in batch.iter_mut() {
        let is_awaited = state.running.end(in_flight);
        // The delivery that waits can start before the ack of this one has failed.
        if is_awaited && in_flight.has_succeeded() && !state.keeper.is_in_flight(in_flight.id) {
            state.late_successes.add(&in_flight.message, now);
            in_flight.call.is_remembered = true;
        }
        in_flight.has_started |= in_flight.call.is_made || in_flight.call.must_wait;
        in_flight.has_had_call |= in_flight.call.is_made;
        in_flight.call.ended = now;
        // Only an event needs the record from here on.
        if control.on_event.is_empty() {
            state.last_record = in_flight.call.record.take();
        }
        let Settlement::Nack(nack) = &in_flight.verdict.settlement else {
            state.stalls.failures.note_ack(now);
            continue;
        };
        if in_flight.place.suspicion == Some(Suspicion::Uncounted) {
            state.notes.update(&in_flight.message, |notes| notes.was_isolated = true);
        }
        if matches!(nack, Nack::Retry { .. }) && state.keeper.loss(in_flight.id).is_none() {
            note_retry(control, in_flight, was_alone, state);
        }
    }
    if has_nack {
        note_failures(control, batch, state, now);
    }
}

/// Moves the messages from `batch` back to the scheduler that wait for the handler of their earlier delivery.
pub(super) fn defer_waiting(
    control: &Control,
    batch: &mut Vec<Box<InFlight>>,
    state: &mut State,
    now: Instant,
) {
    // A consumer that pauses or stops must not keep them.
    if !state.scheduler.is_running() {
        return;
    }
    for mut in_flight in batch.extract_if(.., |in_flight| in_flight.call.must_wait) {
        in_flight.reset(now);
        in_flight.place.is_pinned = true;
        in_flight.place.small_batch = small_batch(control, &in_flight);
        state.delay(in_flight, after(now, EARLIER_CALL_CHECK));
    }
}

/// Tells the stall detector that a call has failed, and the scheduler which keys now wait for a retry.
fn note_failures(control: &Control, batch: &mut [Box<InFlight>], state: &mut State, now: Instant) {
    let mut is_first = true;
    for in_flight in batch {
        // A handler whose delivery is lost fails because its token is cancelled.
        in_flight.verdict.failure.take_if(|_| state.keeper.loss(in_flight.id).is_some());
        let Verdict { failure, settlement: Settlement::Nack(nack), .. } = &in_flight.verdict else {
            continue;
        };
        let is_postponed = in_flight.call.is_made && matches!(nack, Nack::RequeueAfter { .. });
        if (failure.is_some() || is_postponed) && control.rules.stays_in_place(in_flight) {
            state.scheduler.note_failing_key(in_flight, nack, now);
        }
        let Some(failure) = failure else { continue };
        if take(&mut is_first) {
            state.stalls.failures.note_failure(in_flight.call.began, failure, nack.delay(), now);
            if let Some(key) = in_flight.message.key_in_queue()
                && !matches!(nack, Nack::DeadLetter { .. })
                && key_facts(&*control.source).is_ordered()
            {
                state.stalls.failures.note_held_key(&key, &in_flight.message, &failure.cause);
            }
        }
        state.stalls.failures.note_failed_message(&in_flight.message);
    }
}

/// Notes a retry. `was_alone` is true if its call had no other message.
fn note_retry(
    control: &Control,
    InFlight { message, notes, .. }: &InFlight,
    was_alone: bool,
    state: &mut State,
) {
    let needs_note = was_alone && !control.rules.has_exact_attempts;
    if needs_note || notes.losses.total() > 0 {
        state.notes.update(message, |notes| {
            notes.has_failed_alone |= needs_note;
            notes.losses = Losses::default();
        });
    }
}
