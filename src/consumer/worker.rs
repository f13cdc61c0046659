//! The loop of a worker, which takes the steps of the scheduler: receive messages, or handle and settle them.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures::poll;
use smallvec::smallvec;
use tokio::sync::futures::Notified;
use tokio::sync::mpsc;

use super::call::Caller;
use super::callee::Callee;
use super::control::Control;
use super::decision::Decision;
use super::duty::{Duty, Start};
use super::in_flight::InFlight;
use super::keys::KeyOf;
use super::log;
use super::notes::Notes;
use super::progress::StallReason;
use super::reporter::{Report, Reporter};
use super::scheduler::{Batch, Comeback, Order, Profile, Ticket, Verdict};
use super::status::{PauseReason, Status};
use crate::backoff::Backoff;
use crate::clock::{after, within};
use crate::error::{Chain, Escaped, Result, catch_async};
use crate::message::Message;
use crate::queue::is_dead_letter_queue;
use crate::source::crashes::is_suspect;
use crate::source::{Delivery, Nack, REQUEUE_PAUSES, Settled, Settlement};

const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The time between two checks whether the handler of a message's earlier delivery has ended.
const EARLIER_CALL_CHECK: Duration = Duration::from_secs(1);

/// The parts that all workers of a consumer share.
pub(super) struct Workers<H: Callee<T>, T> {
    pub(super) control: Arc<Control>,
    pub(super) caller: Caller<H, T>,
    pub(super) key_of: Option<KeyOf>,
    pub(super) reporter: Arc<Reporter>,
    /// Passes settlements that do not end at once to the reporter.
    pub(super) settling: mpsc::Sender<(Ticket, Report, Settled)>,
}

/// One worker. If it panics or is dropped, its duty ends.
struct Worker<'a, H: Callee<T>, T> {
    shared: &'a Workers<H, T>,
    duty: Duty,
    /// The number of calls in a row whose messages all returned to the queue at once.
    requeued: u32,
}

impl<H: Callee<T>, T: Send + 'static> Workers<H, T> {
    /// Runs one worker after a pause. Returns when the consumer stops, or with an error that is not transient.
    pub(super) async fn run(self: Arc<Self>, pause: Duration) -> Result<()> {
        if !pause.is_zero() {
            self.pause(pause).await;
        }
        let (control, mut worker) = (&*self.control, Worker { shared: &self, duty: Duty::None, requeued: 0 });
        loop {
            let interrupted = control.receivers.notified();
            match (control.update(|state, now| worker.duty.next(state, now)), &worker.duty) {
                (Some((mut waited, start)), _) => {
                    for in_flight in &mut waited {
                        in_flight.loss = in_flight.lease.resume(start.at);
                        // An earlier delivery can have ended meanwhile.
                        in_flight.notes = control.notes.get(&in_flight.message);
                    }
                    worker.process(waited, start).await;
                }
                (None, &Duty::Receiving(wanted)) => {
                    if let Some((received, start)) = worker.receive(wanted, interrupted).await? {
                        worker.process(received, start).await;
                    }
                }
                (None, Duty::Idle) => control.idle.notified().await,
                (None, _) => return Ok(()),
            }
        }
    }

    async fn deliveries(&self, wanted: usize) -> Result<Batch<Delivery>> {
        let Control { source, rules, .. } = &*self.control;
        if wanted == 1 {
            return Ok(smallvec![source.receive().await?]);
        }
        // A single message can start on this worker, which costs less than a wait for another one.
        if rules.batch_size == 1
            && let Poll::Ready(delivery) = poll!(source.receive())
        {
            return Ok(smallvec![delivery?]);
        }
        Ok(source.receive_batch(wanted).await?.into())
    }

    fn profile(&self, message: &Message, notes: Notes) -> Profile {
        let key = self.key_of.as_ref().and_then(|key_of| key_of.key(&self.control.queue, message));
        // Only an ordered source keeps messages for long. Other sources than the engine do not set the time.
        let fetched_at = Some(message.received_at()).filter(|at| self.key_of.is_some() && *at > UNIX_EPOCH);
        let age =
            fetched_at.and_then(|at| self.control.clock.wall().duration_since(at).ok()).unwrap_or_default();
        Profile {
            age,
            key: key.map(Arc::from),
            size: message.size(),
            is_suspect: is_suspect(message, notes.losses),
            was_offered: notes.was_offered,
            // If each delivery is an attempt, an offer costs one in the eyes of other consumers. So it happens only once.
            may_be_offered: self.control.rules.has_exact_attempts
                || !notes.was_offered && message.attempt() == 1,
            small_batch: self.caller.decider.small_batch(message, notes.losses),
        }
    }

    async fn pause(&self, duration: Duration) {
        let ended = self
            .control
            .until(|view| matches!(view.status, Status::Stopping | Status::Paused(PauseReason::Requested)));
        within(&*self.control.clock, duration, ended).await;
    }
}

