//! Runs the scheduler for a stream of deliveries, in which the program's own loop takes the place of the workers.
//!
//! So a stream keeps keys in order, isolates suspected poison messages and notices a stall by the same rules as a
//! consumer. The loop counts as one worker that is free whenever it polls its stream, however many deliveries it holds.
//!
//! `deliveries.rs` has the public types. It gets a [`Started`] from [`StreamState::next`], gives it a verdict with
//! `decide_result` or `decide_choice`, and must then pass it to `settle`, `settle_in_background` or `drop_delivery`.

use std::slice;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::join4;
use tokio::runtime::Handle;
use tokio::task::unconstrained;
use tokio_util::task::TaskTracker;

use super::builder::Settings;
use super::control::{Control, State, WakeScope};
use super::in_flight::{InFlight, Notes};
use super::intake::{self, Intake};
use super::keys::KeyOf;
use super::lifecycle;
use super::losses;
use super::neighbours;
use super::on_result::default_on_result;
use super::release;
use super::report;
use super::retry_limits::check_retries_of_stream;
use super::scheduler::{Mode, Scheduler, Step};
use super::settle::retry_in_place;
use super::status::Status;
use super::verdict::Verdict;
use super::watcher;
use crate::clock::backoff::Backoff;
use crate::clock::{tracked, within};
use crate::error::{Caught, Error, ErrorKind, Result, catch_async};
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::{HandlerError, Outcome};
use crate::message::Message;
use crate::source::{
    Background, Drops, FREE_RETRIES, Health, MessageSource, Nack, REQUEUE_PAUSES, Reader, Settlement,
    SourceState, expiry, innermost, key_facts, last_step, settle, tell_engine,
};

const LOG: &str = "windlass::deliveries";

/// While the stream may not receive, the time between two checks whether the program has closed its source.
const CLOSE_CHECK: Duration = Duration::from_secs(1);

/// The delays for a `Nack::retry` of the loop, after its free ones. They are few, because RabbitMQ needs a queue for each.
const RETRY_DELAYS: Backoff =
    Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60)).with_jitter(0.0);

/// The delay of a message whose result has requeued it before, as backpressure does.
const REQUEUE_DELAY: Duration = Duration::from_secs(1);

/// A message that has left the scheduler. If it is dropped, it stays in flight until the [`StreamState`] is dropped, too.
pub(crate) struct Started(Box<InFlight>);

impl Started {
    pub(crate) fn message(&self) -> &Message {
        &self.0.message
    }

    /// Returns true if the loop must not get the message, which already has its verdict.
    pub(crate) fn is_refused(&self) -> bool {
        !self.0.call.is_made
    }

    pub(crate) fn settlement(&self) -> &Settlement {
        &self.0.verdict.settlement
    }
}

/// Scratch space for [`StreamState::next`], which saves an allocation for each message.
#[derive(Default)]
pub(crate) struct ReceiveBuffer(Vec<Box<InFlight>>);

/// The state that a stream shares with its deliveries, from its first poll until its last delivery is gone.
pub(crate) struct StreamState {
    control: Arc<Control>,
    key_of: Option<KeyOf>,
    /// The task that renews leases, releases messages and reports stalls.
    background: Background,
    /// Has a task for each settlement that the loop does not wait for. The scheduler limits their number.
    unconfirmed: TaskTracker,
    /// The runtime of those tasks.
    runtime: OnceLock<Handle>,
    drops: Drops,
    /// True if the loop has dropped a delivery since it got the last one.
    has_dropped: AtomicBool,
    /// The number of immediate requeues in a row of messages that keep returning. The stream backs off while it is above
    /// 0.
    requeue_loops: AtomicU32,
    has_checked_policy: AtomicBool,
}

impl StreamState {
    pub(crate) fn new(source: Arc<dyn MessageSource>) -> Arc<Self> {
        let (control, key_of) = Settings::for_stream(source).connect();
        Arc::new(Self {
            drops: Drops::new(&control.queue, Arc::clone(&control.clock)),
            control,
            key_of,
            background: Background::default(),
            unconfirmed: TaskTracker::new(),
            runtime: OnceLock::new(),
            has_dropped: AtomicBool::new(false),
            requeue_loops: AtomicU32::new(0),
            has_checked_policy: AtomicBool::new(false),
        })
    }

