//! The state that the tasks of a consumer or a stream share, with its lock and its wake-ups.
//!
//! Change the [`State`] through [`Control::update`]. After each change, that lets the scheduler advance, and wakes the
//! tasks that can now go on: workers through `idle` and `receivers`, and all others through the [`View`]. A task that
//! waits for a new condition needs a field in the view, or nothing wakes it.
//!
//! # Locks
//!
//! A consumer has one lock, around its [`State`]. With that lock held, it takes those of its circuit breakers, and its
//! keeper calls the source, which takes the lock of the engine. Neither ever calls back. The handler, the codec and the
//! user's other functions run without a lock.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use rustc_hash::FxHashSet;
use tokio::sync::{Notify, watch};
use tokio::task;
use tokio_util::sync::CancellationToken;

use super::event::ConsumerEvent;
use super::in_flight::{BoxPool, InFlight, Notes, RouteSlot};
use super::late_successes::LateSuccesses;
use super::log::ResultLog;
use super::progress::Progress;
use super::running::{Running, RunningCall};
use super::scheduler::{Mode, Rules, Scheduler};
use super::stall::{Situation, StallDetector};
use super::status::{ShutdownReport, Stats, Status};
use super::verdict::{self, Policy, Verdict};
use crate::clock::{Clock, earliest};
use crate::error::warnings::WarningLimit;
use crate::error::{Chain, Error, Escaped};
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::{CircuitBreaker, CircuitState, Observer, Outcome, Owner, Record, Routes};
use crate::message::{Message, RecentMessages};
use crate::source::crashes::{PoisonIds, Suspicion};
use crate::source::{Capabilities, Keeper, MessageSource, Settlement, SourceState, engine_state};

/// The target of logs about the start and the end of a consumer or a worker.
pub(super) const LOG: &str = "windlass::consumer::shutdown";

/// The shared part of one consumer or stream: its fixed configuration, and its [`State`].
pub(super) struct Control {
    pub(super) source: Arc<dyn MessageSource>,
    pub(super) capabilities: Capabilities,
    pub(super) system: &'static str,
    pub(super) queue: Arc<str>,
    pub(super) handler_name: Arc<str>,
    pub(super) routes: Option<Arc<Routes>>,
    pub(super) clock: Arc<dyn Clock>,
    /// The rules at the start. The scheduler has the current concurrency and order.
    pub(super) rules: Rules,
    pub(super) retry_policy: RetryPolicy,
    pub(super) readiness: Option<watch::Receiver<bool>>,
    pub(super) breakers: Vec<CircuitBreaker>,
    pub(super) poison_ids: PoisonIds,
    pub(super) on_event: Vec<Observer<ConsumerEvent>>,
    /// `None` for a source without an engine.
    pub(super) source_state: Option<watch::Receiver<SourceState>>,
    /// The parent of all tokens in contexts. Cancelled when a shutdown takes too long.
    pub(super) shutdown: CancellationToken,
    /// Drops the handlers that still run after that.
    pub(super) interrupt: CancellationToken,
    pub(super) log: ResultLog,
    pub(super) box_pool: BoxPool,
    pub(super) warnings: WarningLimits,
    /// Workers contend for it, and then the lock of the standard library is faster than that of parking_lot.
    state: Mutex<State>,
    /// Wakes workers that have nothing to do.
    pub(super) idle: Notify,
    /// Interrupts workers that wait for a message.
    pub(super) receivers: Notify,
    /// Notified when the [`View`] changes.
    changed: Notify,
}

/// The parts of a [`Control`] that the program provides.
pub(super) struct UserConfig {
    pub(super) source: Arc<dyn MessageSource>,
    pub(super) handler_name: Arc<str>,
    pub(super) routes: Option<Arc<Routes>>,
    pub(super) retry_policy: RetryPolicy,
    pub(super) readiness: Option<watch::Receiver<bool>>,
    pub(super) breakers: Vec<CircuitBreaker>,
    pub(super) on_event: Vec<Observer<ConsumerEvent>>,
}

/// The limits for the lines that one fault can cause for each message.
#[derive(Default)]
pub(super) struct WarningLimits {
    pub(super) key_panics: WarningLimit,
    pub(super) on_result_panics: WarningLimit,
    pub(super) on_event_panics: WarningLimit,
    pub(super) worker_panics: WarningLimit,
    pub(super) cancelled_calls: WarningLimit,
    pub(super) reordering_warnings: WarningLimit,
    pub(super) blocked_partitions: WarningLimit,
    pub(super) failed_releases: WarningLimit,
    pub(super) shared_limit_errors: WarningLimit,
}

