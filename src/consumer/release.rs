//! The task that carries out *releases*: it requeues waiting and prefetched messages when the scheduler asks for it, as
//! for a pause or a shutdown. No message starts until `end_release`, so that must follow even after an error.
//!
//! A returned message keeps its place on PostgreSQL and SQLite, on Kafka and in FIFO queues of SQS. NATS and BullMQ put it
//! before unread messages. So does a quorum queue of RabbitMQ, but behind those that returned earlier. Redis puts it at the
//! end, and so does RabbitMQ before 4.3 after 5 returns.

use std::sync::Arc;
use std::time::Instant;

use super::control::{Control, State};
use super::in_flight::InFlight;
use super::report::report;
use super::scheduler::Scheduler;
use super::status::{PauseReason, Status, ThrottleReason};
use super::verdict::Verdict;
use crate::error::warnings::limited_warn;
use crate::error::{Chain, Escaped, catch_async};
use crate::source::{Nack, Receipt};

/// Carries out one release after another. Never returns.
pub(super) async fn run(control: Arc<Control>) {
    loop {
        control.until(|view| view.may_release).await;
        let Some((messages, receipts)) = control.update(begin) else { continue };
        let release = async { control.source.release_with(receipts).await };
        let result = catch_async("release", release).await.unwrap_or_else(|panic| {
            // The receipts are gone, so only closing the source returns their messages.
            control.fail(panic.clone());
            Err(panic)
        });
        if let Err(error) = &result {
            limited_warn!(
                control.warnings.failed_releases, control.clock.now(), target: module_path!(), queue = &*control.queue,
                error = %Escaped(Chain(error)),
                "could not requeue prefetched messages, so they may be redelivered late"
            );
        }
        // `begin_release` has already taken the messages out of the scheduler, and freed their keys.
        report(&control, &messages, &vec![result; messages.len()], |_, _| ());
        control.update(|state, _| state.scheduler.end_release());
    }
}

/// Takes the messages from the scheduler, and their receipts from the keeper.
fn begin(state: &mut State, now: Instant) -> Option<(Vec<Box<InFlight>>, Vec<Receipt>)> {
    let cause = cause(&state.scheduler, now);
    let mut messages = state.scheduler.begin_release()?;
    state.stalls.note_movement(now);
    for in_flight in &mut messages {
        // A message that has failed during a shutdown is reported only now, so it keeps its outcome.
        in_flight.verdict = Verdict::new(in_flight.verdict.outcome.clone(), Nack::requeue_now(cause));
        if !in_flight.call.is_made {
            in_flight.call.ended = now;
        }
    }
    let receipts = messages.iter().filter_map(|in_flight| state.keeper.remove(in_flight.id)).collect();
    Some((messages, receipts))
}

fn cause(scheduler: &Scheduler, now: Instant) -> &'static str {
    match scheduler.status(now) {
        Status::Stopping | Status::Stopped => "shutting_down",
        Status::Paused(PauseReason::Requested) => "paused",
        Status::Paused(PauseReason::NotReady) => "not_ready",
        Status::Paused(PauseReason::CircuitOpen) => "circuit_open",
        Status::Throttled(ThrottleReason::SuspectMessage) => "another_is_handled_alone",
        Status::Running if scheduler.rates.is_closed() => "rate_limit",
        Status::Running => "not_its_turn",
    }
}