    pub(crate) fn source(&self) -> &dyn MessageSource {
        &*self.control.source
    }

    /// Notes that the stream is gone, and waits for its unconfirmed settlements. Its deliveries can still be settled.
    pub(crate) fn end(&self) {
        self.control.set_mode(Mode::Stopping);
        self.unconfirmed.close();
        let Some(runtime) = self.runtime.get().filter(|_| !self.unconfirmed.is_empty()) else { return };
        let last = LastSettlements {
            queue: Arc::clone(&self.control.queue),
            unconfirmed: self.unconfirmed.clone(),
            are_confirmed: false,
        };
        SourceState::of(self.source()).last_steps.run_and_wait(runtime, last_step::LONGEST_WAIT, last.wait());
    }

    pub(crate) fn has_expired(&self, started: &Started) -> bool {
        expiry::has_expired(started.message(), &self.control.queue, &*self.control.clock)
    }

    pub(crate) fn extend(&self, started: &Started) -> Caught {
        self.control.read(|state| state.keeper.extend(started.0.id))
    }

    /// Waits for the next message that may start. The stream must not drop this call and make another one.
    ///
    /// `batch` is empty before and after it, and only saves an allocation. The future is moved for each message, so its rare
    /// waits are boxed.
    pub(crate) async fn next(&self, batch: &mut ReceiveBuffer) -> Result<Started> {
        let (control, ReceiveBuffer(batch)) = (&*self.control, batch);
        if let requeue_loops @ 1.. = self.requeue_loops.load(Relaxed) {
            Box::pin(intake::pause(control, REQUEUE_PAUSES.delay(requeue_loops, 0))).await;
        }
        let mut last = None;
        loop {
            if batch.is_empty() {
                self.background.keep_running(&*control.clock, || {
                    run_background_tasks(Arc::clone(&self.control)).boxed()
                });
            }
            let interrupted = control.receivers.notified();
            // Most calls begin with a receive, for which no other task waits.
            let is_first = last.is_none();
            let ((step, began), _) = control.update_within(
                |state, now| (self.advance(last.take(), batch, state, now), now),
                |(step, _)| {
                    if is_first && matches!(step, Step::Receive(_)) {
                        WakeScope::Nobody
                    } else {
                        WakeScope::All
                    }
                },
            );
            match step {
                Step::Start => {}
                Step::Receive(wanted) => {
                    let intake = Intake { control, key_of: self.key_of.as_ref(), batch, began };
                    if let Err(error) = intake.receive(wanted, interrupted, &mut false).await {
                        control.update(|state, now| intake::end(control, wanted, batch, state, now));
                        Box::pin(intake::recover(control, error)).await?;
                        continue;
                    }
                }
                Step::Wait if control.source.health() != Health::Closed => {
                    Box::pin(within(&*control.clock, CLOSE_CHECK, control.idle.notified())).await;
                }
                Step::Wait | Step::Stop => {
                    let closed =
                        || Error::new(ErrorKind::Closed, "receive").with_context("queue", &*control.queue);
                    return Err(control.read(|state| state.failure.clone()).unwrap_or_else(closed));
                }
            }
            if let Some(in_flight) = batch.pop_if(|_| matches!(step, Step::Start)) {
                self.has_dropped.store(false, Relaxed);
                if in_flight.call.is_made {
                    lifecycle::announce(control, &in_flight);
                }
                return Ok(Started(in_flight));
            }
            last = Some(step);
        }
    }

    /// Ends the last step, and returns the next one.
    fn advance(
        &self,
        last: Option<Step>,
        batch: &mut Vec<Box<InFlight>>,
        state: &mut State,
        now: Instant,
    ) -> Step {
        match last {
            Some(Step::Receive(wanted)) => intake::end(&self.control, wanted, batch, state, now),
            Some(Step::Wait) => state.idle -= 1,
            _ => {}
        }
        let step = state.scheduler.next(batch, false, now);
        match step {
            Step::Start => lifecycle::start(&self.control, batch, state, now),
            Step::Wait => state.idle += 1,
            Step::Receive(_) | Step::Stop => {}
        }
        step
    }

