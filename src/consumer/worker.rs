//! The loop of a worker. In each round, it takes the consumer's lock once: to end its last activity, and to get the next.
//!
//! ```text
//!   +--> Receiving --+
//!   +--> Calling ----+
//!   +--> Settling ---+--> advance --+--> Stopped
//!   +--> Idle -------+              |
//!   +-------------------------------+
//! ```
//!
//! # Quick handlers
//!
//! With a quick handler, the trips to the source would cost more than the calls. So a worker whose last call was quick
//! receives for all free workers, and leaves its ack for a later batch. The acks go to the source together. A message then
//! takes the consumer's lock once: the worker ends one call and starts the next in the same step. Acks wait for each other
//! only while another worker is free to send them, so a slow call delays none. Behind a wrapper, each worker receives for
//! itself. An event, a span and a cancellation token are created only if something uses them.
//!
//! Workers do not take several messages for themselves, although that would save the remaining lock. A handler that blocks
//! would hold up the others of its group, and a pause could not stop them.
//!
//! Only `consumer/erased_handler.rs` and the codec depend on the user's types. All other code is compiled once, in this crate.
//!
//! # The path of a message
//!
//! | step | runs in | with the help of |
//! |---|---|---|
//! | 1. A batch is fetched. | `engine/fetch.rs`, the broker's `driver.rs` in `drivers/` | `engine/state.rs` plans it from `read_ahead.rs`, `budget.rs`, `parallel_fetches.rs` and `recovery.rs`. |
//! | 2. It waits in the engine. | `engine/sweep.rs` | `engine/buffer.rs` and `delayed.rs` hold the messages, and `retries.rs` the refused retries. |
//! | 3. A worker receives messages. | `consumer/intake.rs`, `engine.rs`, `engine/receive.rs` | Each becomes an `InFlight` of `consumer/in_flight.rs`, with a key from `keys.rs` and a route from `handler/routes.rs`. |
//! | 4. They wait for their turn. | `consumer/control.rs` | `consumer/scheduler.rs` decides, with the parts in `scheduler/`. `lifecycle.rs` admits and starts each message. |
//! | 5. The payload is decoded, and the handler is called. | `consumer/call.rs`, `erased_handler.rs`, `handler/decoder.rs`, `guard.rs` | `handler/context.rs`, `handler/event.rs` and `consumer/running.rs` describe the call. |
//! | 6. The result becomes a settlement. | `consumer/verdict.rs` | `on_result.rs` chooses one, and `handler/retry_policy.rs` has the delays. |
//! | 7. The settlement reaches the broker. | `consumer/settle.rs`, `engine/settle.rs` | `engine/batches.rs` groups the actions, and `reply.rs` returns their results. |
//! | 8. The result is reported. | `consumer/report.rs` | `consumer/log.rs`, `stall.rs` |
//!
//! From step 3 to step 7, `source/keeper.rs` has the receipt, and `consumer/losses.rs` renews its lease. A message that leaves
//! without a call goes through `consumer/release.rs` and `engine/release.rs`. In a stream, `consumer/stream.rs` replaces this
//! file, and the loop of the program is step 5.
//!
//! A message meets two locks: that of the consumer in `consumer/control.rs`, and that of the engine in `engine/shared.rs`. If
//! a thread holds both, it has taken the consumer's first.

use std::future::poll_fn;
use std::mem::{replace, take};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::poll;
use tokio::runtime::Handle;
use tokio::sync::futures::Notified;
use tokio::task::{self, yield_now};

use super::call::Caller;
use super::control::{Control, State, WakeScope};
use super::in_flight::InFlight;
use super::intake::{self, Intake};
use super::keys::KeyOf;
use super::lifecycle;
use super::scheduler::Step;
use super::settle::Settler;
use crate::clock::Clock;
use crate::error::Result;
use crate::handler::Origin;
use crate::source::{Nack, REQUEUE_PAUSES, SourceState, settle};

/// The number of acks at which their batch is sent, although more messages could start.
const MAX_GATHERED_ACKS: usize = 64;

/// The longest call that counts as quick, and the time after which calls that never wait let other tasks run.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The time in calls after which timers and I/O run at once. Otherwise, tokio runs them after every 61st task.
const LONG_CALL: Duration = Duration::from_millis(20);

/// The least that a call counts for, because a controlled clock stands still.
const SHORTEST_CALL: Duration = Duration::from_micros(1);

/// The parts that all workers of a consumer share.
pub(super) struct Workers {
    pub(super) caller: Caller,
    pub(super) key_of: Option<KeyOf>,
    pub(super) settler: Settler,
}

/// What a worker does between two holds of the lock. The scheduler counts each, so `end_activity` or the drop of the
/// worker must end it.
#[derive(Clone, Copy)]
enum Activity {
    Idle,
    Receiving {
        wanted: usize,
        began: Instant,
    },
    Calling {
        began: Instant,
        is_rate_limited: bool,
    },
    Settling,
    /// The scheduler expects nothing from the worker.
    None,
}

