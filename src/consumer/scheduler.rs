//! Decides which message may start now. Does no I/O, and takes the time as an argument.
//!
//! ```text
//!            arrive            next            finish             leave
//! receiving -------> waiting -------> running -------> settling ------->
//!                     |   ^                               |
//!             release v   +------------- delay -----------+
//! ```

mod backlog;
mod gate;
mod isolation;
mod rate;
mod rules;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

pub(super) use gate::Mode;
pub(super) use isolation::Standing;
pub(super) use rate::RateLimit;
pub(super) use rules::{Order, Rules};

use self::backlog::Backlog;
use self::gate::{Admission, Gate};
use self::isolation::Isolator;
use self::rate::Rate;
use super::failing_key::FailingKey;
use super::in_flight::InFlight;
use super::progress::StallReason;
use super::status::{PauseReason, Status, ThrottleReason};
use crate::broker::Permits;
use crate::clock::{after, earliest};
use crate::source::Nack;
use crate::source::crashes::Suspicion;

/// The time between two checks whether waiting messages must return to the queue.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// The time by which messages are received before the rate limit lets them start. It hides the distance to the broker.
const LOOKAHEAD: Duration = Duration::from_millis(100);

/// The number of unfinished settlements, beyond one batch, at which nothing more is received.
const MAX_SETTLING: usize = 4_096;

/// The next step of a free worker.
pub(super) enum Step {
    /// Call the handler, and then [`Scheduler::finish`].
    Start,
    /// Receive up to this number of messages, and then call [`Scheduler::end_receive`].
    Receive(usize),
    Wait,
    Stop,
}

/// The waiting messages that return to the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Unpinned,
    All,
}

/// The return of waiting and prefetched messages. Nothing starts meanwhile, or it could overtake them.
#[derive(Clone, Copy, PartialEq)]
enum Release {
    Idle,
    Wanted(Scope),
    Running { messages: usize, next: Option<Scope> },
}

#[derive(Clone, Copy)]
struct Review {
    at: Instant,
    was_blocked: bool,
}

/// The messages of a consumer.
///
/// A call has one message, or a batch. No call starts while `concurrency` calls run. At most `per_key` messages of a
/// key run or settle. With keys, one worker receives at a time. A message is received only while a worker is free and
/// no waiting message may start. Call [`advance`](Self::advance) after each change, and at the
/// [`deadline`](Self::deadline).
pub(super) struct Scheduler {
    rules: Rules,
    gate: Gate,
    rate: Option<Rate>,
    /// The slots of the shared limits.
    pub(super) permits: Option<Permits>,
    /// True while the broker has only messages that wait for their keys.
    are_keys_blocking: bool,
    backlog: Backlog,
    release: Release,
    isolator: Isolator,
    review: Option<Review>,
    /// True from a pause until its release.
    is_pausing: bool,
    /// The number of messages that workers wait for.
    receiving: usize,
    /// The number of calls.
    running: usize,
    /// The number and the size of the messages that run or settle.
    started: usize,
    started_bytes: usize,
    settling: usize,
}

fn has_key(in_flight: &InFlight) -> bool {
    in_flight.message.key().is_some()
}

/// Answers questions.
impl Scheduler {
    /// Returns the messages that may start now. All decisions to start or to receive follow from this.
    fn admission(&self, now: Instant) -> Admission {
        let is_free = self.release == Release::Idle && self.running < self.rules.concurrency;
        if is_free && self.isolator.allows_start() { self.gate.admission(now) } else { Admission::None }
    }

    pub(super) fn may_start(&self, now: Instant) -> bool {
        self.startable(now) > 0
    }

    /// Returns true if a call may start, and another worker then stays free.
    pub(super) fn has_spare_worker(&self, now: Instant) -> bool {
        self.free() > 1 && self.may_start(now)
    }

    /// Returns the number of messages in the call that may start now.
    fn startable(&self, now: Instant) -> usize {
        if self.has_permit(now) { self.next_call(now) } else { 0 }
    }

    fn has_permit(&self, now: Instant) -> bool {
        self.permits.as_ref().is_none_or(|permits| permits.allows_start(now))
    }

