//! Decides which message may start now. Does no I/O, and takes the time as an argument.
//!
//! **A call starts if the gate is open, and a worker, its key, its route and the rate allow it**: see [`Scheduler::may_start`].
//!
//! ```text
//!            arrive            next            finish             leave
//! receiving -------> waiting -------> running -------> settling ------->
//!                     |   ^                               |
//!             release v   +------------- delay -----------+
//! ```
//!
//! - The **backlog** has the waiting messages.
//! - The **gate** closes for all messages alike: for a pause, a stop, a service that is not ready, or an open circuit.
//! - A **release** requeues waiting messages, except those that are *pinned*, unless it takes all.
//! - A **retry in place** waits in the backlog instead of the broker, and keeps its key.
//! - An **isolation** runs a suspected poison message alone. The other messages that wait meanwhile are its *bystanders*.
//! - A **trial** is the one call that the gate admits to find out whether a service has recovered.
//! - A **fixed prefetch** is that of a keyed queue with a single active consumer, which cannot grow.

mod backlog;
mod forwarding;
mod gate;
mod isolation;
mod rates;
mod rules;
#[cfg(test)]
mod tests;

use std::mem::{replace, take};
use std::time::{Duration, Instant};

pub(super) use gate::Mode;
pub(super) use isolation::Exclusivity;
pub(super) use rates::RateLimit;
pub(super) use rules::{Order, Rules};

use self::backlog::Backlog;
use self::forwarding::Forwarding;
use self::gate::{Admission, Gate};
use self::isolation::Isolator;
use self::rates::Rates;
use super::in_flight::InFlight;
use super::progress::StallReason;
use super::stall::FailingKey;
use super::status::{PauseReason, Status, ThrottleReason};
use crate::clock::{after, earliest};
use crate::handler::Concurrency;
use crate::source::crashes::Suspicion;
use crate::source::{Nack, Prefetch};

/// The number of unfinished settlements, beyond one batch, at which nothing more is received.
const MAX_SETTLING: usize = 4_096;

/// The memory that the consumer needs beside a message. It counts for those beyond `max_waiting`, or millions could fit.
/// The default limit in bytes then also ends before RabbitMQ's largest prefetch of 65,535.
const OVERHEAD_BYTES: usize = 2_048;

/// The number of places for which a refill waits, unless that is more than an eighth of the backlog.
const MAX_REFILL_STEP: usize = 100;

/// The longest time by which that delays the next message in the queue, whose key may be free.
const LONGEST_REFILL_PAUSE: Duration = Duration::from_secs(2);

/// The time between two checks whether waiting messages must return to the queue.
const RELEASE_REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// The next step of a free worker.
#[derive(Clone, Copy)]
pub(super) enum Step {
    /// Call the handler, and then [`Scheduler::finish`].
    Start,
    /// Receive up to this number of messages, and then call [`Scheduler::end_receive`].
    Receive(usize),
    Wait,
    Stop,
}

/// The messages of a consumer.
///
/// A call has one message, or a batch. No call starts while `concurrency` calls have a worker. At most `per_key` messages of a
/// key run or settle. With keys, one worker receives at a time. A message is received only while a worker is free and
/// no waiting message may start, or once after each retry in place. Call [`advance`](Self::advance) after each change, and at the
/// [`deadline`](Self::deadline).
///
/// It lives in the state of `control.rs`, under the consumer's lock.
pub(super) struct Scheduler {
    rules: Rules,
    gate: Gate,
    pub(super) rates: Rates,
    pub(super) forwarding: Forwarding,
    /// True while the broker has only messages that wait for their keys.
    are_keys_blocking: bool,
    backlog: Backlog,
    refill: Refill,
    releases: Releases,
    isolator: Isolator,
    /// True if the last call was a retry in place. The queue then comes first, or retries that are always due would starve
    /// it.
    has_retried: bool,
    /// The number of messages by which the source's prefetch was last raised, for retries in place.
    further_prefetch: usize,
    /// The earliest time for the next [search](Self::key_that_blocks_partition) of all keys.
    next_key_search: Option<Instant>,
    /// True from a pause until its release.
    is_pausing: bool,
    /// The number of messages that workers wait for.
    receiving: usize,
    /// The number of calls.
    running: usize,
    /// The number and the size of the messages that run or settle.
    started: usize,
    started_bytes: usize,
    /// The number of messages whose call has ended, and whose settlement has not.
    settling: usize,
}

