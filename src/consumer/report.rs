//! Reports the end of each settlement: updates the statistics and the stall detector, logs it, and emits its event.
//!
//! [`settled`] also frees the key of the message. That must wait for the broker's reply, or the next message of the key
//! could overtake one that the broker delivers again.
//!
//! Retries in place and releases are reported here, too, through `report`.
//!
//! # Terms
//!
//! - A **loss** is a delivery that the broker has taken back, as after an expired lease or a lost connection. Its
//!   settlement fails with `ErrorKind::Stale`, and the message is delivered again.
//! - A **late success** is a call that has succeeded for a lost delivery. `late_successes.rs` remembers it, so that the
//!   redelivery is acked without another call.
//! - The **notes** are what this process remembers about a message between its deliveries, such as its losses.
//! - For the stall detector, a **movement** shows that the consumer does not hang, and a **setback** is an event that
//!   leaves a message unfinished. Setbacks become a stall if they go on and no message is finished.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc::UnboundedReceiver;

use super::control::{Control, State};
use super::event::ConsumerEvent;
use super::in_flight::{InFlight, Notes};
use super::log::LOG;
use super::progress::StallReason;
use super::scheduler::Scheduler;
use super::verdict::Verdict;
use crate::error::warnings::limited_error;
use crate::error::{Chain, Error, ErrorKind, Result, catch_async};
use crate::handler::{CallEvent, HandlerError, Outcome, emit};
use crate::source::crashes::Losses;
use crate::source::{Nack, Settlement};

/// A message from further in the future has a wrong time, such as milliseconds in place of seconds.
const MAX_SKEW: Duration = Duration::from_secs(60);

/// Messages whose settlements have started together.
pub(super) struct Settling {
    pub(super) messages: Vec<Box<InFlight>>,
    pub(super) results: BoxFuture<'static, Vec<Result<()>>>,
}

/// Waits for settlements, so that workers need not. Runs until all workers have ended and all settlements are reported.
pub(super) async fn run(control: Arc<Control>, mut started: UnboundedReceiver<Settling>) {
    let mut settling = FuturesUnordered::new();
    let wait = |Settling { messages, results }| async { (messages, catch_async("settle", results).await) };
    loop {
        tokio::select! {
            biased;
            Some((messages, results)) = settling.next() => settled(&control, messages, results),
            Some(next) = started.recv() => settling.push(wait(next)),
            else => return,
        }
    }
}

/// Reports the end of settlements. Then the next messages of their keys can start.
pub(super) fn settled(control: &Control, messages: Vec<Box<InFlight>>, results: Result<Vec<Result<()>>>) {
    let mut results = results.unwrap_or_else(|panic| vec![Err(panic); messages.len()]);
    let missing = || {
        Error::new(ErrorKind::Other, "ack").with_message(
            "the source's `ack_batch` returned too few results; it must return one for each receipt",
        )
    };
    results.resize_with(messages.len(), || Err(missing()));
    report(control, &messages, &results, Scheduler::leave);
    control.box_pool.recycle(messages);
}

/// Records the result of each message under the consumer's lock. Then logs them and emits their events, without the lock.
///
/// `change` runs for each message in the same hold of the lock. Pass `Scheduler::leave` to free its key. Pass a closure
/// that does nothing if the message stays for a retry in place, or leaves the scheduler in another way.
pub(super) fn report(
    control: &Control,
    messages: &[Box<InFlight>],
    results: &[Result<()>],
    change: impl Fn(&mut Scheduler, &InFlight),
) {
    let now = control.update(|state, now| {
        for (in_flight, result) in messages.iter().zip(results) {
            change(&mut state.scheduler, in_flight);
            // Most messages are settled without an error and have no notes, so they skip the lookup.
            if result.is_err() || in_flight.notes != Notes::default() {
                update_notes(in_flight, result, state, now);
            }
            count(in_flight, result, state);
            watch(in_flight, result, state, now);
        }
        now
    });
    for (in_flight, result) in messages.iter().zip(results) {
        let Control { queue, source, log, warnings, .. } = control;
        let InFlight { message, call, verdict, .. } = &**in_flight;
        if !(in_flight.is_acked_at_first_attempt() && result.is_ok()) {
            log.settled(&**source, message, &verdict.settlement, result, call.has_summary);
        }
        if let Some((failure, nack)) = verdict.failure.as_ref().zip(verdict.returning()) {
            log.failed(message, failure, nack.delay());
        }
        if !control.on_event.is_empty() && !emit(&control.on_event, &event(control, in_flight, result, now)) {
            limited_error!(
                warnings.on_event_panics, now, target: LOG, queue = &**queue,
                "an `on_event` function panicked; the panic was caught, and does not affect the message"
            );
        }
    }
}