    /// Returns true if the store of a shared limit should be asked for slots.
    #[inline]
    pub(super) fn lacks_permits(&self, now: Instant) -> bool {
        self.permits.as_ref().is_some_and(|permits| permits.needs_request(self.calls_to_permit(now), now))
    }

    /// Returns the number of calls that need a slot. Only those that wait for nothing else count, because an unused slot is
    /// lost to the other processes.
    pub(super) fn calls_to_permit(&self, now: Instant) -> usize {
        match self.admission(now) {
            Admission::None => 0,
            _ if self.next_start(now).is_some() || self.next_call(now) == 0 => 0,
            Admission::All if self.rate.is_none() && !self.isolator.is_isolating() => {
                (self.backlog.ready() / self.rules.batch_size).clamp(1, self.free())
            }
            Admission::All | Admission::One => 1,
        }
    }

    pub(super) fn has_rate_limit(&self) -> bool {
        self.rate.is_some() || self.permits.is_some()
    }

    /// Returns the number of messages in the call that may start as soon as the shared limit allows.
    ///
    /// Nothing starts without a free worker, an open gate and the consent of the rate limit. A trial has one message, and
    /// messages that have failed before go in small batches. Otherwise, a full batch starts at once. An incomplete one
    /// starts when its wait is over, or earlier if it cannot grow because the backlog is full, or because the broker holds
    /// back the other messages for their keys.
    ///
    /// For example, batches have 100 messages and wait for 100 ms. With 250 ready messages, the answers are 100, 100 and
    /// then 0. It becomes 50 when the oldest of the remaining messages has waited for 100 ms. With keys, it stays 0 even
    /// then while settlements run: each frees a key, whose next message can join the batch.
    fn next_call(&self, now: Instant) -> usize {
        if self.backlog.ready() == 0 || self.next_start(now).is_some() {
            return 0;
        }
        match self.admission(now) {
            Admission::None => 0,
            Admission::All if self.rules.batch_size > 1 && !self.isolator.is_isolating() => {
                self.next_batch(now)
            }
            Admission::All | Admission::One => 1,
        }
    }

    /// Returns the size of the next batch, or 0 if it should wait for more messages.
    #[inline(never)] // a consumer without batches would pay for its stack frame
    fn next_batch(&self, now: Instant) -> usize {
        let ready = self.backlog.ready();
        let size = self.rules.batch_size;
        let is_settled = || self.rules.order == Order::None || self.settling == 0;
        match self.backlog.small_batch() {
            Some(small) => small,
            _ if ready >= size => size,
            _ if self.are_keys_blocking && self.settling == 0 && self.backlog.peek().is_some_and(has_key) => {
                ready
            }
            _ if is_settled() && (self.cannot_grow() || self.batch_due(now).is_none()) => ready,
            _ => 0,
        }
    }

    /// Returns true if the backlog is full, apart from the reserve for partitions that may have no messages.
    fn cannot_grow(&self) -> bool {
        self.rules.partition_limits().map_or(self.has_no_room(), |limits| {
            self.room() <= limits.reserved_messages
                || self.backlog.bytes() + self.started_bytes >= limits.pooled_bytes
        })
    }

    /// Returns the time at which the rate limit allows the next call, if that is after `now`.
    fn next_start(&self, now: Instant) -> Option<Instant> {
        self.rate.as_ref()?.next_start(now)
    }

    /// Returns the time at which an incomplete batch starts, if that is after `now`.
    fn batch_due(&self, now: Instant) -> Option<Instant> {
        let oldest = self.backlog.peek().filter(|_| self.rules.batch_size > 1)?;
        Some(after(oldest.place.arrived_at, self.rules.batch_wait)).filter(|due| *due > now)
    }