/// All that the consumer's lock protects.
pub(super) struct State {
    /// Owns the messages that wait, and decides which one starts.
    pub(super) scheduler: Scheduler,
    /// Owns the receipts of unsettled messages, and renews their leases.
    pub(super) keeper: Keeper,
    pub(super) running: Running,
    /// The record of the last call, whose memory the next one can use.
    pub(super) last_record: Option<Arc<Record>>,
    /// What this process knows about earlier deliveries of recent messages.
    pub(super) notes: RecentMessages<Notes>,
    pub(super) late_successes: LateSuccesses,
    /// The messages whose acks are gathered into one batch, oldest first. A free worker sends them.
    pub(super) acks: Vec<Box<InFlight>>,
    /// The number of workers that have nothing to do.
    pub(super) idle: usize,
    /// The tasks of the workers, in which handlers run.
    pub(super) worker_tasks: FxHashSet<task::Id>,
    pub(super) stats: Stats,
    /// `Some` once the consumer has stopped.
    pub(super) report: Option<ShutdownReport>,
    pub(super) stalls: StallDetector,
    /// The queue of another consumer or stream, while this one waits for its suspect.
    pub(super) suspect_queue: Option<Arc<str>>,
    /// The first error that has ended the consumer.
    pub(super) failure: Option<Error>,
    pub(super) has_stopped_when_idle: bool,
    /// With `ordered_by_key`: the limit of a keyed queue at the last receive.
    pub(super) max_per_key: Option<u32>,
    pub(super) view: View,
}

impl State {
    /// Returns a finished message to the scheduler, in which it keeps its key.
    pub(super) fn delay(&mut self, in_flight: Box<InFlight>, until: Instant) {
        self.keeper.park(in_flight.id);
        self.scheduler.delay(in_flight, until);
    }
}

/// A summary of the state, for which the tasks beside the workers [wait](Control::until). Each change of it wakes them
/// all.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct View {
    pub(super) status: Status,
    pub(super) concurrency: usize,
    /// The number of tasks that workers need, also for calls that have freed theirs.
    pub(super) worker_tasks: usize,
    /// The next time at which the scheduler or the stall detector needs an update, even if nothing happens.
    pub(super) deadline: Option<Instant>,
    is_releasing: bool,
    pub(super) may_release: bool,
    /// The suspicion for which the other consumers of the process must wait.
    pub(super) prime_suspect: Option<Suspicion>,
    /// True if this consumer waits for another one, and holds no message.
    pub(super) stands_by: bool,
    /// True if the store of a shared limit should be asked for slots or about a pause, or get expired slots back.
    pub(super) lacks_permits: bool,
    /// The start of the current wait without a message to handle. Always `None` without `stop_when_idle`.
    pub(super) idle_since: Option<Instant>,
}

/// The tasks that may have to be woken after a change. A scope that is too narrow loses a wake-up.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum WakeScope {
    /// The change cannot let any other task go on.
    Nobody,
    /// A worker has gone from one call straight to the next. In a [plain](Scheduler::is_plain) scheduler, the view stays the same.
    NextCall,
    All,
}

impl Owner for Control {
    fn begin_stop(&self) {
        self.set_mode(Mode::Stopping);
    }

    fn begin_forwarding(&self, bytes: usize) -> bool {
        self.update(|state, _| state.scheduler.begin_forwarding(bytes))
    }

    fn end_forwarding(&self, bytes: usize) {
        self.update(|state, _| state.scheduler.forwarding.end(bytes));
    }
}

impl Control {
    pub(super) fn new(config: UserConfig, rules: Rules) -> Arc<Self> {
        let UserConfig { source, handler_name, routes, retry_policy, readiness, breakers, on_event } = config;
        let view = View {
            status: Status::Running,
            concurrency: rules.concurrency,
            worker_tasks: rules.concurrency,
            deadline: None,
            is_releasing: false,
            may_release: false,
            prime_suspect: None,
            stands_by: false,
            lacks_permits: false,
            idle_since: None,
        };
        let clock = source.clock();
        let state = State {
            scheduler: Scheduler::new(rules),
            keeper: Keeper::new(Arc::clone(&source)),
            running: Running::default(),
            last_record: None,
            notes: RecentMessages::default(),
            late_successes: LateSuccesses::default(),
            acks: Vec::new(),
            idle: 0,
            worker_tasks: FxHashSet::default(),
            stats: Stats::default(),
            report: None,
            stalls: StallDetector::new(clock.now()),
            suspect_queue: None,
            failure: None,
            has_stopped_when_idle: false,
            max_per_key: None,
            view,
        };
        Arc::new(Self {
            source_state: engine_state(&*source).map(watch::Sender::subscribe),
            poison_ids: PoisonIds::from_environment(),
            queue: source.queue_name().into(),
            capabilities: source.capabilities(),
            system: source.system(),
            shutdown: CancellationToken::new(),
            interrupt: CancellationToken::new(),
            log: ResultLog::new(&*source),
            box_pool: BoxPool::default(),
            warnings: WarningLimits::default(),
            handler_name,
            routes,
            clock,
            source,
            rules,
            retry_policy,
            readiness,
            breakers,
            on_event,
            state: Mutex::new(state),
            idle: Notify::new(),
            receivers: Notify::new(),
            changed: Notify::new(),
        })
    }