    /// Gives the verdict for the result of the loop's work, as a consumer does.
    pub(crate) fn decide_result(
        &self,
        started: &mut Started,
        result: &Result<(), HandlerError>,
        policy: &RetryPolicy,
    ) {
        let chosen = match default_on_result(result) {
            // The loop has not asked for a requeue at once, which would put this message in front of the others each time.
            Settlement::Nack(Nack::RequeueNow { cause }) if started.0.notes.immediate_returns > 0 => {
                Nack::requeue_after(REQUEUE_DELAY, cause).into()
            }
            chosen => chosen,
        };
        started.0.verdict = self.control.decide(&started.0, Outcome::of(result), chosen, Some(policy), None);
    }

    /// Gives the verdict for a settlement that the loop has chosen. No retry policy applies.
    pub(crate) fn decide_choice(&self, started: &mut Started, chosen: Settlement) {
        let beyond = started.message().attempt().saturating_sub(FREE_RETRIES);
        let chosen = match chosen {
            Settlement::Nack(Nack::Retry { delay: None, cause }) if beyond > 0 => {
                Nack::retry_after(RETRY_DELAYS.delay(beyond, 0), cause).into()
            }
            chosen => chosen,
        };
        started.0.verdict = self.control.decide(&started.0, Outcome::Done, chosen, None, None);
    }

    /// Warns if the first policy of the loop exceeds a limit of the queue.
    pub(crate) fn check_policy(&self, policy: &RetryPolicy) {
        if !self.has_checked_policy.swap(true, Relaxed) {
            check_retries_of_stream(self.source(), policy);
        }
    }

    /// Returns a message that the loop has dropped.
    ///
    /// A concurrent loop that ends at one message drops the others because of it, so only its first drop counts.
    pub(crate) fn drop_delivery(&self, mut started: Started) {
        let counts = !self.has_dropped.swap(true, Relaxed) && self.source().health() != Health::Closed;
        let nack = match counts {
            true => self.drops.nack(started.message(), &SourceState::of(self.source())),
            false => Nack::requeue_now(Message::DROPPED),
        };
        started.0.verdict = Verdict::new(Outcome::Interrupted, nack);
        drop(self.settle(started));
    }

    /// Starts to carry out the verdict. The future reports the result, and may be dropped.
    pub(crate) fn settle(
        &self,
        Started(mut in_flight): Started,
    ) -> impl Future<Output = Result<()>> + Send + use<> {
        let control = Arc::clone(&self.control);
        let settling = if control.rules.stays_in_place(&in_flight) {
            control
                .update(|state, now| lifecycle::end(&control, slice::from_mut(&mut in_flight), state, now));
            retry_in_place(&control, in_flight);
            None
        } else {
            Some((self.start_settlement(&mut in_flight), in_flight))
        };
        async move {
            let Some((settling, in_flight)) = settling else { return Ok(()) };
            let result = settling.await;
            // A stream has no events, and shows no statistics. So the usual ack needs no report, which saves a lock.
            if !(in_flight.is_acked_at_first_attempt()
                && result.is_ok()
                && in_flight.notes == Notes::default())
            {
                report::report(&control, slice::from_ref(&in_flight), slice::from_ref(&result), |_, _| ());
            }
            result
        }
    }

    /// Returns true if the loop may go on before the broker has confirmed this verdict.
    ///
    /// The end of the stream must be able to wait for the confirmation. And a message that returns to an ordered source must
    /// be back before the next one starts.
    pub(crate) fn may_go_on(&self, Started(in_flight): &Started) -> bool {
        (in_flight.is_acked() || !self.control.rules.is_sequential)
            && Handle::try_current().is_ok_and(|runtime| last_step::can_wait_for(&runtime))
    }

    /// Like [`settle`](Self::settle), but leaves the wait for the broker to a task. Returns only an error that is known at once.
    ///
    /// As in a consumer, the message stays in the scheduler meanwhile. So its key, a suspect and the limit on settlements
    /// wait for the broker.
    pub(crate) async fn settle_in_background(&self, started: Started) -> Result<()> {
        // The token comes first, so that an end of the stream either waits for this settlement, or is seen here.
        let token = self.unconfirmed.token();
        let is_possible = !self.unconfirmed.is_closed() && !self.control.rules.stays_in_place(&started.0);
        let Some(runtime) = Handle::try_current().ok().filter(|_| is_possible) else {
            drop(token);
            return self.settle(started).await;
        };
        self.runtime.get_or_init(|| runtime.clone());
        let (control, Started(mut in_flight)) = (Arc::clone(&self.control), started);
        let receipt = control.update(|state, now| {
            lifecycle::end(&control, slice::from_mut(&mut in_flight), state, now);
            self.note_return(&in_flight, state);
            state.keeper.remove(in_flight.id)
        });
        let mut settling = settle(&*control.source, receipt, &in_flight.verdict.settlement);
        let report = move |result: &Result<()>| {
            report::report(&control, &[in_flight], slice::from_ref(result), Scheduler::leave);
            // Before the token, so that the end of `main` finds the source with the program, and can wait for it to close.
            drop(control);
        };
        if let Some(result) = unconstrained(&mut settling).now_or_never() {
            report(&result);
            return result;
        }
        let reporting = async move {
            report(&settling.await);
            drop(token);
        };
        runtime.spawn(tracked(&*self.control.clock, reporting));
        Ok(())
    }