    /// Returns the number of messages that workers may wait for.
    pub(super) fn max_receiving(&self, now: Instant) -> usize {
        let (calls, size) = match self.admission(now) {
            Admission::None => return 0,
            // A suspect that waits for its start must stay the only message.
            _ if self.isolator.is_isolating() => return 0,
            // Later messages may get their keys, if they are received when this one has its payload.
            _ if self.backlog.has_any_key() => return 0,
            _ if self.settling >= MAX_SETTLING + self.rules.batch_size => return 0,
            Admission::All => (self.free(), self.rules.batch_size),
            Admission::One => (1, 1),
        };
        // Keys can take turns only if the consumer reads past a busy one.
        let rate = self.rate.as_ref().filter(|_| self.rules.order == Order::None);
        // A batch needs time to fill.
        let early = usize::from(size > 1);
        let calls = rate.map_or(calls, |rate| rate.starts_within(LOOKAHEAD, now).max(early).min(calls));
        let permits = self.permits.as_ref().filter(|_| self.rules.order == Order::None);
        let calls = permits.map_or(calls, |permits| permits.capacity().min(calls));
        // If these messages can start, a worker is about to take them.
        let gathered = if self.may_start(now) { 0 } else { self.backlog.ready() };
        (calls * size).saturating_sub(gathered).min(self.room())
    }

    /// Returns the number of messages that a free worker may ask for now: for itself, or `for_all` free workers.
    pub(super) fn wanted(&self, for_all: bool, now: Instant) -> usize {
        let limit = if for_all && self.rules.batch_size == 1 { usize::MAX } else { self.rules.batch_size };
        match self.rules.order {
            Order::None => self.max_receiving(now).saturating_sub(self.receiving).min(limit),
            // One worker receives for all, which keeps the order of the queue.
            _ if self.receiving > 0 => 0,
            _ => self.max_receiving(now),
        }
    }

    fn free(&self) -> usize {
        self.rules.concurrency.saturating_sub(self.running)
    }

    /// Returns the number of messages that fit into the backlog: the limit of the prefetch, and a batch for each free
    /// worker. With a limit of 2,000, batches of 10, 3 free workers and 1,990 waiting messages, the room is 40.
    fn room(&self) -> usize {
        let Rules { max_waiting, max_waiting_bytes, batch_size, .. } = self.rules;
        let room = max_waiting.saturating_add(self.free() * batch_size).saturating_sub(self.backlog.len());
        match self.backlog.bytes() {
            bytes if bytes > max_waiting_bytes => 0,
            // Each worker can get one message above the limit, but not one batch.
            bytes if batch_size > 1 && bytes + self.started_bytes > max_waiting_bytes => {
                room.min(usize::from(self.backlog.ready() == 0))
            }
            _ => room,
        }
    }

    /// Returns true if no further message can arrive. A fixed prefetch also counts the messages that have started.
    fn has_no_room(&self) -> bool {
        self.room() == 0 || self.rules.fixed_prefetch.is_some_and(|prefetch| self.in_flight() >= prefetch)
    }

    pub(super) fn rules(&self) -> Rules {
        self.rules
    }

    pub(super) fn concurrency(&self) -> usize {
        self.rules.concurrency
    }

    fn is_overdue(&self, wait: Duration) -> bool {
        self.rules.longest_wait.is_some_and(|limit| wait >= limit)
    }

    pub(super) fn receiving(&self) -> usize {
        self.receiving
    }

    /// Returns the number of messages that are received and not settled.
    pub(super) fn in_flight(&self) -> usize {
        let released = if let Release::Running { messages, .. } = self.release { messages } else { 0 };
        self.backlog.len() + self.started + released
    }

