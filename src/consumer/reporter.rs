//! Counts, logs and emits the result of each message.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::control::{Control, State};
use super::event::ConsumerEvent;
use super::in_flight::{Call, InFlight};
use super::log;
use super::notes::Notes;
use super::progress::StallReason;
use super::scheduler::{Scheduler, Ticket};
use super::status::{Status, ThrottleReason};
use crate::error::{Chain, ErrorKind, Result, catch_async};
use crate::handler::{CallEvent, HandlerError, Observer, Outcome, emit};
use crate::message::Message;
use crate::source::{FREE_RETRIES, Nack, Settled, Settlement};

/// The largest number of settlements that the reporter waits for at once. Its channel holds as many again.
pub(super) const MAX_SETTLING: usize = 4_096;

/// The result of a handled message, kept until its settlement ends.
pub(super) struct Report {
    pub(super) message: Message,
    pub(super) outcome: Outcome,
    pub(super) call: Option<Call>,
    pub(super) settlement: Settlement,
    handling: Duration,
    pub(super) finished: Instant,
    has_notes: bool,
    has_started: bool,
    /// True if one line of the log covers its whole batch.
    pub(super) has_summary: bool,
}

impl Report {
    pub(super) fn new(
        in_flight: &InFlight,
        outcome: Outcome,
        call: Option<Call>,
        settlement: Settlement,
        finished: Instant,
    ) -> Self {
        Self {
            message: in_flight.message.clone(),
            outcome,
            call,
            settlement,
            handling: finished.saturating_duration_since(in_flight.since),
            finished,
            has_notes: in_flight.notes != Notes::default(),
            has_started: in_flight.has_started,
            has_summary: false,
        }
    }

    /// Returns true if the message returns at once, and nothing limits how often that happens.
    pub(super) fn circles(&self) -> bool {
        match &self.settlement {
            Settlement::Ack => false,
            Settlement::Nack(Nack::Retry { .. }) if self.message.attempt() <= FREE_RETRIES => false,
            Settlement::Nack(nack) => nack.is_immediate(),
        }
    }

    fn count(&self, result: &Result<()>, State { stats, .. }: &mut State) {
        *match (result, &self.settlement) {
            (Err(_), _) => &mut stats.not_settled,
            (Ok(()), Settlement::Ack) => &mut stats.acked,
            (Ok(()), Settlement::Nack(Nack::Retry { .. })) => &mut stats.retried,
            (Ok(()), Settlement::Nack(Nack::DeadLetter { .. })) => &mut stats.dead_lettered,
            (Ok(()), Settlement::Nack(Nack::RequeueNow { .. } | Nack::RequeueAfter { .. })) => {
                &mut stats.requeued
            }
        } += 1;
    }

    /// Passes the meaning of this result for the progress to the watchdog.
    fn watch(&self, result: &Result<()>, State { watchdog, view, .. }: &mut State, now: Instant) {
        let is_suspected = view.status == Status::Throttled(ThrottleReason::SuspectedOutage);
        let nack = match (result, &self.outcome, &self.settlement) {
            // This says nothing about a handler that hangs, or about the key that it holds.
            (Err(error), ..) if error.kind() == ErrorKind::Stale => return,
            (_, Outcome::NotCalled, Settlement::Nack(Nack::RequeueNow { .. })) => return,
            (Err(error), ..) => {
                return watchdog.note_setback(
                    StallReason::Source,
                    Chain(error).to_string(),
                    Duration::ZERO,
                    now,
                );
            }
            (Ok(()), _, Settlement::Ack) => None,
            (Ok(()), _, Settlement::Nack(nack)) => Some(nack),
        };
        watchdog.note_movement(now);
        let Some(nack) = nack else { return watchdog.note_finished_message() };
        let reason = match (&self.outcome, nack) {
            (Outcome::Failed(error), _) if is_suspected && error.is_transient() => {
                StallReason::SuspectedOutage
            }
            (_, Nack::DeadLetter { .. }) => return watchdog.note_finished_message(),
            (Outcome::Failed(HandlerError::CircuitOpen { .. }), _) => StallReason::CircuitOpen,
            _ if self.circles() => StallReason::Requeued,
            // The program has chosen to wait.
            _ => return,
        };
        let delay = if let Nack::RequeueAfter { delay, .. } = nack { *delay } else { Duration::ZERO };
        watchdog.note_setback(reason, nack.cause().to_string(), delay, now);
    }
}

/// Counts messages and emits their events. Waits for settlements, so that workers need not.
pub(super) struct Reporter {
    pub(super) control: Arc<Control>,
    pub(super) on_event: Vec<Observer<ConsumerEvent>>,
}

impl Reporter {
    /// Runs until all workers have ended and all settlements are reported.
    pub(super) async fn run(self: Arc<Self>, mut reports: mpsc::Receiver<(Ticket, Report, Settled)>) {
        let mut settling = FuturesUnordered::new();
        let mut open = true;
        while open || !settling.is_empty() {
            tokio::select! {
                biased;
                Some((ticket, report, result)) = settling.next(), if !settling.is_empty() => {
                    self.settled(ticket, report, result);
                }
                report = reports.recv(), if open && settling.len() < MAX_SETTLING => match report {
                    Some((ticket, report, settled)) => {
                        settling.push(async { (ticket, report, catch_async("settle", settled).await.flatten()) });
                    }
                    None => open = false,
                },
            }
        }
    }

    /// Reports the end of a settlement. Then the next message of the same key can start.
    pub(super) fn settled(&self, ticket: Ticket, report: Report, result: Result<()>) {
        self.report(report, result, |scheduler| scheduler.leave(ticket));
    }

    /// Counts a message in one step with a `change` of the scheduler. Then logs it, and emits its event.
    pub(super) fn report(
        &self,
        report: Report,
        result: Result<()>,
        change: impl FnOnce(&mut Scheduler<Box<InFlight>>),
    ) {
        self.update_notes(&report, &result);
        self.control.update(|state, now| {
            change(&mut state.scheduler);
            report.count(&result, state);
            report.watch(&result, state, now);
        });
        let Report { message, outcome, call, settlement, handling, finished, has_summary, .. } = report;
        log::settled(&self.control.queue, &message, &settlement, &result, has_summary);
        if self.on_event.is_empty() {
            return;
        }
        let call = call.map(|Call { record, began, ended }| {
            CallEvent::new(
                Arc::clone(&self.control.handler_name),
                &message,
                record,
                outcome.clone(),
                (began, ended),
            )
        });
        let event = ConsumerEvent {
            call,
            queue: Arc::clone(&self.control.queue),
            message,
            outcome,
            settlement,
            settle_error: result.err(),
            handling,
            settling: self.control.clock.now().saturating_duration_since(finished),
        };
        if !emit(&self.on_event, &event) {
            tracing::error!(queue = &*self.control.queue, "an `on_event` function panicked");
        }
    }

    /// Counts a loss against its message, or forgets a message that has left the queue.
    fn update_notes(&self, report: &Report, result: &Result<()>) {
        match (result, &report.settlement) {
            (Err(error), _) if error.kind() == ErrorKind::Stale && report.has_started => {
                self.control
                    .notes
                    .update(&report.message, |notes| notes.losses = notes.losses.saturating_add(1));
            }
            (Ok(()), Settlement::Ack | Settlement::Nack(Nack::DeadLetter { .. })) if report.has_notes => {
                self.control.notes.forget(&report.message);
            }
            _ => {}
        }
    }
}