    fn is_ready(&self) -> bool {
        self.readiness.as_ref().is_none_or(|ready| *ready.borrow() || ready.has_changed().is_err())
    }

    /// Returns the time of the next call that all circuit breakers allow. `None` if they are closed.
    #[inline]
    pub(super) fn circuit_opens_until(&self) -> Option<Instant> {
        self.breakers.iter().filter_map(CircuitBreaker::opens_until).max()
    }

    /// Returns the [verdict](verdict::decide) on a message, by what holds at this moment.
    pub(super) fn decide(
        &self,
        in_flight: &InFlight,
        outcome: Outcome,
        chosen: Settlement,
        retries: Option<&RetryPolicy>,
        first_failed: Option<&Message>,
    ) -> Verdict {
        if chosen == Settlement::Ack {
            return Verdict::new(outcome, chosen); // no policy changes it
        }
        let policy = Policy {
            retries,
            queue: &self.queue,
            broker: self.capabilities,
            poison_ids: &self.poison_ids,
            is_ready: self.is_ready(),
            is_route_full: in_flight.place.route_slot == RouteSlot::Refused,
            circuit: match self.circuit_opens_until() {
                None => CircuitState::Closed,
                Some(until) if until > self.clock.now() => CircuitState::Open,
                Some(_) => CircuitState::HalfOpen,
            },
            now: self.clock.wall(),
            jitter_of: first_failed.unwrap_or(&in_flight.message),
            kind: in_flight.kind(self.routes.as_deref()).map(|kind| &**kind),
        };
        verdict::decide(outcome, chosen, &in_flight.message, &policy)
    }

