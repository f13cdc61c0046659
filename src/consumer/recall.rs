//! Returns waiting and prefetched messages to the queue when the scheduler asks for it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::control::Control;
use super::in_flight::InFlight;
use super::reporter::{Report, Reporter};
use super::scheduler::Recalled;
use super::status::{PauseReason, Status, ThrottleReason};
use crate::error::{Chain, Escaped, Result, catch_async};
use crate::handler::Outcome;
use crate::source::Nack;

/// The cause for a message that other consumers may take.
const OFFERED: &str = "offered_to_others";

/// Carries out one recall after another. Never returns.
pub(super) async fn run(control: Arc<Control>, reporter: Arc<Reporter>) {
    loop {
        control.until(|view| view.may_recall).await;
        let (status, recalled, finished) = control.update(|state, now| {
            let (status, recalled) = (state.scheduler.status(now), state.scheduler.begin_recall());
            // Offers go on while a handler hangs, and must not hide that.
            if recalled.as_ref().is_some_and(|recalled| !recalled.is_offer) {
                state.watchdog.note_movement(now);
            }
            (status, recalled, now)
        });
        let Some(Recalled { messages, is_offer }) = recalled else { continue };
        let result =
            catch_async("release", release(&control, &messages, is_offer)).await.unwrap_or_else(|panic| {
                // The receipts are gone, so only closing the source returns their messages.
                control.fail(panic.clone());
                Err(panic)
            });
        if let Err(error) = &result {
            tracing::warn!(queue = &*control.queue, error = %Escaped(Chain(error)), "could not return prefetched messages");
        }
        let cause = if is_offer { OFFERED } else { cause(status) };
        for mut in_flight in messages {
            let (outcome, call) =
                in_flight.unreported.take().map_or((Outcome::NotCalled, None), |result| *result);
            let report = Report::new(&in_flight, outcome, call, Nack::requeue_now(cause).into(), finished);
            reporter.report(report, result.clone(), |_| ());
        }
        control.update(|state, now| state.scheduler.end_recall(now));
    }
}

async fn release(control: &Control, messages: &[Box<InFlight>], is_offer: bool) -> Result<()> {
    let mut requeued = Vec::new();
    for InFlight { message, lease, .. } in messages.iter().filter(|_| is_offer).map(Box::as_ref) {
        control.notes.update(message, |notes| notes.was_offered = true);
        if !control.rules.has_exact_attempts {
            // Only after a delayed requeue does the source know that this delivery was no attempt.
            requeued.push(lease.settle(&Nack::requeue_after(Duration::ZERO, OFFERED).into()));
        }
    }
    let receipts = messages.iter().filter_map(|message| message.lease.take_receipt()).collect();
    let released = control.source.release_with(receipts).await;
    join_all(requeued).await.into_iter().fold(released, Result::and)
}

fn cause(status: Status) -> &'static str {
    match status {
        Status::Stopping | Status::Stopped => "shutting_down",
        Status::Paused(PauseReason::Requested) => "paused",
        Status::Paused(PauseReason::NotReady) => "not_ready",
        Status::Paused(PauseReason::CircuitOpen) => "circuit_open",
        Status::Throttled(ThrottleReason::SuspectMessage) => "another_is_handled_alone",
        Status::Running | Status::Throttled(_) => "not_its_turn",
    }
}