/// Queries.
impl Scheduler {
    /// Returns true if a call may start now. The backlog counts a message as ready only if its key is free.
    #[inline]
    pub(super) fn may_start(&self, now: Instant) -> bool {
        self.has_call(now) && self.allows_call(now)
    }

    #[inline]
    fn allows_call(&self, now: Instant) -> bool {
        self.free() > 0 && self.is_open(now) && (!self.rates.exist() || self.rates.allow_start(now))
    }

    /// Returns true if single messages wait for nothing but workers and keys.
    #[inline]
    pub(super) fn is_plain(&self) -> bool {
        self.gate.is_wide_open()
            && self.rules.batch_size == 1
            && !self.rates.exist()
            && !self.is_releasing()
            && !self.isolator.is_isolating()
            && self.backlog.next_due().is_none()
    }

    /// Returns true if a call may start, and another worker then stays free.
    pub(super) fn has_spare_worker(&self, now: Instant) -> bool {
        self.free() > 1 && self.may_start(now)
    }

    /// Returns true if the ready messages are enough for a call.
    fn has_call(&self, now: Instant) -> bool {
        self.next_call(now) > 0
    }

    fn is_open(&self, now: Instant) -> bool {
        self.admission(now) != Admission::None
    }

    /// Returns what the gate admits. A release closes it, and so does an isolation for all messages but its suspect.
    fn admission(&self, now: Instant) -> Admission {
        match self.gate.admission(now) {
            _ if self.is_releasing() || !self.isolator.allows_start() => Admission::None,
            Admission::All if self.isolator.is_isolating() => Admission::One,
            admission => admission,
        }
    }

    /// Returns true if the store of a shared limit should be asked for slots.
    #[inline]
    pub(super) fn lacks_permits(&self, now: Instant) -> bool {
        self.rates.shared.as_ref().is_some_and(|shared| shared.needs_request(self.calls_to_permit(now), now))
    }

    /// Returns the number of calls that need a slot. Only those that wait for nothing else count, because an unused slot is
    /// lost to the other processes.
    pub(super) fn calls_to_permit(&self, now: Instant) -> usize {
        match self.admission(now) {
            Admission::None => 0,
            _ if self.rates.next_own_start(now).is_some() || !self.has_call(now) => 0,
            Admission::All if !self.rates.has_own() => {
                (self.backlog.ready() / self.rules.batch_size).max(1).min(self.free())
            }
            Admission::All | Admission::One => self.free().min(1),
        }
    }

    /// Returns true if the backlog is full, apart from the reserve for partitions that may have no messages.
    fn cannot_grow(&self) -> bool {
        self.rules.partition_limits().map_or(self.has_no_room(), |limits| {
            self.room() <= limits.reserved_messages
                || self.backlog.bytes() + self.started_bytes >= limits.pooled_bytes
        })
    }