    /// Runs `change` with the current time, and wakes the tasks that it concerns.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut State, Instant) -> R) -> R {
        self.update_within(change, |_| WakeScope::All).0
    }

    /// Like [`update`](Self::update), with a `scope` that follows from the result of the change. Also returns true if it
    /// has woken a worker, and no further one is idle.
    pub(super) fn update_within<R>(
        &self,
        change: impl FnOnce(&mut State, Instant) -> R,
        scope: impl FnOnce(&R) -> WakeScope,
    ) -> (R, bool) {
        let (mut state, now) = self.lock();
        let result = change(&mut state, now);
        let has_woken_last = match scope(&result) {
            WakeScope::Nobody => false,
            scope => self.follow_change(state, scope, now),
        };
        (result, has_woken_last)
    }

    /// Returns the state, which knows the readiness and the circuit breakers, and the current time.
    #[inline(always)]
    fn lock(&self) -> (MutexGuard<'_, State>, Instant) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.clock.now();
        state.scheduler.observe(self.is_ready(), self.circuit_opens_until());
        if let Some(source) = self.source_state.as_ref().filter(|_| self.rules.batch_size > 1) {
            state.scheduler.observe_keys(source.borrow().are_keys_blocking);
        }
        (state, now)
    }

    /// Takes the steps that follow from a change, and wakes the tasks that it concerns.
    ///
    /// One worker is enough, because its next step is an update, too, and wakes another one.
    fn follow_change(&self, mut guard: MutexGuard<'_, State>, scope: WakeScope, now: Instant) -> bool {
        let State { scheduler, keeper, acks, idle, view, .. } = &mut *guard;
        scheduler.advance(now);
        let may_start = scheduler.may_start(now);
        if !may_start {
            keeper.park_new();
        }
        let (has_work, receiving, idle) = (may_start || !acks.is_empty(), scheduler.receiving(), *idle);
        // Three wake-ups can follow. All receives are interrupted if they ask for more than is allowed now. One idle
        // worker is woken if it can start, receive or stop. If none is idle, one receive is interrupted to take on the
        // work.
        let ends_receiving = receiving > 0 && receiving > scheduler.max_receiving(now);
        let needs_idle =
            idle > 0 && (has_work || scheduler.wanted(false, now) > 0 || scheduler.is_stopping());
        let needs_receiver = idle == 0 && receiving > 0 && has_work;
        let keeps_view =
            scope == WakeScope::NextCall && matches!(view.status, Status::Running) && scheduler.is_plain();
        let has_changed = !keeps_view && self.renew_view(&mut guard, now);

        // Waking another thread takes longer than all of the above.
        drop(guard);
        if has_changed {
            self.changed.notify_waiters();
        }
        if ends_receiving {
            self.receivers.notify_waiters();
        }
        if needs_idle || needs_receiver {
            if needs_idle { &self.idle } else { &self.receivers }.notify_one();
        }
        (needs_idle || needs_receiver) && idle <= 1
    }

    /// Brings the view and the stall detector up to date. Returns true if the view has changed.
    fn renew_view(&self, State { scheduler, stalls, report, view, .. }: &mut State, now: Instant) -> bool {
        let status = if report.is_some() { Status::Stopped } else { scheduler.status(now) };
        stalls.observe(status, scheduler.has_work(now), scheduler.is_circuit_closed(), now);
        let is_idle = self.rules.idle_timeout.is_some() && scheduler.is_idle(now);
        let next = View {
            status,
            concurrency: scheduler.concurrency(),
            worker_tasks: scheduler.concurrency() + scheduler.forwarding.peak(),
            deadline: earliest(scheduler.deadline(now), stalls.next_check()),
            is_releasing: scheduler.is_releasing(),
            may_release: scheduler.may_release(),
            prime_suspect: scheduler.prime_suspect(now),
            stands_by: scheduler.stands_by(),
            lacks_permits: scheduler.lacks_permits(now),
            idle_since: is_idle.then(|| view.idle_since.unwrap_or(now)),
        };
        let has_changed = *view != next;
        if has_changed {
            *view = next;
        }
        has_changed
    }

    pub(super) fn read<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        read(&self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the view, after the changes that follow from the time, the readiness and the circuit breakers.
    pub(super) fn view(&self) -> View {
        self.update(|_, _| ());
        self.read(|state| state.view)
    }

    /// Waits until `is_done`. Cancel safe.
    pub(super) async fn until(&self, is_done: impl Fn(View) -> bool) {
        loop {
            let changed = self.changed.notified();
            if is_done(self.read(|state| state.view)) {
                return;
            }
            changed.await;
        }
    }

    pub(super) fn set_mode(&self, mode: Mode) {
        self.update(|state, _| state.scheduler.set_mode(mode));
    }

    /// Stops the consumer with an error, unless an earlier one has done that.
    pub(super) fn fail(&self, error: Error) {
        tracing::error!(
            target: LOG, queue = &*self.queue, error = %Escaped(Chain(&error)),
            "the consumer is stopping because of a fatal error"
        );
        self.update(|state, _| {
            state.failure.get_or_insert(error);
            state.scheduler.set_mode(Mode::Stopping);
        });
    }

    pub(super) fn handler_name(&self, route: usize) -> Arc<str> {
        Arc::clone(
            self.routes.as_ref().and_then(|routes| routes.handler(route)).unwrap_or(&self.handler_name),
        )
    }

    /// Returns the calls that run, oldest first.
    pub(super) fn calls(&self) -> Vec<RunningCall> {
        self.read(|state| state.running.calls(self.rules.call_timeout, |route| self.handler_name(route)))
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress_at(self.update(|_, now| now))
    }

    /// Returns the progress after an update at `now`.
    pub(super) fn progress_at(&self, now: Instant) -> Progress {
        let source = SourceState::of(&*self.source);
        self.read(|state| self.ask_stall_detector(state, &source, now, StallDetector::progress))
    }

    /// Skips the stall checks until the next update, or until the time alone can change the progress.
    pub(super) fn skip_stall_checks(&self, now: Instant) {
        let source = SourceState::of(&*self.source);
        // Not an update, which would resume the checks.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let until = self.ask_stall_detector(&state, &source, now, StallDetector::next_change);
        state.stalls.skip(until);
        state.view.deadline = earliest(state.scheduler.deadline(now), state.stalls.next_check());
    }

    /// Calls a method of the stall detector with the current situation.
    fn ask_stall_detector<R>(
        &self,
        state: &State,
        source: &SourceState,
        now: Instant,
        question: fn(&StallDetector, &Situation<'_>, Instant) -> R,
    ) -> R {
        let situation = Situation {
            waits_for: state.scheduler.obstacle(now),
            obstacle: state.scheduler.rates.shared.as_ref().and_then(|permits| permits.obstacle(now)),
            source,
            calls: &state.running.calls(self.rules.call_timeout, |route| self.handler_name(route)),
            failing_key: state.scheduler.failing_key(source.are_keys_blocking),
            filled_limit: state.scheduler.limit_filled_by_keys(),
            suspect_queue: state.suspect_queue.as_deref(),
        };
        question(&state.stalls, &situation, now)
    }

    /// Waits until the released messages are in the queue. Cancel safe.
    pub(super) async fn released(&self) {
        self.until(|view| !view.is_releasing || view.status == Status::Stopped).await;
    }
}
