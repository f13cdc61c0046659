//! The loop of a worker, which takes the steps of the scheduler: receive a message, or handle and settle one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures::poll;
use tokio::sync::futures::Notified;
use tokio::sync::{Mutex, mpsc};

use super::call::{Caller, Decision, is_suspect};
use super::control::{Control, State};
use super::in_flight::InFlight;
use super::reporter::{Report, Reporter};
use super::scheduler::{Comeback, Order, Profile, Step, Ticket, Verdict};
use super::status::{PauseReason, Status};
use crate::backoff::Backoff;
use crate::clock::{after, within};
use crate::error::{Chain, Result};
use crate::handler::{Handler, panic_text};
use crate::message::Message;
use crate::queue::is_dead_letter_queue;
use crate::source::{Nack, Settled, Settlement};

/// The pauses after messages that were requeued in a row. Without them, a requeued message could keep a worker busy.
const REQUEUE_PAUSES: Backoff = Backoff::new(Duration::from_millis(10)).with_max(Duration::from_secs(1));

const ERROR_PAUSE: Duration = Duration::from_millis(100);

pub(super) type KeyOf = Box<dyn Fn(&Message) -> Option<String> + Send + Sync>;

/// The parts that all workers of a consumer share.
pub(super) struct Workers<H: Handler<T>, T> {
    pub(super) control: Arc<Control>,
    pub(super) caller: Caller<H, T>,
    pub(super) key_of: Option<KeyOf>,
    /// With keys, held from before a `receive` until the scheduler has the message, to keep the order of the queue.
    pub(super) receiving: Mutex<()>,
    pub(super) reporter: Arc<Reporter>,
    /// Passes settlements that do not end at once to the reporter.
    pub(super) settling: mpsc::Sender<(Ticket, Report, Settled)>,
}

/// The duty that the scheduler has given to a worker.
enum Duty {
    None,
    Idle,
    Receiving,
    Running(Ticket),
    Settling(Ticket),
}

/// One worker. If it panics or is dropped, its duty ends.
struct Worker<'a, H: Handler<T>, T> {
    shared: &'a Workers<H, T>,
    duty: Duty,
    /// The number of messages in a row that returned to the queue at once.
    requeued: u32,
}

impl Duty {
    fn take(&mut self) -> Self {
        std::mem::replace(self, Self::None)
    }

    /// Ends the duty. A message that is still here is requeued when it is dropped.
    fn end(&mut self, state: &mut State, now: Instant) {
        self.finish(Verdict::Skipped, state, now);
        match self.take() {
            Self::None => {}
            Self::Idle => state.idle -= 1,
            Self::Receiving => state.scheduler.end_receive(),
            Self::Running(ticket) | Self::Settling(ticket) => {
                state.scheduler.leave(ticket);
                state.stats.requeued += 1;
            }
        }
    }

    fn finish(&mut self, verdict: Verdict, state: &mut State, now: Instant) -> Option<Duration> {
        let (delay, duty) = match self.take() {
            Self::Running(ticket) => (state.scheduler.finish(&ticket, verdict, now), Self::Settling(ticket)),
            other => (None, other),
        };
        *self = duty;
        delay
    }

    /// Ends the duty, and asks for the next one. Returns the message if one starts.
    fn next(&mut self, state: &mut State, now: Instant) -> Option<InFlight> {
        self.end(state, now);
        let started;
        (*self, started) = match state.scheduler.next(now) {
            Step::Start(ticket, in_flight) => (Self::Running(ticket), Some(in_flight)),
            Step::Receive => (Self::Receiving, None),
            Step::Wait => (Self::Idle, None),
            Step::Stop => (Self::None, None),
        };
        state.idle += usize::from(matches!(self, Self::Idle));
        started
    }
}

impl<H: Handler<T>, T: Send + 'static> Workers<H, T> {
    /// Runs one worker. Returns when the consumer stops, or with an error that is not transient.
    pub(super) async fn run(self: Arc<Self>) -> Result<()> {
        let (control, mut worker) = (&*self.control, Worker { shared: &self, duty: Duty::None, requeued: 0 });
        loop {
            let interrupted = control.receivers.notified();
            match (control.update(|state, now| worker.duty.next(state, now)), &worker.duty) {
                (Some(waited), _) => {
                    let loss = waited.lease.resume(control.clock.now());
                    worker.process(waited, loss).await;
                }
                (None, Duty::Receiving) => {
                    if let Some(received) = worker.receive(interrupted).await? {
                        worker.process(received, None).await;
                    }
                }
                (None, Duty::Idle) => control.idle.notified().await,
                (None, _) => return Ok(()),
            }
        }
    }

    fn profile(&self, message: &Message) -> Profile {
        let key = catch_unwind(AssertUnwindSafe(|| self.key_of.as_ref()?(message))).unwrap_or_else(|panic| {
            let (id, panic) = (message.id(), panic_text(panic));
            tracing::error!(id, panic, "`ordered_by` panicked, so the message does not wait for its turn");
            None
        });
        // Only an ordered source keeps messages for long. Other sources than the engine do not set the time.
        let fetched_at = Some(message.received_at()).filter(|at| self.key_of.is_some() && *at > UNIX_EPOCH);
        let age =
            fetched_at.and_then(|at| self.control.clock.wall().duration_since(at).ok()).unwrap_or_default();
        Profile { age, key: key.map(Arc::from), size: message.size(), is_suspect: is_suspect(message) }
    }

    async fn pause(&self, duration: Duration) {
        let ended = self
            .control
            .until(|view| matches!(view.status, Status::Stopping | Status::Paused(PauseReason::Requested)));
        within(&*self.control.clock, duration, ended).await;
    }
}