/// One worker. If it panics or is dropped, its activity ends, and its messages are requeued.
struct Worker<'a> {
    task: task::Id,
    shared: &'a Workers,
    control: &'a Control,
    /// One for each worker, because a count of references that all threads change would be slow.
    origin: Arc<Origin>,
    activity: Activity,
    /// The messages of the activity.
    batch: Vec<Box<InFlight>>,
    /// The gathered acks that this worker sends before it settles its `batch`.
    acks: Vec<Box<InFlight>>,
    timing: CallTiming,
    /// The number of calls in a row whose messages all returned to the queue at once.
    requeued: u32,
}

impl Workers {
    /// Runs one worker after a pause. Returns when the consumer stops, or with an error that is not transient.
    pub(super) async fn run(self: Arc<Self>, pause: Duration) -> Result<()> {
        let control = &*self.caller.control;
        let (queue, clock) = (Arc::clone(&control.queue), Arc::clone(&control.clock));
        let (shutdown, has_exact_attempts) = (control.shutdown.clone(), control.rules.has_exact_attempts);
        let consumer = Some(Arc::downgrade(&self.caller.control) as _);
        let SourceState { reader_name, broker, .. } = SourceState::of(&*control.source);
        let task = task::id();
        control.update(|state, _| state.worker_tasks.insert(task));
        let is_ack_left_to_handler =
            control.read(|state| Arc::clone(&state.late_successes.is_ack_left_to_handler));
        let mut worker = Worker {
            task,
            shared: &self,
            control,
            origin: Arc::new(Origin {
                queue,
                reader_name,
                clock,
                broker,
                shutdown,
                consumer,
                has_exact_attempts,
                is_ack_left_to_handler,
            }),
            activity: Activity::None,
            batch: Vec::new(),
            acks: Vec::new(),
            timing: CallTiming::new(control.clock.now()),
            requeued: 0,
        };
        if !pause.is_zero() {
            intake::pause(control, pause).await;
        }
        loop {
            let (last, mut interrupted) = (worker.activity, None);
            let advance = |state: &mut State, now| {
                let next = worker.advance(state, now);
                if let Activity::Receiving { .. } = next {
                    // Under the lock, so that it misses no later change.
                    interrupted = Some(control.receivers.notified());
                }
                next
            };
            let scope = |next: &Activity| match (last, next) {
                (Activity::Calling { .. }, Activity::Calling { .. }) => WakeScope::NextCall,
                _ => WakeScope::All,
            };
            let (activity, has_woken_last) = control.update_within(advance, scope);
            // A rate limit counts on the call to begin now.
            if let Activity::Calling { is_rate_limited: false, .. } = activity {
                worker.timing.begin_call(has_woken_last, &*control.clock).await;
            }
            match activity {
                Activity::Receiving { wanted, began } => {
                    let interrupted = interrupted.unwrap_or_else(|| control.receivers.notified());
                    worker.receive(wanted, began, interrupted).await?;
                }
                Activity::Calling { began, is_rate_limited } => worker.call(began, is_rate_limited).await,
                Activity::Settling => worker.settle().await,
                Activity::Idle => control.idle.notified().await,
                Activity::None => return Ok(()),
            }
        }
    }
}

/// The steps under the lock.
impl Worker<'_> {
    fn advance(&mut self, state: &mut State, now: Instant) -> Activity {
        self.end_activity(state, now);
        self.activity = self.next_activity(state, now);
        self.activity
    }

    /// Afterwards, `batch` has only messages that this worker must settle.
    fn end_activity(&mut self, state: &mut State, now: Instant) {
        match replace(&mut self.activity, Activity::None) {
            Activity::Idle => state.idle -= 1,
            Activity::Receiving { wanted, .. } => {
                intake::end(self.control, wanted, &mut self.batch, state, now)
            }
            Activity::Calling { .. } => {
                self.timing.end_call(now);
                lifecycle::end(self.control, &mut self.batch, state, now);
                if self.batch.iter().all(|in_flight| in_flight.is_acked()) {
                    self.requeued = 0;
                    state.acks.append(&mut self.batch);
                } else {
                    lifecycle::defer_waiting(self.control, &mut self.batch, state, now);
                }
            }
            Activity::Settling | Activity::None => {}
        }
    }

    fn next_activity(&mut self, state: &mut State, now: Instant) -> Activity {
        // The next call may be a slow one. So acks stay behind only while another worker is free to send them.
        let gathers = || {
            self.timing.is_quick
                && state.acks.len() < MAX_GATHERED_ACKS
                && state.scheduler.has_spare_worker(now)
        };
        if !self.batch.is_empty() || !state.acks.is_empty() && !gathers() {
            self.acks.append(&mut state.acks);
            for in_flight in self.acks.iter_mut().chain(&mut self.batch) {
                if !self.control.rules.stays_in_place(in_flight) {
                    in_flight.receipt = state.keeper.remove(in_flight.id);
                }
            }
            return Activity::Settling;
        }
        let for_all = self.timing.is_quick && self.control.source.watched_state().is_some();
        match state.scheduler.next(&mut self.batch, for_all, now) {
            Step::Start => {
                lifecycle::start(self.control, &mut self.batch, state, now);
                self.timing.call_began = now;
                Activity::Calling { began: now, is_rate_limited: state.scheduler.rates.exist() }
            }
            Step::Receive(wanted) => Activity::Receiving { wanted, began: now },
            Step::Wait => {
                state.idle += 1;
                Activity::Idle
            }
            Step::Stop => Activity::None,
        }
    }
}