    /// Returns true if the consumer only waits: for a new message, or for retries in place, which its other messages are behind.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        let has_calls = self.started > 0 || self.backlog.ready() > 0;
        let waits = self.receiving > 0 || self.is_full() && self.status(now) == Status::Running;
        waits && !has_calls && self.in_flight() == self.backlog.len() && self.is_running()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.gate.mode() == Mode::Stopping
    }

    pub(super) fn is_running(&self) -> bool {
        self.gate.mode() == Mode::Running
    }

    /// Returns false if the consumer only waits for the next message.
    pub(super) fn has_work(&self, now: Instant) -> bool {
        self.in_flight() > 0 || self.is_releasing() || self.next_start(now).is_some()
    }

    /// Returns the reason why no further message starts, although one may be waiting here or in the queue.
    pub(super) fn obstacle(&self, now: Instant) -> Option<StallReason> {
        let obstacles = [
            (self.free() == 0).then_some(StallReason::WorkersBusy),
            (self.settling > 0).then_some(StallReason::Source),
            self.isolator.is_isolating().then_some(StallReason::SuspectMessage),
            self.gate.trial_reason(),
            self.next_start(now).map(|_| StallReason::RateLimit),
            (!self.has_permit(now) && self.next_call(now) > 0).then_some(StallReason::RateLimit),
            (self.backlog.ready() == 0
                && (self.is_full() || self.backlog.behind_keys() > 0 || self.backlog.has_any_key()))
            .then_some(StallReason::KeysBusy),
            matches!(self.release, Release::Running { .. }).then_some(StallReason::Source),
        ];
        obstacles.into_iter().flatten().next()
    }

    fn is_full(&self) -> bool {
        self.backlog.len() > 0 && self.has_no_room()
    }

    /// Returns the key whose retries in place hold up the most messages, here or in the queue.
    ///
    /// The program expects a key that it has postponed to wait, but not to stop all others.
    pub(super) fn failing_key(&self) -> Option<&FailingKey> {
        let is_full = self.backlog.len() > 0 && self.cannot_grow();
        let holding =
            self.backlog.failing_keys().filter(|(key, waiting)| is_full || *waiting > 0 && !key.is_postponed);
        holding.max_by_key(|(_, waiting)| *waiting).map(|(key, _)| key)
    }

    /// Returns the [failing key](Self::failing_key), if its partition can deliver no further message.
    pub(super) fn key_that_blocks_partition(&self) -> Option<&FailingKey> {
        (self.rules.is_partitioned && self.cannot_grow()).then(|| self.failing_key())?
    }

    /// Returns false if the suspicion is too weak for a further isolation.
    pub(super) fn would_isolate(&self, suspicion: Suspicion) -> bool {
        self.isolator.allows(suspicion)
    }

    /// Returns the suspicion for which the other consumers must wait. They do not wait for a pause or a rate limit.
    pub(super) fn prime_suspect(&self, now: Instant) -> Option<Suspicion> {
        let suspicion = self.isolator.prime_suspect()?;
        let is_due = self.gate.admission(now) != Admission::None && self.next_start(now).is_none();
        (is_due || self.isolator.runs_alone()).then_some(suspicion)
    }

    /// Returns true if the consumer is excluded, and has returned all its messages.
    pub(super) fn stands_by(&self) -> bool {
        self.isolator.standing == Standing::Excluded
            && self.in_flight() == 0
            && !self.is_pausing
            && !self.is_releasing()
    }

    pub(super) fn is_releasing(&self) -> bool {
        self.release != Release::Idle
    }

    pub(super) fn may_release(&self) -> bool {
        matches!(self.release, Release::Wanted(_)) && self.receiving == 0
    }

    pub(super) fn status(&self, now: Instant) -> Status {
        match self.gate.status(now) {
            Status::Running if self.isolator.is_isolating() => {
                Status::Throttled(ThrottleReason::SuspectMessage)
            }
            status => status,
        }
    }

    /// Returns the next time at which an answer can change by itself.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let mut next = self.review.map(|review| review.at);
        next = earliest(next, self.gate.deadline(now));
        next = earliest(next, self.backlog.next_due());
        next = earliest(next, self.isolator.deadline());
        if self.rules.batch_size > 1 {
            next = earliest(next, self.batch_due(now));
        }
        if self.has_rate_limit() {
            next = earliest(next, self.rate_deadline(now));
        }
        next
    }

    /// Returns the next time at which a rate limit lets a worker receive or start.
    fn rate_deadline(&self, now: Instant) -> Option<Instant> {
        let start = self.next_start(now);
        let receive = start.and_then(|start| start.checked_sub(LOOKAHEAD)).filter(|at| *at > now);
        let start = start.filter(|_| self.backlog.ready() > 0);
        let permit = self.permits.as_ref().and_then(|permits| permits.deadline(now));
        earliest(earliest(start, receive), permit)
    }
}