impl<H: Callee<T>, T: Send + 'static> Worker<'_, H, T> {
    /// Waits for messages, and passes them to the scheduler. Returns a single one if it starts at once.
    async fn receive(
        &mut self,
        wanted: usize,
        interrupted: Notified<'_>,
    ) -> Result<Option<(Batch<Box<InFlight>>, Start)>> {
        let control = &self.shared.control;
        let receive = async {
            let deliveries = self.shared.deliveries(wanted).await?;
            let describe = |Delivery { message, .. }: &Delivery| {
                let notes = control.notes.get(message);
                (self.shared.profile(message, notes), notes)
            };
            let profiles: Batch<_> = deliveries.iter().map(describe).collect();
            Ok(control.update(|state, now| {
                let starts =
                    matches!(&*profiles, [(profile, _)] if state.scheduler.would_start(profile, now));
                for (delivery, (profile, notes)) in deliveries.into_iter().zip(profiles) {
                    let mut in_flight = InFlight::new(delivery, notes, Arc::clone(&control.source), now);
                    if !starts {
                        in_flight.lease.park();
                    }
                    state.scheduler.arrive(profile, in_flight, now);
                }
                self.duty.end(state, now);
                if starts { self.duty.next(state, now) } else { None }
            }))
        };
        let received: Result<_> = tokio::select! {
            biased;
            received = receive => received,
            () = interrupted => Ok(None),
        };
        let Err(error) = received else { return received };
        control.update(|state, now| {
            self.duty.end(state, now);
            state.stats.receive_errors += 1;
            state.watchdog.note_setback(StallReason::Source, Chain(&error).to_string(), ERROR_PAUSE, now);
        });
        if !error.is_transient() {
            return Err(error);
        }
        tracing::debug!(queue = &*control.queue, error = %Escaped(Chain(&error)), "could not receive a message");
        self.shared.pause(ERROR_PAUSE).await;
        Ok(None)
    }

    /// Handles the messages of a call, and concludes their settlements.
    async fn process(&mut self, mut batch: Batch<Box<InFlight>>, start: Start) {
        let (control, decider) = (&self.shared.control, &self.shared.caller.decider);
        let comebacks: Batch<_> = batch
            .iter()
            .zip(self.duty.running())
            .map(|(in_flight, ticket)| self.comeback(in_flight, ticket))
            .collect();
        let decisions = self.handle(&batch, start).await;
        let verdicts: Batch<_> = (batch.iter().zip(&decisions).zip(&comebacks))
            .map(|((in_flight, decision), comeback)| decider.verdict(decision, in_flight, *comeback))
            .collect();
        let is_last_attempt = |place: usize| decider.retry_policy.is_last_attempt(&batch[place].message);
        let verdict = Verdict::of_batch(&verdicts, is_last_attempt);
        let called = decisions.iter().filter(|decision| decision.is_called()).count();
        let (delay, ended) = control.update(|state, now| {
            if called > 0 {
                state.watchdog.note_movement(now);
            }
            (self.duty.finish(verdict, state, now), now)
        });
        let mut reports = Batch::new();
        for ((in_flight, decision), verdict) in batch.iter_mut().zip(decisions).zip(verdicts) {
            in_flight.has_started |= decision.is_called() || decision.must_wait;
            // A consumer that pauses or stops must not keep the message.
            if decision.must_wait && control.read(|state| state.scheduler.is_running()) {
                reports.push(None);
                continue;
            }
            let postponed = delay.filter(|_| matches!(verdict, Verdict::Failure { comeback: Some(_), .. }));
            let report = decider.conclude(decision, postponed, in_flight, (start.at, ended));
            if matches!(report.settlement, Settlement::Nack(Nack::Retry { .. }))
                && !in_flight.lease.is_known_lost()
            {
                decider.note_retry(in_flight, called == 1);
            }
            reports.push(Some(report));
        }
        let settlements = reports.iter().flatten().map(|report| (&report.message, &report.settlement));
        if reports.len() > 1 && log::summarize(&control.queue, settlements) {
            reports.iter_mut().flatten().for_each(|report| report.has_summary = true);
        }
        self.dispose(batch, reports, &comebacks, ended).await;
    }

