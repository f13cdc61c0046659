//! Counts, logs and emits the result of each message.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::control::Control;
use super::event::ConsumerEvent;
use super::in_flight::{Call, InFlight};
use super::scheduler::{Scheduler, Ticket};
use crate::error::{Chain, Result};
use crate::handler::{CallEvent, Observer, Outcome, emit};
use crate::message::Message;
use crate::source::{Nack, Settled, Settlement};

/// The largest number of settlements that the reporter waits for at once. Its channel holds as many again.
pub(super) const MAX_SETTLING: usize = 4_096;

/// The result of a handled message, kept until its settlement ends.
pub(super) struct Report {
    pub(super) message: Message,
    pub(super) outcome: Outcome,
    pub(super) call: Option<Call>,
    pub(super) settlement: Settlement,
    pub(super) handling: Duration,
    pub(super) finished: Instant,
}

/// Counts messages and emits their events. Waits for settlements, so that workers need not.
pub(super) struct Reporter {
    pub(super) control: Arc<Control>,
    pub(super) handler_name: Arc<str>,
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
                    Some((ticket, report, settled)) => settling.push(async { (ticket, report, settled.await) }),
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
        let Report { message, outcome, call, settlement, handling, finished } = report;
        self.control.update(|state, _| {
            change(&mut state.scheduler);
            let stats = &mut state.stats;
            *match (&result, &settlement) {
                (Err(_), _) => &mut stats.not_settled,
                (Ok(()), Settlement::Ack) => &mut stats.acked,
                (Ok(()), Settlement::Nack(Nack::Retry { .. })) => &mut stats.retried,
                (Ok(()), Settlement::Nack(Nack::DeadLetter { .. })) => &mut stats.dead_lettered,
                (Ok(()), Settlement::Nack(Nack::RequeueNow { .. } | Nack::RequeueAfter { .. })) => {
                    &mut stats.requeued
                }
            } += 1;
        });
        let (queue, id) = (&*self.control.queue, message.id());
        match (&result, &settlement) {
            (Err(error), _) => {
                tracing::warn!(queue, id, %settlement, error = %Chain(error), "a settlement failed");
            }
            (Ok(()), Settlement::Nack(Nack::Retry { cause, .. })) => {
                tracing::info!(queue, id, %cause, "a message will be retried");
            }
            (Ok(()), Settlement::Nack(Nack::DeadLetter { cause })) => {
                tracing::warn!(queue, id, %cause, "a message was dead-lettered");
            }
            (Ok(()), Settlement::Nack(Nack::RequeueAfter { cause, .. })) => {
                tracing::debug!(queue, id, %cause, "a message was postponed");
            }
            (Ok(()), _) => {}
        }
        if self.on_event.is_empty() {
            return;
        }
        let call = call.map(|Call { record, began, ended }| {
            CallEvent::new(Arc::clone(&self.handler_name), &message, record, outcome.clone(), (began, ended))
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
            tracing::error!(queue = %self.control.queue, "an `on_event` function panicked");
        }
    }
}