/// Moves messages from state to state.
impl Scheduler {
    pub(super) fn new(rules: Rules) -> Self {
        Self {
            rules,
            gate: Gate::new(),
            rate: None,
            permits: None,
            are_keys_blocking: false,
            backlog: Backlog::new(rules.per_key),
            release: Release::Idle,
            isolator: Isolator::default(),
            review: None,
            is_pausing: false,
            receiving: 0,
            running: 0,
            started: 0,
            started_bytes: 0,
            settling: 0,
        }
    }

    pub(super) fn set_mode(&mut self, mode: Mode) {
        self.gate.set_mode(mode);
        self.is_pausing = self.gate.mode() == Mode::Paused;
    }

    pub(super) fn set_standing(&mut self, standing: Standing) {
        self.isolator.standing = standing;
        self.is_pausing |= standing == Standing::Excluded;
    }

    pub(super) fn set_concurrency(&mut self, concurrency: usize) {
        self.rules.concurrency = concurrency;
    }

    pub(super) fn set_order(&mut self, order: Order) {
        self.rules.order = order;
    }

    pub(super) fn set_rate_limit(&mut self, limit: Option<RateLimit>) {
        match (&mut self.rate, limit) {
            (Some(rate), Some(limit)) => rate.set_limit(limit),
            _ => self.rate = limit.map(Rate::new),
        }
    }

    /// Records the readiness, and the time of the next call that circuit breakers allow if one is not closed.
    pub(super) fn observe(&mut self, is_ready: bool, circuit: Option<Instant>) {
        self.gate.observe(is_ready, circuit);
    }

    pub(super) fn observe_keys(&mut self, are_blocking: bool) {
        self.are_keys_blocking = are_blocking;
    }

    /// Returns the next step of a free worker. For a start, moves the messages into its empty `batch`.
    pub(super) fn next(&mut self, batch: &mut Vec<Box<InFlight>>, for_all: bool, now: Instant) -> Step {
        self.isolate(now);
        for _ in 0..self.startable(now) {
            batch.extend(self.backlog.pop());
        }
        if let Some(first) = batch.first_mut().map(|first| &mut first.place) {
            let number = first.number;
            first.suspicion = self.isolator.start(number, now);
            self.rate.iter_mut().for_each(|rate| rate.start(now));
            self.permits.iter_mut().for_each(|permits| permits.start(now));
            self.running += 1;
            self.started += batch.len();
            self.started_bytes += batch.iter().map(|in_flight| in_flight.place.size).sum::<usize>();
            self.gate.start(number, now);
            return Step::Start;
        }
        let wanted = self.wanted(for_all, now);
        if wanted > 0 {
            self.receiving += wanted;
            Step::Receive(wanted)
        } else if self.is_stopping() {
            Step::Stop
        } else {
            Step::Wait
        }
    }

    pub(super) fn end_receive(&mut self, wanted: usize) {
        self.receiving -= wanted;
    }

    pub(super) fn arrive(&mut self, in_flight: Box<InFlight>) {
        if self.is_overdue(in_flight.place.age) {
            self.release_unpinned();
        }
        if let Some(suspicion) = in_flight.place.suspicion
            && self.isolator.begin_drain(suspicion, in_flight.place.arrived_at)
        {
            self.release_unpinned();
        }
        self.backlog.push(in_flight);
    }

    /// Frees the worker of a call. A batch has succeeded if one of its messages has.
    pub(super) fn finish(&mut self, batch: &[Box<InFlight>], has_succeeded: bool) {
        self.running -= 1;
        self.settling += batch.len();
        if let Some(first) = batch.first() {
            self.gate.finish(first.place.number, has_succeeded);
        }
    }

    /// Records that a call has begun. If it has not reached the handler, it does not count toward the rate limit.
    pub(super) fn confirm_start(&mut self, start: Instant, is_called: bool, now: Instant) {
        if let Some(permits) = self.permits.as_mut().filter(|_| !is_called) {
            permits.undo_start();
        }
        match &mut self.rate {
            Some(rate) if is_called => rate.confirm(start, now),
            Some(rate) => rate.refund(start),
            None => {}
        }
    }

    /// Frees the key of a message whose settlement has ended.
    pub(super) fn leave(&mut self, in_flight: &InFlight) {
        self.end_turn(in_flight);
        self.backlog.pass_key(&in_flight.place);
    }