    /// Settles each message, or keeps it. A message without a report waits for the handler of its earlier delivery.
    async fn dispose(
        &mut self,
        batch: Batch<Box<InFlight>>,
        reports: Batch<Option<Report>>,
        comebacks: &[Comeback],
        now: Instant,
    ) {
        let mut all_return_at_once = true;
        for ((in_flight, report), comeback) in batch.into_iter().zip(reports).zip(comebacks) {
            let Some(report) = report else {
                all_return_at_once = false;
                self.keep_until(in_flight, after(now, EARLIER_CALL_CHECK));
                continue;
            };
            all_return_at_once &= match &report.settlement {
                // Dead letters of a dead-letter queue stay in it.
                Settlement::Nack(Nack::DeadLetter { .. }) => is_dead_letter_queue(&self.shared.control.queue),
                Settlement::Nack(_) if matches!(comeback, Comeback::InPlace) => {
                    all_return_at_once = false;
                    self.rest(in_flight, report);
                    continue;
                }
                _ => report.circles() && in_flight.loss.is_none(),
            };
            self.settle(in_flight, report).await;
        }
        self.requeued = if all_return_at_once { self.requeued.saturating_add(1) } else { 0 };
        if all_return_at_once {
            self.shared.pause(REQUEUE_PAUSES.delay(self.requeued, 0)).await;
        }
    }

    async fn handle(&self, batch: &[Box<InFlight>], start: Start) -> Batch<Decision> {
        let mut handling = pin!(self.shared.caller.handle(batch, start.at));
        let first = poll!(handling.as_mut());
        if start.is_rate_limited {
            let is_called =
                !matches!(&first, Poll::Ready(decisions) if !decisions.iter().any(Decision::is_called));
            self.shared.control.update(|state, now| state.scheduler.confirm_start(start.at, is_called, now));
        }
        if let Poll::Ready(decisions) = first { decisions } else { handling.await }
    }

    /// Returns the place of a message after a failure. Recalls the others if they could overtake a lost message.
    fn comeback(&self, in_flight: &InFlight, ticket: &Ticket) -> Comeback {
        let (control, capabilities) = (&self.shared.control, self.shared.control.source.capabilities());
        if ticket.has_key() && control.rules.order == Order::ByKeyThroughRetries {
            if in_flight.loss.is_none() {
                return Comeback::InPlace;
            }
            if capabilities.lease.is_some() {
                // Later messages of the key may still have their lease.
                control.update(|state, _| state.scheduler.recall_unpinned());
            }
        }
        if capabilities.retries_overtake { Comeback::FrontOfQueue } else { Comeback::EndOfQueue }
    }

    async fn settle(&mut self, in_flight: Box<InFlight>, report: Report) {
        let mut settled = in_flight.lease.settle(&report.settlement);
        let result = poll!(pin!(catch_async("settle", &mut settled))).map(Result::flatten);
        let Some(ticket) = self.duty.take_ticket() else { return };
        match result {
            Poll::Ready(result) => self.shared.reporter.settled(ticket, report, result),
            // This fails only if the reporter has died, which ends the consumer with an error.
            Poll::Pending => drop(self.shared.settling.send((ticket, report, settled)).await),
        }
    }

    /// Keeps a message in the scheduler for the delay of its retry or requeue.
    fn rest(&mut self, mut in_flight: Box<InFlight>, report: Report) {
        let Workers { control, reporter, .. } = self.shared;
        let delay = match report.settlement {
            Settlement::Nack(Nack::Retry { delay, .. }) if !report.circles() => delay.unwrap_or_default(),
            Settlement::Nack(Nack::RequeueAfter { delay, .. }) if !report.circles() => delay,
            _ => {
                in_flight.requeues = in_flight.requeues.saturating_add(1);
                REQUEUE_PAUSES.delay(in_flight.requeues, 0)
            }
        };
        let due = after(report.finished, delay.max(Backoff::SHORTEST));
        if control.read(|state| state.scheduler.is_stopping()) {
            in_flight.unreported = Some(Box::new((report.outcome, report.call)));
        } else {
            if matches!(report.settlement, Settlement::Nack(Nack::Retry { .. })) {
                in_flight.count_retry();
            }
            in_flight.since = due;
            reporter.report(report, Ok(()), |_| ());
        }
        self.keep_until(in_flight, due);
    }

    /// Returns a message to the scheduler, in which it keeps its key.
    fn keep_until(&mut self, mut in_flight: Box<InFlight>, due: Instant) {
        let Workers { control, caller, .. } = self.shared;
        in_flight.lease.park();
        if let Some(ticket) = self.duty.take_ticket() {
            let small_batch = caller.decider.small_batch(&in_flight.message, in_flight.notes.losses);
            control.update(|state, _| state.scheduler.rest(ticket, in_flight, small_batch, due));
        }
    }
}

impl<H: Callee<T>, T> Drop for Worker<'_, H, T> {
    fn drop(&mut self) {
        self.shared.control.update(|state, now| self.duty.end(state, now));
    }
}