    /// Returns the number of messages that workers may wait for.
    #[inline]
    pub(super) fn max_receiving(&self, now: Instant) -> usize {
        let (calls, size) = match self.admission(now) {
            _ if self.free() == 0 => return 0,
            Admission::None => return 0,
            // A suspect that waits for its start must stay the only message.
            _ if self.isolator.is_isolating() => return 0,
            // A message whose key is unknown, because its payload could not be decoded, holds up all later ones with a
            // key. If those are received only after it, the codec may work again, and they get their keys.
            _ if self.backlog.has_any_key() => return 0,
            _ if self.settling >= MAX_SETTLING + self.rules.batch_size => return 0,
            Admission::All => (self.free(), self.rules.batch_size),
            Admission::One => (1, 1),
        };
        let calls = match self.rates.exist() {
            true if self.rates.is_closed() => return 0,
            // Keys can take turns only if the consumer reads past a busy one. A batch needs time to fill.
            true if self.rules.order == Order::None => {
                self.rates.upcoming_calls(usize::from(size > 1), now).min(calls)
            }
            _ => calls,
        };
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
            _ if self.receiving > 0 || self.refill.is_paused() => 0,
            _ => self.max_receiving(now),
        }
    }

    /// Returns the number of free workers. A stream's loop can always take another message.
    fn free(&self) -> usize {
        let busy = self.running.saturating_sub(self.forwarding.calls());
        if self.rules.reader.is_stream { 1 } else { self.rules.concurrency.saturating_sub(busy) }
    }

    /// Returns the number of calls, or of the deliveries that a stream's loop holds.
    pub(super) fn running(&self) -> usize {
        self.running
    }

    pub(super) fn is_circuit_closed(&self) -> bool {
        self.gate.is_circuit_closed()
    }

    /// Returns the number of messages that fit into the backlog: the limit of the prefetch, and a batch for each free
    /// worker. With a limit of 2,000, batches of 10, 3 free workers and 1,990 waiting messages, the room is 40.
    fn room(&self) -> usize {
        let Rules { max_waiting, max_waiting_bytes, batch_size, .. } = self.rules;
        let waiting = self.backlog.len() - self.beyond_prefetch();
        let room = max_waiting.saturating_add(self.free() * batch_size).saturating_sub(waiting);
        match self.waiting_bytes() {
            bytes if bytes > max_waiting_bytes => 0,
            // Each worker can get one message above the limit, but not one batch.
            bytes if batch_size > 1 && bytes + self.started_bytes > max_waiting_bytes => {
                room.min(usize::from(self.backlog.ready() == 0))
            }
            _ => room,
        }
    }

    /// Returns the number of retries in place and of the messages behind them, if only the limit in bytes counts those.
    #[inline]
    fn beyond_prefetch(&self) -> usize {
        if self.rules.counts_retries() { 0 } else { self.backlog.held_by_retries() }
    }

    /// Returns the size of the backlog, with `OVERHEAD_BYTES` for each message that retries have let in beyond
    /// `max_waiting`.
    fn waiting_bytes(&self) -> usize {
        let excess = self.beyond_prefetch().min(self.backlog.len().saturating_sub(self.rules.max_waiting));
        self.backlog.bytes() + excess * OVERHEAD_BYTES
    }

    /// Returns the limits for the source.
    pub(super) fn prefetch(&self) -> Prefetch {
        self.rules.prefetch(self.further_prefetch)
    }

    /// Returns the limits for the source, if they must follow the number of retries.
    #[inline]
    pub(super) fn adapt_prefetch(&mut self) -> Option<Prefetch> {
        let further = self.beyond_prefetch();
        (replace(&mut self.further_prefetch, further) != further).then(|| self.prefetch())
    }

    fn space(&self) -> Space {
        Space::of(&self.backlog, &self.rules, self.room())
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

    pub(super) fn receiving(&self) -> usize {
        self.receiving
    }

    /// Returns the number of messages that are received and not settled.
    pub(super) fn in_flight(&self) -> usize {
        self.backlog.len() + self.started + self.releases.running.unwrap_or(0)
    }

    /// Returns true if the consumer only waits: for a new message, for a shared limit, or for retries in place, which its other
    /// messages are behind.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        let has_calls = self.started > 0 || self.backlog.ready() > 0;
        let cannot_receive = self.is_full() || self.is_limit_closed();
        let waits = self.receiving > 0 || cannot_receive && self.status(now) == Status::Running;
        waits && !has_calls && self.in_flight() == self.backlog.len() && self.is_running()
    }

    /// Returns true if the consumer fetches nothing because of a shared limit.
    pub(super) fn is_limit_closed(&self) -> bool {
        self.rates.is_closed()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.gate.mode() == Mode::Stopping
    }

    pub(super) fn is_running(&self) -> bool {
        self.gate.mode() == Mode::Running
    }

    /// Returns false if the consumer only waits for the next message.
    pub(super) fn has_work(&self, now: Instant) -> bool {
        self.in_flight() > 0
            || self.is_releasing()
            || self.rates.next_own_start(now).is_some()
            || self.rates.is_closed()
    }

    /// Returns the reason why no further message starts, although one may be waiting here or in the queue.
    pub(super) fn obstacle(&self, now: Instant) -> Option<StallReason> {
        let obstacles = [
            (self.free() == 0).then_some(StallReason::WorkersBusy),
            (self.settling > 0).then_some(StallReason::Source),
            self.isolator.is_isolating().then_some(StallReason::SuspectMessage),
            self.gate.trial_reason(),
            self.rates.next_own_start(now).map(|_| StallReason::RateLimit),
            self.rates.is_closed().then_some(StallReason::RateLimit),
            (self.has_call(now) && self.is_open(now) && !self.rates.allow_start(now))
                .then_some(StallReason::RateLimit),
            (self.backlog.ready() == 0 && self.backlog.behind_routes() > 0).then_some(StallReason::RouteBusy),
            (self.backlog.ready() == 0
                && (self.is_full() || self.backlog.behind_keys() > 0 || self.backlog.has_any_key()))
            .then_some(StallReason::KeysBusy),
            self.releases.running.map(|_| StallReason::Source),
        ];
        obstacles.into_iter().flatten().next()
    }

    fn is_full(&self) -> bool {
        self.backlog.len() > 0 && self.has_no_room()
    }

    /// Returns the key whose retries in place hold up the most messages, here or in the queue.
    ///
    /// The program expects a key that it has postponed to wait, but not to stop all others.
    pub(super) fn failing_key(&self, is_queue_blocked: bool) -> Option<&FailingKey> {
        let is_full = self.backlog.len() > 0 && self.cannot_grow();
        let holding = self
            .backlog
            .failing_keys()
            .filter(|(key, waiting)| is_full || (*waiting > 0 || is_queue_blocked) && !key.is_postponed);
        holding.max_by_key(|(_, waiting)| *waiting).map(|(key, _)| key)
    }

    /// Returns the number of failing keys and the name of the limit, if several keys have filled that together.
    pub(super) fn limit_filled_by_keys(&self) -> Option<(usize, &'static str)> {
        let keys =
            self.cannot_grow().then(|| self.backlog.failing_keys().count()).filter(|keys| *keys > 1)?;
        let max_bytes =
            self.rules.partition_limits().map_or(self.rules.max_waiting_bytes, |limits| limits.pooled_bytes);
        let is_large = self.waiting_bytes() + self.started_bytes >= max_bytes;
        Some((keys, if is_large { "max_prefetch_bytes" } else { "max_prefetch" }))
    }

    /// Returns the [failing key](Self::failing_key), if its partition can deliver no further message. The search covers
    /// all keys, so after one, the result is `None` for a second.
    pub(super) fn key_that_blocks_partition(&mut self, now: Instant) -> Option<&FailingKey> {
        if !self.rules.is_partitioned || !self.cannot_grow() || self.next_key_search > Some(now) {
            return None;
        }
        self.next_key_search = Some(after(now, Duration::from_secs(1)));
        self.failing_key(false)
    }

    /// Returns false if the suspicion is too weak for a further isolation.
    pub(super) fn would_isolate(&self, suspicion: Suspicion) -> bool {
        self.isolator.allows(suspicion)
    }

    /// Returns the suspicion for which the other consumers must wait. They do not wait for a pause or a rate limit.
    pub(super) fn prime_suspect(&self, now: Instant) -> Option<Suspicion> {
        let suspicion = self.isolator.prime_suspect()?;
        let is_due = self.gate.admission(now) != Admission::None && self.rates.next_own_start(now).is_none();
        (is_due || self.isolator.runs_alone()).then_some(suspicion)
    }

    /// Returns true if the consumer is excluded, and has returned all its messages.
    pub(super) fn stands_by(&self) -> bool {
        self.isolator.exclusivity == Exclusivity::Excluded
            && self.in_flight() == 0
            && !self.is_pausing
            && !self.is_releasing()
    }

    pub(super) fn status(&self, now: Instant) -> Status {
        match self.gate.status(now) {
            Status::Running if self.isolator.is_isolating() => {
                Status::Throttled(ThrottleReason::SuspectMessage)
            }
            status => status,
        }
    }

    /// Returns the next time at which a result can change by itself.
    #[inline]
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let mut next = self.releases.deadline();
        next = earliest(next, self.gate.deadline(now));
        next = earliest(next, self.backlog.next_due());
        next = earliest(next, self.refill.deadline());
        next = earliest(next, self.isolator.deadline());
        if self.rules.batch_size > 1 {
            next = earliest(next, self.batch_due(now));
        }
        if self.rates.exist() {
            next = earliest(next, self.rates.deadline(self.backlog.ready() > 0, now));
        }
        next
    }
}