fn event(control: &Control, in_flight: &InFlight, result: &Result<()>, now: Instant) -> ConsumerEvent {
    let InFlight { message, since, call, verdict, place, .. } = in_flight;
    let (routes, times) = (control.routes.as_deref(), (call.began, call.ended));
    let of_call = |record| {
        CallEvent::new(control.handler_name(place.route), message, record, verdict.outcome.clone(), times)
    };
    ConsumerEvent {
        kind: in_flight.kind(routes).cloned(),
        route: routes.map(|routes| routes.kind(place.route).cloned().unwrap_or_else(|| "other".into())),
        call: call.record.clone().map(of_call),
        queue: Arc::clone(&control.queue),
        message: message.clone(),
        outcome: verdict.outcome.clone(),
        settlement: verdict.settlement.clone(),
        settle_error: result.clone().err(),
        waited: waited(control, in_flight, now),
        handling: call.ended.saturating_duration_since(*since),
        settling: now.saturating_duration_since(call.ended),
    }
}

/// Returns the time that a message has waited in the queue, from its publish or the end of its delay to its first call.
///
/// `None` for a retry, and for a message without a call. A postponed message is still at attempt 1, so `last_error`
/// excludes it. Also `None` if the broker reports no time, or one that is too far in the future.
fn waited(
    control: &Control,
    InFlight { message, call, verdict, .. }: &InFlight,
    now: Instant,
) -> Option<Duration> {
    let is_first_call = message.attempt() == 1 && !matches!(verdict.outcome, Outcome::NotCalled);
    let ready_at = message.ready_at().filter(|_| is_first_call && message.last_error().is_none())?;
    let began = control.clock.wall().checked_sub(now.saturating_duration_since(call.began))?;
    match began.duration_since(ready_at) {
        Ok(waited) => Some(waited),
        Err(early) => (early.duration() <= MAX_SKEW).then_some(Duration::ZERO),
    }
}

/// Updates what this process remembers about a message for its next delivery.
///
/// After a loss, the message will return. The loss is counted, because a message with too many is dead-lettered. If the
/// handler had succeeded and only the ack came too late, that is remembered as well. After a confirmed ack or dead
/// letter, the message will not return, so its notes are removed.
fn update_notes(
    in_flight: &InFlight,
    result: &Result<()>,
    State { notes, late_successes, .. }: &mut State,
    now: Instant,
) {
    match (result, &in_flight.verdict.settlement) {
        (Err(error), _) if error.kind() == ErrorKind::Stale => {
            // A message that only waited for its turn cannot have caused the loss. Any other has had a call
            // (`count_call`), or has waited for the call of its earlier delivery (`count_wait`). Repeated waits show that
            // this call hangs, so lost connections do not excuse them.
            if in_flight.has_started {
                let count = if in_flight.has_had_call { Losses::count_call } else { Losses::count_wait };
                notes.update(&in_flight.message, |notes| count(&mut notes.losses));
            }
            // `lifecycle::end` has added the success already if a redelivery was waiting. That one may have used it up.
            if in_flight.has_succeeded() && !in_flight.call.is_remembered {
                late_successes.add(&in_flight.message, now);
            }
        }
        (Ok(()), Settlement::Ack | Settlement::Nack(Nack::DeadLetter { .. })) => {
            notes.remove(&in_flight.message);
        }
        _ => {}
    }
}

/// Adds the settlement to the statistics.
fn count(in_flight: &InFlight, result: &Result<()>, State { stats, .. }: &mut State) {
    *match (result, &in_flight.verdict.settlement) {
        (Err(_), _) => &mut stats.not_settled,
        (Ok(()), Settlement::Ack) => &mut stats.acked,
        (Ok(()), Settlement::Nack(Nack::Retry { .. })) => &mut stats.retried,
        (Ok(()), Settlement::Nack(Nack::DeadLetter { .. })) => &mut stats.dead_lettered,
        (Ok(()), Settlement::Nack(Nack::RequeueNow { .. } | Nack::RequeueAfter { .. })) => {
            &mut stats.requeued
        }
    } += 1;
}

/// Tells the stall detector whether a settlement was a movement, has finished its message, or was a setback.
#[inline]
fn watch(in_flight: &InFlight, result: &Result<()>, State { stalls, .. }: &mut State, now: Instant) {
    let Verdict { outcome, settlement, .. } = &in_flight.verdict;
    let nack = match (result, outcome, settlement) {
        // Neither a loss nor a requeue without a call says anything about a handler that hangs, or about the key that it
        // holds.
        (Err(error), ..) if error.kind() == ErrorKind::Stale => return,
        (_, Outcome::NotCalled, Settlement::Nack(Nack::RequeueNow { .. })) => return,
        (Err(error), ..) => {
            return stalls.note_setback(StallReason::Source, Chain(error).to_string(), Duration::ZERO, now);
        }
        (Ok(()), _, Settlement::Ack) => None,
        (Ok(()), _, Settlement::Nack(nack)) => Some(nack),
    };
    stalls.note_movement(now);
    let Some(nack) = nack else { return stalls.note_finished_message() };
    let reason = match (outcome, nack) {
        (_, Nack::DeadLetter { .. }) => return stalls.note_finished_message(),
        (Outcome::Failed(HandlerError::CircuitOpen { .. }), _) => StallReason::CircuitOpen,
        _ if in_flight.is_requeue_loop() => StallReason::Requeued,
        // The program has chosen to wait, or the detector has counted a failure at the end of the call.
        _ => return,
    };
    let delay = if let Nack::RequeueAfter { delay, .. } = nack { *delay } else { Duration::ZERO };
    stalls.note_setback(reason, nack.cause().to_string(), delay, now);
}
