//! Applies the consumer's rules to a message: when it arrives, when its call starts, and when it has a result.
//!
//! The program decides on a result. The readiness replaces only a settlement that the program has left open, and only
//! for a message that may have further calls.

use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::call_failure::CallFailure;
use super::callee::Output;
use super::control::{Control, State};
use super::in_flight::{Decision, InFlight, Notes};
use super::on_result::{default_nack, default_on_result, wait_for_codec};
use super::retry_limits::within_retention;
use super::span::LOG;
use crate::clock::after;
use crate::error::{Escaped, panic_text};
use crate::handler::{HandlerError, Outcome, Record};
use crate::message::Message;
use crate::source::crashes::{self, Losses, Suspicion};
use crate::source::{Cause, Delivery, Nack, Settlement, key_facts};
use crate::warnings::{limited_error, limited_warn};

/// From this attempt on, a message of a batch runs alone.
const FIRST_ATTEMPT_ALONE: u32 = 3;

/// The time between two checks whether the handler of a message's earlier delivery has ended.
const EARLIER_CALL_CHECK: Duration = Duration::from_secs(1);

pub(super) type OnResult = Box<dyn Fn(Result<Output, HandlerError>, &Message) -> Settlement + Send + Sync>;

/// Turns the user's function for the results of a handler with the output `O` into one for any handler.
pub(super) fn erase<O: 'static>(
    decide: impl Fn(&Result<O, HandlerError>, &Message) -> Settlement + Send + Sync + 'static,
) -> OnResult {
    Box::new(move |result, message| {
        let result = match result {
            Ok(output) => match output.downcast() {
                Ok(output) => Ok(*output),
                Err(_) => unreachable!("the builder takes the handler and this function for the same output"),
            },
            Err(error) => Err(error),
        };
        decide(&result, message)
    })
}

/// Returns the size of the batch for a message, if it must be smaller than usual.
///
/// A bad message fails its whole batch. Retries in small batches, and then alone, find it with few calls. So it
/// dead-letters no other message, unless that one has no retries. The same holds for a message whose deliveries end
/// without a settlement.
pub(super) fn small_batch(control: &Control, in_flight: &InFlight) -> Option<usize> {
    let InFlight { message, notes, place, .. } = in_flight;
    match (control.rules.batch_size, message.attempt()) {
        (1, _) => None,
        _ if place.suspicion.is_some() || notes.losses.total() >= Message::SUSPICIOUS => Some(1),
        (_, ..=1) => None,
        (size, ..FIRST_ATTEMPT_ALONE) if !control.retry_policy.is_last_attempt(message) => Some(size.isqrt()),
        _ => Some(1),
    }
}

fn suspicion(control: &Control, InFlight { message, notes, .. }: &InFlight) -> Option<Suspicion> {
    match Suspicion::of(message, notes.losses, control.capabilities)? {
        // This process has survived one of its deliveries.
        Suspicion::Uncounted if *notes != Notes::default() => None,
        suspicion if control.rules.limits_deliveries => Some(suspicion),
        suspicion if control.rules.fixed_prefetch.is_some() => suspicion.with_counted_deploys(),
        suspicion => suspicion.without_dead_letters(),
    }
}