impl<H: Handler<T>, T: Send + 'static> Worker<'_, H, T> {
    /// Waits for a message, and passes it to the scheduler. Returns the message if it starts at once.
    async fn receive(&mut self, interrupted: Notified<'_>) -> Result<Option<InFlight>> {
        let Workers { control, key_of, receiving, .. } = self.shared;
        let receive = async {
            let _in_order = if key_of.is_some() { Some(receiving.lock().await) } else { None };
            let delivery = control.source.receive().await?;
            let profile = self.shared.profile(&delivery.message);
            Ok(control.update(|state, now| {
                let mut in_flight = InFlight::new(delivery, Arc::clone(&control.source), now);
                let starts = state.scheduler.would_start(&profile, now);
                if !starts {
                    in_flight.lease.park();
                }
                state.scheduler.arrive(profile, in_flight, now);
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
        });
        if !error.is_transient() {
            return Err(error);
        }
        tracing::debug!(queue = %control.queue, error = %Chain(&error), "could not receive a message");
        self.shared.pause(ERROR_PAUSE).await;
        Ok(None)
    }

    /// Handles a message, unless there is the cause of a `loss`. Then settles it, or keeps it for a retry in place.
    async fn process(&mut self, in_flight: InFlight, loss: Option<&'static str>) {
        let Workers { control, caller, .. } = self.shared;
        let has_key = matches!(&self.duty, Duty::Running(ticket) if ticket.has_key());
        let in_place = has_key && control.rules.order == Order::ByKeyThroughRetries;
        let (stays, capabilities) = (in_place && loss.is_none(), control.source.capabilities());
        if in_place && loss.is_some() && capabilities.lease.is_some() {
            // Later messages of the key may still have their lease, and would overtake this one.
            control.update(|state, _| state.scheduler.recall_unpinned());
        }
        let comeback = match capabilities.retries_overtake {
            _ if stays => Comeback::InPlace,
            true => Comeback::FrontOfQueue,
            false => Comeback::EndOfQueue,
        };
        let decision = match loss {
            // The broker delivers earlier messages of its key again, too. They must be handled first.
            Some(cause) => Decision::not_called(Nack::requeue_now(cause)),
            None => caller.handle(&in_flight).await,
        };
        let verdict = decision.verdict(comeback);
        let (postponed, finished) = control.update(|state, now| (self.duty.finish(verdict, state, now), now));
        let (outcome, settlement) = caller.conclude(decision, postponed, &in_flight.message);
        let handling = finished.saturating_duration_since(in_flight.since);
        let report = Report { message: in_flight.message.clone(), outcome, settlement, handling, finished };
        let returns_at_once = match &report.settlement {
            // Dead letters of a dead-letter queue stay in it.
            Settlement::Nack(Nack::DeadLetter { .. }) => is_dead_letter_queue(&control.queue),
            Settlement::Nack(_) if stays => return self.rest(in_flight, report),
            Settlement::Nack(Nack::RequeueNow { .. }) => loss.is_none(),
            _ => false,
        };
        self.settle(in_flight, report).await;
        self.requeued = if returns_at_once { self.requeued.saturating_add(1) } else { 0 };
        if returns_at_once {
            self.shared.pause(REQUEUE_PAUSES.delay(self.requeued, 0)).await;
        }
    }

    async fn settle(&mut self, in_flight: InFlight, report: Report) {
        let mut settled = in_flight.lease.settle(&report.settlement);
        let result = poll!(&mut settled);
        let Duty::Settling(ticket) = self.duty.take() else { return };
        match result {
            Poll::Ready(result) => self.shared.reporter.settled(ticket, report, result),
            // The reporter ends after all workers, so this cannot fail.
            Poll::Pending => drop(self.shared.settling.send((ticket, report, settled)).await),
        }
    }

    /// Keeps a message in the scheduler for the delay of its retry or requeue.
    fn rest(&mut self, mut in_flight: InFlight, report: Report) {
        let Workers { control, reporter, .. } = self.shared;
        let delay = match report.settlement {
            Settlement::Nack(Nack::Retry { delay, .. }) => delay.unwrap_or_default(),
            Settlement::Nack(Nack::RequeueAfter { delay, .. }) => delay,
            _ => {
                in_flight.requeues = in_flight.requeues.saturating_add(1);
                REQUEUE_PAUSES.delay(in_flight.requeues, 0)
            }
        };
        let due = after(report.finished, delay.max(Backoff::SHORTEST));
        if control.read(|state| state.scheduler.is_stopping()) {
            in_flight.unreported = Some(Box::new(report.outcome));
        } else {
            if matches!(report.settlement, Settlement::Nack(Nack::Retry { .. })) {
                in_flight.count_retry();
            }
            in_flight.since = due;
            reporter.report(report, Ok(()), |_| ());
        }
        in_flight.lease.park();
        if let Duty::Settling(ticket) = self.duty.take() {
            control.update(|state, _| state.scheduler.rest(ticket, in_flight, due));
        }
    }
}

impl<H: Handler<T>, T> Drop for Worker<'_, H, T> {
    fn drop(&mut self) {
        self.shared.control.update(|state, now| self.duty.end(state, now));
    }
}