/// The activities.
impl Worker<'_> {
    async fn receive(&mut self, wanted: usize, began: Instant, interrupted: Notified<'_>) -> Result<()> {
        let control = self.control;
        let intake = Intake { control, key_of: self.shared.key_of.as_ref(), batch: &mut self.batch, began };
        let Err(error) = intake.receive(wanted, interrupted, &mut self.timing.is_quick).await else {
            return Ok(());
        };
        control.update(|state, now| self.end_activity(state, now));
        intake::recover(control, error).await
    }

    async fn call(&mut self, began: Instant, is_rate_limited: bool) {
        let confirm = |is_called| {
            if is_rate_limited {
                self.control.update(|state, now| state.scheduler.rates.confirm(began, is_called, now));
            }
        };
        {
            let mut handling = pin!(self.shared.caller.handle(&mut self.batch, &self.origin));
            self.timing.has_waited = poll!(handling.as_mut()).is_pending();
            if self.timing.has_waited {
                confirm(true);
                return handling.await;
            }
        }
        confirm(self.batch.iter().any(|in_flight| in_flight.call.is_made && !in_flight.met_open_circuit()));
    }

    async fn settle(&mut self) {
        self.shared.settler.ack(take(&mut self.acks));
        if !self.batch.is_empty() {
            let all_return_at_once = self.shared.settler.settle(&mut self.batch);
            self.requeued = if all_return_at_once { self.requeued.saturating_add(1) } else { 0 };
            if all_return_at_once {
                intake::pause(self.control, REQUEUE_PAUSES.delay(self.requeued, 0)).await;
            }
        }
        self.timing.share_thread().await;
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        self.control.update(|state, now| {
            state.worker_tasks.remove(&self.task);
            if let Activity::Calling { .. } = self.activity {
                for in_flight in &mut self.batch {
                    state.running.end(in_flight);
                }
                state.scheduler.finish(&self.batch, false);
            } else {
                self.end_activity(state, now);
            }
            for in_flight in &mut self.batch {
                in_flight.receipt = in_flight.receipt.take().or_else(|| state.keeper.remove(in_flight.id));
                state.scheduler.leave(in_flight);
                state.stats.requeued += 1;
            }
        });
        let requeue = Nack::requeue_now("worker_dropped").into();
        for in_flight in &mut self.batch {
            drop(settle(&*self.control.source, in_flight.receipt.take(), &requeue));
        }
    }
}

/// Tracks how a worker's calls behave, and keeps the worker from holding up other tasks.
///
/// A handler may never wait, or even block its thread. Tokio then runs no other task on that thread, and two kinds of
/// tasks cannot move to another one: the task that was woken last, and those that have called `yield_now`.
struct CallTiming {
    /// True if the last call was quick, and the next messages were there.
    is_quick: bool,
    /// True if the last call has waited for something, as most handlers do.
    has_waited: bool,
    call_began: Instant,
    /// The time in calls since the worker last waited or yielded.
    busy: Duration,
    has_other_threads: bool,
}

impl CallTiming {
    pub(super) fn new(now: Instant) -> Self {
        let has_other_threads = Handle::current().metrics().num_workers() > 1;
        Self { is_quick: false, has_waited: false, call_began: now, busy: Duration::ZERO, has_other_threads }
    }

    /// Hands the thread over, unless the worker has reason to expect that the call does not block it.
    ///
    /// A handover costs as much as two quick calls, so quick workers rely on the free ones that they have woken earlier. They
    /// cannot if they have just woken the last one.
    async fn begin_call(&mut self, has_woken_last: bool, clock: &dyn Clock) {
        if self.has_other_threads && !self.has_waited && (!self.is_quick || has_woken_last) {
            reschedule().await;
            self.call_began = clock.now();
        }
    }

    fn end_call(&mut self, now: Instant) {
        let took = now.saturating_duration_since(self.call_began);
        self.is_quick = took < TIME_SLICE;
        self.busy = if self.has_waited { Duration::ZERO } else { self.busy + took.max(SHORTEST_CALL) };
    }

    /// Yields if the time slice is used up.
    async fn share_thread(&mut self) {
        if self.busy < TIME_SLICE {
            return;
        }
        if take(&mut self.busy) < LONG_CALL && self.has_other_threads {
            reschedule().await;
        } else {
            yield_now().await;
        }
    }
}

/// Lets the task run that this one has woken last, and puts this one where any thread can take it.
async fn reschedule() {
    let mut is_done = false;
    poll_fn(|context| {
        if replace(&mut is_done, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