/// Passes a new message to the keeper and the scheduler.
pub(super) fn admit(control: &Control, mut in_flight: Box<InFlight>, state: &mut State, now: Instant) {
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

/// Lets a new message continue the retry in place of its earlier delivery.
fn resume_retry(control: &Control, in_flight: &mut InFlight) {
    let Some(retry) = in_flight.notes.retry else { return };
    let Some(receipt) = in_flight.receipt.take() else { return };
    let Delivery { message, receipt } =
        retry.resume(Delivery { message: in_flight.message.clone(), receipt });
    (in_flight.message, in_flight.receipt) = (message, Some(receipt));
    // Near the delivery limit, the message could be dropped before its delay ends.
    if control.rules.retries_in_place(in_flight) {
        in_flight.since = in_flight.since.max(retry.due);
    }
    in_flight.place.resumes_at = Some(in_flight.since);
    in_flight.place.is_pinned = !control.rules.requeues_retries();
}

/// Begins a call. Gives a record to each message that may reach the handler, and a settlement to the others.
pub(super) fn start(control: &Control, batch: &mut [Box<InFlight>], state: &mut State, now: Instant) {
    let Control { rules, capabilities, system, .. } = *control;
    let mut first: Option<Arc<Record>> = None;
    for in_flight in batch {
        in_flight.loss = state.keeper.start(in_flight.id, now);
        // An earlier delivery can have ended since the message arrived.
        in_flight.notes = state.notes.get(&in_flight.message);
        in_flight.decision.began = now;
        let nack = if let Some(loss) = in_flight.loss {
            if rules.keeps_order(in_flight) && capabilities.lease.is_some() {
                if !state.scheduler.is_releasing() {
                    limited_warn!(
                        control.warnings.lost_places, now, target: LOG, queue = &*control.queue, id = in_flight.message.id(),
                        "messages are being requeued and may be handled out of order, because a prefetched \
                         message's lease expired before its handler started; if this repeats, use a longer lease \
                         (`lease_ms`)"
                    );
                }
                // Later messages of the key may still have their lease, and would overtake this one.
                state.scheduler.release_unpinned();
            }
            // The broker delivers earlier messages of its key again, too. They must be handled first.
            Nack::requeue_now(loss.code())
        } else if let Some(nack) = crashes::dead_letter(
            &in_flight.message,
            in_flight.notes.losses,
            capabilities,
            rules.limits_deliveries,
            rules.max_deliveries,
        ) {
            nack
        } else if state.running.has_earlier_delivery(in_flight, &state.keeper) {
            in_flight.decision.must_wait = true;
            Nack::requeue_now("still_running")
        } else {
            let record = Record::new(system, now.saturating_duration_since(in_flight.since));
            let call = Arc::clone(first.get_or_insert_with(|| Arc::clone(&record)));
            in_flight.decision.record = Some(record);
            // At once, because a later message of this batch can be its next delivery.
            state.running.begin(in_flight, call);
            continue;
        };
        in_flight.decision.settlement = nack.into();
    }
}

/// Asks `on_result`, or the default mapping, for the settlement of a result. Needs no lock.
pub(super) fn decide(
    control: &Control,
    on_result: Option<&OnResult>,
    in_flight: &mut InFlight,
    result: Result<Output, HandlerError>,
) {
    let InFlight { message, decision, .. } = in_flight;
    decision.outcome = Outcome::of(&result);
    decision.settlement = settlement(control, on_result, result, message);
    decision.failure = failure(&decision.outcome, &decision.settlement);
    if let (Outcome::Failed(error), Settlement::Nack(nack)) = (&decision.outcome, &decision.settlement)
        && let Some(requeue) = wait_for_service(control, error, nack, message)
    {
        decision.settlement = requeue.into();
    }
}

/// Returns the requeue that replaces a nack, if the service is known to be away, and the program has left the nack open.
fn wait_for_service(control: &Control, error: &HandlerError, nack: &Nack, message: &Message) -> Option<Nack> {
    let is_open = match (error, nack) {
        (_, Nack::Retry { delay: None, .. }) => error.is_transient(),
        (HandlerError::RetryExhausted { .. } | HandlerError::CircuitOpen { .. }, _) => {
            *nack == default_nack(error)
        }
        _ => false,
    };
    match error {
        _ if !is_open => None,
        // Nothing starts until the circuit closes, which can be earlier than the error says.
        HandlerError::CircuitOpen { .. } if control.circuit_opens_until()? > control.clock.now() => {
            Some(Nack::requeue_now("circuit_open"))
        }
        // The circuit seeks a new message for its trial. This one waits as after a failure, so that it does not circle.
        HandlerError::CircuitOpen { retry_after } => {
            let delay = control.retry_policy.delay(message, message, control.capabilities);
            Some(Nack::requeue_after(delay.max(*retry_after), "circuit_open"))
        }
        _ if control.retry_policy.allows_extra_calls(message) && !control.is_ready() => {
            Some(Nack::requeue_now("not_ready"))
        }
        _ => wait_for_codec(error, nack),
    }
}

/// Returns the failure of a call, unless the program has chosen to postpone its message without an error, or to end it.
fn failure(outcome: &Outcome, settlement: &Settlement) -> Option<Box<CallFailure>> {
    let Settlement::Nack(nack) = settlement else { return None };
    let error = match outcome {
        Outcome::Failed(error) => Some(error).filter(|error| error.is_transient()),
        _ => None,
    };
    let has_failed = match nack {
        Nack::Retry { .. } => true,
        Nack::DeadLetter { .. } => matches!(error, Some(HandlerError::RetryExhausted { .. })),
        Nack::RequeueNow { .. } | Nack::RequeueAfter { .. } => error.is_some(),
    };
    has_failed.then(|| Box::new(CallFailure::new(nack, error)))
}

fn settlement(
    control: &Control,
    on_result: Option<&OnResult>,
    result: Result<Output, HandlerError>,
    message: &Message,
) -> Settlement {
    let Some(on_result) = on_result else { return default_on_result(&result) };
    catch_unwind(AssertUnwindSafe(|| on_result(result, message))).unwrap_or_else(|panic| {
        let cause = Cause::new("on_result_panic").with_detail(panic_text(panic));
        limited_error!(
            control.warnings.on_result_panics, control.clock.now(), target: LOG, queue = &*control.queue,
            id = message.id(), cause = %Escaped(&cause), "`on_result` panicked, so the message is treated as \
                failed and follows the retry policy"
        );
        Nack::retry(cause).into()
    })
}

/// Ends a call, and applies the retry policy, which makes its settlements final.
///
/// A message that waits for the handler of its earlier delivery leaves `batch`, and returns to the scheduler.
pub(super) fn conclude(control: &Control, batch: &mut Vec<Box<InFlight>>, state: &mut State, now: Instant) {
    let has_succeeded = batch.iter().any(|in_flight| matches!(in_flight.decision.outcome, Outcome::Done));
    state.scheduler.finish(batch, has_succeeded);
    let called = batch.iter().filter(|in_flight| in_flight.is_called()).count();
    let was_alone = called == 1 || batch.len() == 1;
    if called > 0 {
        state.watchdog.note_movement(now);
    }
    let mut first_failed = None;
    for in_flight in batch.iter_mut() {
        state.running.end(in_flight);
        in_flight.has_started |= in_flight.is_called() || in_flight.decision.must_wait;
        in_flight.decision.ended = now;
        let Settlement::Nack(nack) = &in_flight.decision.settlement else {
            state.watchdog.failures.note_ack(now);
            continue;
        };
        if in_flight.place.suspicion == Some(Suspicion::Uncounted) {
            state.notes.update(&in_flight.message, |notes| notes.was_isolated = true);
        }
        let first = first_failed.get_or_insert_with(|| in_flight.message.clone());
        let nack = control.retry_policy.apply_with_jitter_of(
            first,
            nack.clone(),
            &in_flight.message,
            control.capabilities,
        );
        let nack = crashes::end_if_named(nack, &in_flight.message);
        let nack = within_retention(nack, &in_flight.message, control.clock.wall());
        if matches!(nack, Nack::Retry { .. }) && state.keeper.loss(in_flight.id).is_none() {
            note_retry(control, in_flight, was_alone, state);
        }
        in_flight.decision.settlement = match (nack, in_flight.kind(control.routes.as_deref())) {
            (Nack::DeadLetter { cause }, Some(kind)) => Nack::dead_letter(cause.with_kind(kind)).into(),
            (nack, _) => nack.into(),
        };
    }
    if !batch.iter().all(|in_flight| in_flight.is_acked()) {
        watch_failures(control, batch, state, now);
    }
    // A consumer that pauses or stops must not keep the message.
    if called < batch.len() && state.scheduler.is_running() {
        for mut in_flight in batch.extract_if(.., |in_flight| in_flight.decision.must_wait) {
            in_flight.decision = Decision::new(now);
            in_flight.place.is_pinned = true;
            in_flight.place.small_batch = small_batch(control, &in_flight);
            state.delay(in_flight, after(now, EARLIER_CALL_CHECK));
        }
    }
}

/// Tells the watchdog that a call has failed, and the scheduler which keys now wait for a retry.
fn watch_failures(control: &Control, batch: &mut [Box<InFlight>], state: &mut State, now: Instant) {
    let mut is_first = true;
    for in_flight in batch {
        // A handler whose delivery is lost fails because its token is cancelled.
        in_flight.decision.failure.take_if(|_| state.keeper.loss(in_flight.id).is_some());
        let Decision { failure, settlement: Settlement::Nack(nack), .. } = &in_flight.decision else {
            continue;
        };
        let is_postponed = in_flight.is_called() && matches!(nack, Nack::RequeueAfter { .. });
        if (failure.is_some() || is_postponed) && control.rules.stays_in_place(in_flight) {
            state.scheduler.note_failing_key(in_flight, nack, now);
        }
        let Some(failure) = failure else { continue };
        if take(&mut is_first) {
            state.watchdog.failures.note_failure(in_flight, failure, nack.delay(), now);
            if let Some(key) = in_flight.message.key_in_queue()
                && !matches!(nack, Nack::DeadLetter { .. })
                && key_facts(&*control.source).is_ordered()
            {
                state.watchdog.failures.note_held_key(&key, &in_flight.message, &failure.cause);
            }
        }
        state.watchdog.failures.note_failed_message(&in_flight.message);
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
