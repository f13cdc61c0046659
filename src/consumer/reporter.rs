use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::OnEvent;
use super::control::Control;
use super::event::{ConsumerEvent, Outcome};
use super::order::Place;
use crate::clock::Clock;
use crate::error::{Chain, Result};
use crate::message::Message;
use crate::source::{Nack, Settlement};

/// The largest number of settlements that the reporter waits for at once. Its channel holds as many again.
pub(super) const MAX_SETTLING: usize = 4_096;

/// The result of a settlement that has started.
pub(super) type Settled = BoxFuture<'static, Result<()>>;

/// The result of a handled message, kept until its settlement ends.
pub(super) struct Report {
    pub(super) message: Message,
    pub(super) outcome: Outcome,
    pub(super) settlement: Settlement,
    pub(super) handling: Duration,
    pub(super) finished: Instant,
    /// Dropped after the settlement, so that the next message of the same key can start.
    pub(super) place: Option<Place>,
}

/// Counts messages and emits their events. Waits for settlements, so that workers need not.
pub(super) struct Reporter {
    pub(super) queue: Arc<str>,
    pub(super) control: Arc<Control>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) on_event: Vec<OnEvent>,
}

impl Reporter {
    /// Runs until all workers have ended and all settlements are reported.
    pub(super) async fn run(self: Arc<Self>, mut reports: mpsc::Receiver<(Report, Settled)>) {
        let mut settling = FuturesUnordered::new();
        let mut open = true;
        while open || !settling.is_empty() {
            tokio::select! {
                biased;
                Some((report, result)) = settling.next(), if !settling.is_empty() => self.finish(report, result),
                report = reports.recv(), if open && settling.len() < MAX_SETTLING => match report {
                    Some((report, settled)) => settling.push(async { (report, settled.await) }),
                    None => open = false,
                },
            }
        }
    }

    pub(super) fn finish(&self, report: Report, result: Result<()>) {
        let Report { message, outcome, settlement, handling, finished, place } = report;
        drop(place);
        self.control.count(1, |stats| {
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
        let (queue, id) = (&*self.queue, message.id());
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
            (Ok(()), _) => {}
        }
        if self.on_event.is_empty() {
            return;
        }
        let event = ConsumerEvent {
            queue: Arc::clone(&self.queue),
            message,
            outcome,
            settlement,
            settle_error: result.err(),
            handling,
            settling: self.clock.now().saturating_duration_since(finished),
        };
        for observe in &self.on_event {
            if catch_unwind(AssertUnwindSafe(|| observe(&event))).is_err() {
                tracing::error!(queue = %self.queue, "an `on_event` function panicked");
            }
        }
    }
}