/// Forms batches.
impl Scheduler {
    /// Returns the number of messages for the next call, or 0 if it has to wait for messages.
    ///
    /// A trial and a suspect run alone, and messages that have failed repeatedly go in small batches. A full batch of either
    /// size starts at once. An incomplete one starts when its wait is over, or earlier if it cannot grow because the backlog is
    /// full, or because the broker holds back the other messages for their keys.
    ///
    /// For example, batches have 100 messages and wait for 100 ms. With 250 ready messages, the results are 100, 100 and
    /// then 0. It becomes 50 when the oldest of the remaining messages has waited for 100 ms. With keys, it stays 0 even
    /// then while settlements run: each frees a key, whose next message can join the batch.
    fn next_call(&self, now: Instant) -> usize {
        match self.backlog.ready() {
            0 => 0,
            _ if self.rules.batch_size == 1 || self.admission(now) != Admission::All => 1,
            _ => self.next_batch(now),
        }
    }

    #[inline(never)] // a consumer without batches would pay for its stack frame
    fn next_batch(&self, now: Instant) -> usize {
        let ready = self.backlog.ready();
        let size = self.rules.batch_size;
        let has_key = || self.backlog.peek().is_some_and(|next| next.message.key().is_some());
        let is_settled = self.rules.order == Order::None || self.settling == 0;
        let (count, limit) = self.backlog.small_batch().unwrap_or((ready.min(size), size));
        let is_due = count == limit
            || ready >= size
            || self.are_keys_blocking && self.settling == 0 && has_key()
            || is_settled && (self.cannot_grow() || self.batch_due(now).is_none());
        if is_due { count } else { 0 }
    }