    /// Records that a message has failed or is postponed, and keeps its key.
    pub(super) fn note_failing_key(&mut self, in_flight: &InFlight, nack: &Nack, now: Instant) {
        self.backlog.note_failing_key(in_flight, nack, now);
    }

    /// Lets a finished message wait for its next call. It keeps its key.
    pub(super) fn delay(&mut self, in_flight: Box<InFlight>, until: Instant) {
        self.end_turn(&in_flight);
        self.backlog.delay(in_flight, until);
    }

    fn end_turn(&mut self, InFlight { place, .. }: &InFlight) {
        self.started -= 1;
        self.started_bytes -= place.size;
        self.settling -= 1;
        if self.isolator.end(place.number) {
            self.release_bystanders();
        }
    }

    /// Takes the steps that follow from the time, and from the last change.
    pub(super) fn advance(&mut self, now: Instant) {
        self.backlog.wake_due(now);
        self.isolate(now);
        self.review(now);
        // With retries in place, a running message may fail, and must then return ahead of the others of its key.
        if self.is_pausing && (self.rules.order != Order::ByKeyThroughRetries || self.started == 0) {
            self.is_pausing = false;
            self.release_all();
        }
    }

    #[inline]
    fn isolate(&mut self, now: Instant) {
        if self.isolator.has_work(&self.backlog) {
            self.advance_isolation(now);
        }
    }

    #[cold]
    fn advance_isolation(&mut self, now: Instant) {
        if self.isolator.advance(&mut self.backlog, &self.rules, self.started == 0, now) {
            self.release_bystanders();
        }
    }
}

/// Returns messages to the queue.
impl Scheduler {
    pub(super) fn release_all(&mut self) {
        self.want_release(Scope::All);
    }

    pub(super) fn release_unpinned(&mut self) {
        self.want_release(Scope::Unpinned);
    }

    /// Returns the messages beside a suspect, unless that would use up their attempts.
    fn release_bystanders(&mut self) {
        if self.rules.has_exact_attempts {
            self.release_unpinned();
        }
    }

    fn want_release(&mut self, scope: Scope) {
        match &mut self.release {
            Release::Idle => self.release = Release::Wanted(scope),
            Release::Wanted(wanted) => *wanted = scope.max(*wanted),
            Release::Running { next, .. } => *next = Some(scope).max(*next),
        }
    }

    /// Returns the messages to requeue, oldest first, if a release can begin. Then the caller releases the source.
    pub(super) fn begin_release(&mut self) -> Option<Vec<Box<InFlight>>> {
        let (Release::Wanted(scope), true) = (self.release, self.may_release()) else { return None };
        let messages = match scope {
            Scope::Unpinned => self.backlog.drain(|place| place.is_pinned),
            Scope::All => self.backlog.drain(|_| false),
        };
        self.release = Release::Running { messages: messages.len(), next: None };
        Some(messages)
    }

    pub(super) fn end_release(&mut self) {
        if let Release::Running { next, .. } = self.release {
            self.release = next.map_or(Release::Idle, Release::Wanted);
        }
    }

    /// Releases messages that wait for too long, or that another consumer could handle while this one is blocked.
    fn review(&mut self, now: Instant) {
        let is_blocked = self.rules.order != Order::ByKeyThroughRetries
            && matches!(
                self.gate.status(now),
                Status::Paused(PauseReason::NotReady | PauseReason::CircuitOpen)
            );
        if let Some(review) = self.review.take_if(|review| review.at <= now)
            && !self.is_releasing()
        {
            if review.was_blocked && is_blocked {
                self.release_all();
            } else if self.is_overdue(self.backlog.longest_wait(now)) {
                self.release_unpinned();
            }
        }
        // Only an engine without an order returns its prefetched messages by itself.
        let keeps_messages = self.rules.order != Order::None || !self.rules.has_engine;
        if self.review.is_none() && (self.backlog.len() > 0 || is_blocked && keeps_messages) {
            self.review = Some(Review { at: after(now, REVIEW_INTERVAL), was_blocked: is_blocked });
        }
    }
}