    /// Passes a verdict to the source.
    fn start_settlement(&self, in_flight: &mut Box<InFlight>) -> Caught {
        let control = &*self.control;
        let (receipt, is_waited_for) = control.update(|state, now| {
            lifecycle::end(control, slice::from_mut(in_flight), state, now);
            self.note_return(in_flight, state);
            // Neither the next message of its key nor a suspect may overtake the settlement. Any other message saves a lock.
            let is_waited_for =
                in_flight.place.key.is_some() || state.scheduler.status(now) != Status::Running;
            if !is_waited_for {
                state.scheduler.leave(in_flight);
            }
            (state.keeper.remove(in_flight.id), is_waited_for)
        });
        let settling = settle(&*control.source, receipt, &in_flight.verdict.settlement);
        if is_waited_for {
            control.update(|state, _| state.scheduler.leave(in_flight));
        }
        settling
    }

    /// Counts a message that returns without a delay. If the loop does nothing else, it would run at full speed.
    fn note_return(&self, in_flight: &InFlight, state: &mut State) {
        match in_flight.verdict.returning() {
            Some(nack) if nack.is_immediate() => {
                let count =
                    |notes: &mut Notes| notes.immediate_returns = notes.immediate_returns.saturating_add(1);
                if state.notes.update(&in_flight.message, count).immediate_returns > FREE_RETRIES {
                    self.requeue_loops.fetch_add(1, Relaxed);
                }
            }
            Some(_) => self.requeue_loops.store(0, Relaxed),
            None => {
                self.requeue_loops.store(0, Relaxed);
                state.stalls.note_finished_message();
            }
        }
    }
}

impl Drop for StreamState {
    /// Returns the messages that wait for their key, or that are set aside.
    fn drop(&mut self) {
        self.background.stop();
        tell_engine(self.source(), Reader { is_stream: false, ..self.control.rules.reader });
        let receipts = self.control.update(|state, _| state.keeper.remove_all());
        if key_facts(self.source()).is_left_to_consumer && !receipts.is_empty() {
            // Only a release keeps their order. An engine starts it at once, and finishes it in a task of its own.
            drop(innermost(self.source()).release_with(receipts));
        } else {
            let requeue = Nack::requeue_now("released").into();
            receipts.into_iter().for_each(|receipt| drop(settle(self.source(), Some(receipt), &requeue)));
        }
    }
}

/// The settlements of a stream that has ended. Warns if the runtime shuts down before the broker has confirmed them.
struct LastSettlements {
    queue: Arc<str>,
    unconfirmed: TaskTracker,
    are_confirmed: bool,
}

impl LastSettlements {
    async fn wait(mut self) {
        self.unconfirmed.wait().await;
        self.are_confirmed = true;
    }
}

impl Drop for LastSettlements {
    fn drop(&mut self) {
        if !self.are_confirmed {
            tracing::warn!(
                target: LOG, queue = &*self.queue,
                "the program has ended before the broker confirmed the last settlements of a stream, so their \
                 messages may be redelivered and handled again"
            );
        }
    }
}

/// Does for a stream what the tasks beside the workers do for a consumer. Returns only after a panic.
async fn run_background_tasks(control: Arc<Control>) {
    // The end of the last runtime may have cut a release short.
    control.update(|state, _| state.scheduler.end_release());
    let tasks = join4(
        neighbours::run(&control),
        watcher::run(&control),
        release::run(Arc::clone(&control)),
        losses::run(Arc::clone(&control)),
    );
    if let Err(panic) = catch_async("receive", tasks).await {
        control.fail(panic);
    }
}