    /// Returns the time at which an incomplete batch starts, if that is after `now`.
    fn batch_due(&self, now: Instant) -> Option<Instant> {
        let oldest = self.backlog.peek()?;
        Some(after(oldest.place.arrived_at, self.rules.batch_wait)).filter(|due| *due > now)
    }
}

/// Moves messages from state to state.
impl Scheduler {
    pub(super) fn new(rules: Rules) -> Self {
        Self {
            rules,
            gate: Gate::new(),
            rates: Rates::default(),
            forwarding: Forwarding::default(),
            are_keys_blocking: false,
            backlog: Backlog::new(rules.per_key),
            refill: Refill::default(),
            releases: Releases::default(),
            isolator: Isolator::default(),
            has_retried: false,
            further_prefetch: 0,
            next_key_search: None,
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

    pub(super) fn set_exclusivity(&mut self, exclusivity: Exclusivity) {
        self.isolator.exclusivity = exclusivity;
        self.is_pausing |= exclusivity == Exclusivity::Excluded;
    }

    pub(super) fn set_concurrency(&mut self, concurrency: usize) {
        self.rules.concurrency = concurrency;
    }

    /// Sets the concurrency limit of each route, before the first message arrives.
    pub(super) fn limit_routes(&mut self, limits: &[Option<Concurrency>]) {
        // If each delivery is an attempt, a message that is refused again and again would end as a dead letter.
        let least_waiting = if self.rules.has_exact_attempts { 0 } else { usize::MAX };
        let extend =
            |limit: Concurrency| Concurrency { max_waiting: limit.max_waiting.max(least_waiting), ..limit };
        self.backlog.limit_routes(&Vec::from_iter(limits.iter().map(|limit| limit.map(extend))));
    }

    pub(super) fn set_order(&mut self, order: Order) {
        self.rules.order = order;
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
        let receives_first = take(&mut self.has_retried) && self.wanted(for_all, now) > 0;
        let size = if !receives_first && self.allows_call(now) { self.next_call(now) } else { 0 };
        while batch.len() < size
            && let Some(next) = self.backlog.pop()
        {
            self.started_bytes += next.place.size;
            batch.push(next);
        }
        if let Some(first) = batch.first_mut().map(|first| &mut first.place) {
            let number = first.number;
            first.suspicion = self.isolator.start(number, &self.rules, now);
            self.rates.start(now);
            self.has_retried = self.rules.order == Order::ByKeyThroughRetries && batch[0].has_started;
            self.running += 1;
            self.started += batch.len();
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

    /// Adds a received message. Asks for a release if it has already waited too long in the source, or if it is a prime
    /// suspect that must first return to the queue until all calls have ended.
    pub(super) fn arrive(&mut self, in_flight: Box<InFlight>) {
        if self.rules.is_overdue(in_flight.place.age) {
            self.release_unpinned();
        }
        if let Some(suspicion) = in_flight.place.suspicion
            && self.isolator.begin_drain(suspicion, in_flight.place.arrived_at)
        {
            self.release_unpinned();
        }
        self.backlog.push(in_flight);
    }

    /// Frees the worker of a call that only waits for the confirmation of `bytes`. Returns false if there is no room for it.
    pub(super) fn begin_forwarding(&mut self, bytes: usize) -> bool {
        self.forwarding.begin(bytes, self.started_bytes, &self.rules)
    }

    /// Ends a call, which frees its worker. A batch has succeeded if one of its messages has.
    pub(super) fn finish(&mut self, batch: &[Box<InFlight>], has_succeeded: bool) {
        self.running -= 1;
        self.settling += batch.len();
        if let Some(first) = batch.first() {
            self.gate.finish(first.place.number, has_succeeded);
            self.backlog.pass_route(&first.place);
        }
    }

    /// Frees the key of a message whose settlement has ended.
    pub(super) fn leave(&mut self, in_flight: &InFlight) {
        self.end_turn(in_flight);
        if self.backlog.behind_keys() > 0 {
            self.refill.note_progress(self.space(), in_flight.call.began);
        }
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
        if self.isolator.end(place.number, self.started == 0) {
            self.release_bystanders();
        }
    }

    /// Takes the steps that follow from the time, and from the last change.
    #[inline]
    pub(super) fn advance(&mut self, now: Instant) {
        self.backlog.wake_due(now);
        self.isolate(now);
        if self.refill.is_paused() {
            self.refill.review(self.space(), self.started > 0 || self.may_start(now), now);
        }
        self.releases.review(&self.backlog, &self.rules, &self.rates, self.gate.status(now), now);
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
    pub(super) fn is_releasing(&self) -> bool {
        self.releases.are_pending()
    }

    /// Returns true if a release can begin. It waits for all receives to end, because those would make the source fetch
    /// again.
    pub(super) fn may_release(&self) -> bool {
        self.releases.is_due() && self.receiving == 0
    }

    pub(super) fn release_all(&mut self) {
        self.releases.want(Scope::All);
    }

    pub(super) fn release_unpinned(&mut self) {
        self.releases.want(Scope::Unpinned);
    }

    /// Returns the messages beside a suspect, unless that would use up their attempts.
    fn release_bystanders(&mut self) {
        if self.rules.has_exact_attempts {
            self.release_unpinned();
        }
    }

    /// Returns the messages to requeue, oldest first, if a release can begin. Then the caller releases the source.
    pub(super) fn begin_release(&mut self) -> Option<Vec<Box<InFlight>>> {
        if self.may_release() { self.releases.begin(&mut self.backlog) } else { None }
    }

    pub(super) fn end_release(&mut self) {
        self.releases.running = None;
    }
}

/// Lets a full backlog make room for many messages before it receives again.
///
/// Behind a busy key, each settlement frees one place. Filling it at once would take one fetch for each message.
#[derive(Default)]
struct Refill {
    paused_until: Option<Instant>,
}

impl Refill {
    /// Returns the end of the pause, if there is one.
    fn deadline(&self) -> Option<Instant> {
        self.paused_until
    }

    fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    /// Begins a pause if the backlog is nearly full. `began` is the start of the call that has just made room, so a slow
    /// call causes no pause.
    fn note_progress(&mut self, space: Space, began: Instant) {
        if !self.is_paused() && space.free <= space.step / 4 {
            self.paused_until = Some(after(began, LONGEST_REFILL_PAUSE));
        }
    }

    /// Ends the pause when there is enough room, or when waiting would not make more.
    fn review(&mut self, space: Space, is_moving: bool, now: Instant) {
        self.paused_until.take_if(|end| space.free >= space.step || !is_moving || *end <= now);
    }
}

/// The places in a backlog, for messages of its average size.
#[derive(Clone, Copy)]
struct Space {
    free: usize,
    /// The number of free places that are worth a refill.
    step: usize,
}

impl Space {
    /// `room` is the number of further messages that may arrive, whatever their size.
    fn of(backlog: &Backlog, rules: &Rules, room: usize) -> Self {
        let size = backlog.bytes().checked_div(backlog.len()).unwrap_or(0).max(1);
        let free = room.min(rules.max_waiting_bytes.saturating_sub(backlog.bytes()) / size);
        Self { free, step: MAX_REFILL_STEP.min(backlog.len().min(rules.max_waiting) / 8) }
    }
}

/// The waiting messages that return to the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Unpinned,
    All,
}

/// The releases of a consumer, one after another. Also decides when waiting messages have waited for too long.
#[derive(Default)]
struct Releases {
    wanted: Option<Scope>,
    /// The number of messages in the release that runs.
    running: Option<usize>,
    review: Option<Review>,
}

/// The next check for messages that must be released, and whether the consumer was blocked when it was planned.
struct Review {
    at: Instant,
    was_blocked: bool,
}

impl Releases {
    /// Returns true if a release is wanted or runs. Nothing starts meanwhile, or it could overtake the released messages.
    fn are_pending(&self) -> bool {
        self.wanted.is_some() || self.running.is_some()
    }

    fn is_due(&self) -> bool {
        self.wanted.is_some() && self.running.is_none()
    }

    fn want(&mut self, scope: Scope) {
        self.wanted = self.wanted.max(Some(scope));
    }

    /// Begins the release that [is due](Self::is_due). Returns its messages, oldest first.
    fn begin(&mut self, backlog: &mut Backlog) -> Option<Vec<Box<InFlight>>> {
        let scope = self.wanted.take()?;
        let messages = backlog.drain(|place| place.is_pinned && scope == Scope::Unpinned);
        self.running = Some(messages.len());
        Some(messages)
    }

    fn deadline(&self) -> Option<Instant> {
        self.review.as_ref().map(|review| review.at)
    }

    /// Asks for the release of messages that wait for too long, or that another consumer could handle while this one is
    /// blocked.
    #[inline]
    fn review(&mut self, backlog: &Backlog, rules: &Rules, rates: &Rates, status: Status, now: Instant) {
        let is_blocked = rules.order != Order::ByKeyThroughRetries
            && (matches!(status, Status::Paused(PauseReason::NotReady | PauseReason::CircuitOpen))
                || rates.is_closed() && backlog.len() > 0);
        if let Some(review) = self.review.take_if(|review| review.at <= now)
            && !self.are_pending()
        {
            if review.was_blocked && is_blocked {
                self.want(Scope::All);
            } else if rules.is_overdue(backlog.longest_wait(now)) {
                self.want(Scope::Unpinned);
            }
        }
        // Only an engine without an order returns its prefetched messages by itself.
        let keeps_messages = rules.order != Order::None || !rules.has_engine;
        let may_release_waiting = backlog.len() > 0 && (is_blocked || rules.longest_wait.is_some());
        if self.review.is_none() && (may_release_waiting || is_blocked && keeps_messages) {
            self.review = Some(Review { at: after(now, RELEASE_REVIEW_INTERVAL), was_blocked: is_blocked });
        }
    }
}
