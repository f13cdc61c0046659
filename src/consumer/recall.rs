//! Returns waiting and prefetched messages to the queue when the scheduler asks for it.

use std::sync::Arc;

use super::control::Control;
use super::reporter::{Report, Reporter};
use super::status::{PauseReason, Status, ThrottleReason};
use crate::error::Chain;
use crate::handler::Outcome;
use crate::source::Nack;

/// Carries out one recall after another. Never returns.
pub(super) async fn run(control: Arc<Control>, reporter: Arc<Reporter>) {
    loop {
        control.until(|view| view.may_recall).await;
        let (status, messages, finished) =
            control.update(|state, now| (state.scheduler.status(now), state.scheduler.begin_recall(), now));
        let Some(messages) = messages else { continue };
        let result = control
            .source
            .release_with(messages.iter().filter_map(|message| message.lease.take_receipt()).collect())
            .await;
        if let Err(error) = &result {
            tracing::warn!(queue = &*control.queue, error = %Chain(error), "could not return prefetched messages");
        }
        for mut in_flight in messages {
            let (outcome, call) =
                in_flight.unreported.take().map_or((Outcome::NotCalled, None), |result| *result);
            let report = Report {
                message: in_flight.message.clone(),
                outcome,
                call,
                settlement: Nack::requeue_now(cause(status)).into(),
                handling: finished.saturating_duration_since(in_flight.since),
                finished,
            };
            reporter.report(report, result.clone(), |_| ());
        }
        control.update(|state, _| state.scheduler.end_recall());
    }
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
