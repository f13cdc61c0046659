//! The mutable state of an engine, and the decision how many messages it fetches next.
//!
//! [`State`] is behind the one mutex of [`Shared`](super::shared::Shared), so each method here runs with that lock held.
//! None does I/O or reads a clock. The tasks in `fetch.rs`, `settle.rs`, `sweep.rs` and `release.rs` ask the state what to
//! do, call the driver without the lock, and record the result here.
//!
//! # The path of a delivery
//!
//! ```text
//!            fetch            receive            ack or nack           confirmed
//!  broker ---------> buffer ---------> buffer --------------> batches -----------> gone
//!                    (ready)         (in flight)               |   ^
//!                                                       failed v   | due
//!                                                             delayed
//! ```
//!
//! # Terms
//!
//! - The **read-ahead** is the number of messages to keep ready, so that `receive` need not wait for the broker.
//! - The **window** is the number of unsettled messages that a broker may push, such as RabbitMQ's prefetch count.
//! - The **excess** is what was prefetched for quick handlers, and cannot start soon because they have become slow.
//! - A **release** requeues the ready messages and stops the fetching, until the next `receive`.
//! - The **sweep** is the timer task in `sweep.rs`.
//! - A **pause** is the backoff after a failed call of the driver. Nothing is fetched or received during it.
//! - A **claim** is the driver's token for a delivery, with the start of its lease. Settling a message needs it.
//! - A **held retry** waits in this process for its delay, as when the broker has refused it. See `retries.rs`.
//! - An **ordered source** has `budget.limits.ordered`. It never requeues or sorts ready messages because of their wait.
//! - A **probe** is a small fetch that looks for urgent messages while an excess is kept. See `priority_probe.rs`.
//!
//! # Changing the size of a fetch
//!
//! [`State::room`] has the formula, and [`State::plan`] turns it into calls of the driver. If the room is too large,
//! messages wait here while other consumers are idle. If it is 0 while a receiver waits, no fetch starts. So code that
//! frees room, or ends a pause, must then call `Shared::fetch_if_needed`, or that receiver can hang.
//!
//! The inputs have their own files: `read_ahead.rs` for the read-ahead, `budget.rs` for the prefetch limits, and
//! `parallel_fetches.rs` for the driver's limit on one fetch.

use std::time::{Duration, Instant};

use super::batches::{BatchSize, Batches};
use super::budget::Budget;
use super::buffer::Buffer;
use super::checks::CheckSchedule;
use super::crashes::CrashTracker;
use super::delayed::Delayed;
use super::parallel_fetches::ParallelFetches;
use super::priority_probe::{Excess, MIN_EXCESS, PriorityProbe, SortedQueue};
use super::read_ahead::{ReadAheadCap, ReceiveRate};
use super::recovery::Recovery;
use super::reply::Reply;
use super::retry_marker::RetryMarker;
use crate::error::Error;
use crate::message::{Message, RecentMessages};
use crate::source::Prefetch;

/// The number of first messages without a key after which their publisher has probably forgotten it.
pub(super) const MOST_KEYLESS: u32 = 10;

/// All that changes while a source is open. `T` is the driver's token for a delivery.
///
/// # Invariants
///
/// - Each unsettled delivery is owned by exactly one of `buffer`, `batches` and `delayed`. Move it within one hold of the
///   lock. A claim that is dropped is never settled, so its message returns only when its lease or its connection ends. (A
///   renewal in `batches` and a held retry in `delayed` only refer to a delivery in `buffer`.)
/// - Each fetch that [`plan`](Self::plan) or [`begin_extra_fetch`](Self::begin_extra_fetch) returns counts as requested,
///   until the caller passes its result to [`ParallelFetches::end`], also after an error. Otherwise, the room shrinks for
///   good.
/// - `is_fetching` and `next_sweep` are set exactly while their tasks run. A task clears its field in the same hold of the
///   lock in which it finds no more work, so that no wake-up is lost.
/// - `next_sweep` is never later than the next end in `delayed`, the end of a pause, `next_review` or `next_excess_check`.
///   So call `Shared::sweep_at` whenever you set one of those.
pub(super) struct State<T> {
    pub(super) phase: Phase,
    /// The number of releases whose task has not ended. It can be above 0 in any phase, because a `receive` or a close
    /// does not wait for them. The exception is a `receive` from a keyed queue whose order is left to the consumer.
    pub(super) releases: usize,
    pub(super) receivers: Receivers,
    /// The measured rate of `receive`, from which the read-ahead follows.
    pub(super) rate: ReceiveRate,
    /// What becomes of the excess on a queue that sorts by priority.
    pub(super) probe: PriorityProbe,
    /// Lowers the read-ahead on brokers that count each delivery as an attempt. `None` if a requeue costs no attempt.
    pub(super) read_ahead_cap: Option<ReadAheadCap>,
    /// The program's prefetch limits, and the sizes of recent messages.
    pub(super) budget: Budget,
    /// The deliveries that are ready for `receive`, and those that the program has received and not settled.
    pub(super) buffer: Buffer<T>,
    /// The settlements and renewals that wait for the driver, or for its result.
    pub(super) batches: Batches<T, Pending>,
    /// The actions that follow a failed settlement after a pause, and the timers of retries that wait in this process.
    pub(super) delayed: Delayed<T>,
    /// The recent failures of the driver, and the pause that follows from them.
    pub(super) recovery: Recovery,
    /// The time of the next [check](super::Driver::check) of the broker.
    pub(super) checks: CheckSchedule,
    /// The lost connections, which raise delivery counts as a crash does.
    pub(super) crashes: CrashTracker,
    pub(super) keys: KeyTracker,
    /// The stored attempts of retries that wait in this process. Empty unless the driver has a retry marker.
    pub(super) marker: RetryMarker,
    /// For brokers that count each delivery as an attempt: the number of deliveries of a message that were only postponed
    /// or prefetched. A fetch subtracts it from the broker's count.
    pub(super) postponements: RecentMessages<u32>,
    /// True once a stream has read this source. Dropping the source then waits for its close even in a task.
    pub(super) has_served_stream: bool,
    /// The error that each `receive` returns after a task has panicked, and may have left this state incomplete.
    pub(super) fatal: Option<Error>,
    /// The upper limit for the next fetch. It shrinks after a timeout, and grows after a quick fetch.
    pub(super) fetch_size: BatchSize,
    /// The fetches that run, and the number of messages for which they have asked.
    pub(super) parallel_fetches: ParallelFetches,
    /// True while the main fetch task runs, which is the only caller of [`plan`](Self::plan).
    pub(super) is_fetching: bool,
    /// The time of the next sweep. `None` if its task does not run.
    pub(super) next_sweep: Option<Instant>,
    /// The time at which the sweep next renews or requeues messages that have waited for too long. `None` while none can.
    pub(super) next_review: Option<Instant>,
    /// The time at which the sweep next checks for an [excess](Self::has_excess) that it can requeue.
    pub(super) next_excess_check: Option<Instant>,
}

/// The engine's own data for an action in [`State::batches`], which it needs when the driver returns the result.
pub(super) struct Pending {
    /// The time at which the lease of the delivery began or was last renewed. A failed action is followed up only while
    /// that lease holds.
    pub(super) leased_at: Instant,
    /// For an `Action::Extend`, the number of the receipt whose lease it renews. `None` for a settlement.
    pub(super) renews: Option<u64>,
    /// The caller that waits for the result, if any.
    pub(super) reply: Reply,
}

/// The life cycle of a source. `Open` and `Released` alternate, and `Closing` is final.
pub(super) enum Phase {
    /// Messages are fetched and delivered.
    Open,
    /// The ready messages are requeued, and nothing is fetched. The next `receive` opens the source again.
    Released,
    /// All messages are requeued. `error` is that of the first settlement that fails from now on, which `close` returns.
    Closing { error: Option<Error> },
}

/// The calls of `receive` and `receive_batch` that wait for a message.
///
/// `count` and `wanted` rise together when a call begins to wait, and fall when its guard in `receive.rs` is dropped.
pub(super) struct Receivers {
    pub(super) count: usize,
    /// The sum of their batch sizes. Only one message for each call is fetched above the prefetch limits.
    pub(super) wanted: usize,
    /// The time at which the last wait ended. The sweep releases an empty source that has had no receiver for a while.
    pub(super) left_at: Instant,
    /// True if two have ever waited at once. Until then, the receiver may depend on the order of the messages, so the
    /// engine neither requeues an excess early nor runs fetches that could overtake each other.
    pub(super) have_overlapped: bool,
}

/// The next step of the main fetch task. Each begins with a call of [`Driver::prefetch`](super::Driver::prefetch).
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Plan {
    /// Sets the `window`, and then fetches up to `max` messages or `bytes`. [`further`](super::Credit::further) is set
    /// only for a [priority probe](super::priority_probe).
    Fetch { max: usize, bytes: usize, window: usize, further: Option<usize> },
    /// Only sets the window, because no message is needed.
    SetWindow(usize),
    /// Sets the window to 0, for a release.
    StopDeliveries,
}

impl Plan {
    /// Returns the number of unsettled messages that the broker may push.
    pub(super) fn window(self) -> usize {
        match self {
            Self::Fetch { window, .. } | Self::SetWindow(window) => window,
            Self::StopDeliveries => 0,
        }
    }
}

impl<T> State<T> {
    pub(super) fn new(
        prefetch_time: Duration,
        parallel_fetches: ParallelFetches,
        read_ahead_cap: Option<ReadAheadCap>,
        lost_connections: u64,
        now: Instant,
    ) -> Self {
        Self {
            phase: Phase::Open,
            releases: 0,
            receivers: Receivers { count: 0, wanted: 0, left_at: now, have_overlapped: false },
            rate: ReceiveRate::new(prefetch_time, now),
            probe: PriorityProbe::default(),
            read_ahead_cap,
            budget: Budget::default(),
            buffer: Buffer::new(),
            batches: Batches::new(),
            delayed: Delayed::new(),
            recovery: Recovery::default(),
            checks: CheckSchedule::new(now),
            crashes: CrashTracker::new(lost_connections, now),
            keys: KeyTracker::default(),
            marker: RetryMarker::default(),
            postponements: RecentMessages::default(),
            has_served_stream: false,
            fatal: None,
            fetch_size: BatchSize::Unlimited,
            parallel_fetches,
            is_fetching: false,
            next_sweep: None,
            next_review: None,
            next_excess_check: None,
        }
    }

    pub(super) fn is_released(&self) -> bool {
        matches!(self.phase, Phase::Released)
    }

    pub(super) fn is_closing(&self) -> bool {
        matches!(self.phase, Phase::Closing { .. })
    }

    fn may_fetch(&self) -> bool {
        matches!(self.phase, Phase::Open) && !self.recovery.is_paused()
    }

    /// Returns the number of ready messages that the prefetch limits allow, including those that are ready now.
    fn capacity(&self) -> usize {
        self.buffer.ready() + self.budget.room_beside(self.buffer.len(), self.buffer.bytes())
    }

    /// Returns the number of messages to keep ready. The cap does not apply to an ordered source, which keeps its messages
    /// however long they wait, so they lose no attempt.
    fn read_ahead(&self) -> usize {
        let ahead = self.rate.ahead().min(self.probe.max_ahead());
        match &self.read_ahead_cap {
            Some(read_ahead_cap) if !self.budget.limits.ordered => {
                ahead.min(read_ahead_cap.get(self.buffer.in_flight()))
            }
            _ => ahead,
        }
    }

    /// Records that the prefetched messages are about to be requeued unseen, so that this delivery does not count as an
    /// attempt. Call it before they leave the buffer.
    pub(super) fn discount_prefetched(&mut self) {
        for message in self.buffer.prefetched() {
            self.postponements.update(message, |count| *count = count.saturating_add(1));
        }
    }

    /// Returns true if at most half of the read-ahead is left, so that a fetch is due. An earlier one would mean more and
    /// smaller fetches.
    pub(super) fn runs_low(&self) -> bool {
        let twice = self.buffer.ready() * 2;
        twice <= self.read_ahead() && twice <= self.capacity()
    }

    /// Returns true if an ordered source should put off its fetch: messages that wait for their keys leave no room for the
    /// read-ahead, and no receiver waits. The fetch would get only the few places that the latest acks have freed.
    fn is_nearly_full(&self) -> bool {
        self.budget.limits.ordered
            && self.receivers.count == 0
            && self.capacity() < self.read_ahead()
            && !self.runs_low()
    }

    /// Returns the number of messages that can be fetched now.
    ///
    /// It is 0 while the source is released or closing, during a pause after a failure, and while retries that wait in
    /// this process exceed the limit in bytes.
    ///
    /// Otherwise, the goal is the messages that receivers wait for, plus the read-ahead. Three things lower it:
    ///
    /// - The prefetch limits, but never below one message for each receiver. Otherwise, a large message could block all.
    /// - Settlements that have not ended. As many as the read-ahead are normal, because they overlap the next fetch. More
    ///   mean that the broker is slow, and fetching at full speed would let them pile up.
    /// - Messages that are ready or already requested.
    ///
    /// For example, 4 receivers wait for one message each, and the read-ahead is 100. The goal is 104, and 204 with the
    /// normal settlements. If 150 settlements are open, 54 remain. If a running fetch has asked for 10, the room is 44.
    pub(super) fn room(&self) -> usize {
        if !self.may_fetch() || self.delayed.held_bytes() > self.budget.limits.bytes {
            return 0;
        }
        let (capacity, read_ahead) = (self.capacity(), self.read_ahead());
        let within_limits = |goal: usize| goal.min(capacity).max(self.receivers.count);
        let goal = self.receivers.wanted + read_ahead;
        let beside_settlements = within_limits(goal + read_ahead).saturating_sub(self.batches.settling());
        within_limits(goal)
            .min(beside_settlements)
            .saturating_sub(self.buffer.ready() + self.parallel_fetches.requested())
    }

    /// Returns true if more messages are ready than in flight, and requeuing them would break no order.
    ///
    /// A single receiver may rely on the order of the queue without saying so. So there must have been several at once,
    /// or the broker itself must keep the order of the keys. This is the test for the early requeue in `sweep.rs`. A
    /// queue that sorts by priority has its own in `keeps_excess`.
    pub(super) fn has_excess(&self) -> bool {
        (self.receivers.have_overlapped || self.keys.is_left_to_broker)
            && !self.budget.limits.ordered
            && self.buffer.ready() > self.buffer.in_flight().max(1)
    }

    /// Returns the number of deliveries that count against the window: all that this source has not finished settling.
    fn unsettled(&self) -> usize {
        self.buffer.len() + self.batches.settling() + self.delayed.actions()
    }

    /// Returns true if no fetch runs.
    pub(super) fn has_stopped_fetching(&self) -> bool {
        !self.is_fetching && !self.parallel_fetches.has_extra()
    }

    /// Begins a fetch beside the main one, if one is due. Returns its limits in messages and in bytes.
    pub(super) fn begin_extra_fetch(&mut self) -> Option<(usize, usize)> {
        let room = self.room();
        let max = self.parallel_fetches.begin_extra(room)?;
        Some((max, self.budget.fetch_bytes(self.buffer.bytes(), max)))
    }

    /// Returns true if the source must keep its excess, and only [probe](super::priority_probe) the queue. `pushed` is the
    /// number of messages that wait in the driver.
    ///
    /// This begins just below the size at which a driver would requeue those messages. It lasts while the requeues of the
    /// sweep are open, because a window that counts them would get the messages back at once.
    fn keeps_excess(&self, pushed: usize) -> bool {
        let (ready, needed) =
            (self.buffer.ready(), MIN_EXCESS + self.buffer.in_flight() + self.receivers.wanted);
        let is_large = ready + pushed > needed + self.rate.ahead() * 3;
        match self.probe.excess {
            Excess::None => is_large,
            Excess::Held => is_large || ready > self.read_ahead() || self.batches.settling() > needed,
            // The sweep has ended the wait. `plan` resets this state, and its window lets the driver requeue.
            Excess::Overdue => false,
        }
    }

    /// Returns a fetch of all that was `pushed` and of the most urgent messages of the queue. `None` if no probe is due,
    /// and the driver holds too few messages for an excess of its own.
    fn plan_probe(&mut self, pushed: usize) -> Option<(Plan, Prefetch)> {
        if !self.probe.is_probe_due() && pushed <= MIN_EXCESS {
            return None;
        }
        let further = self.probe.begin_fetch();
        self.sort_excess();
        let max = self.parallel_fetches.begin(pushed + further);
        let window = max + self.unsettled();
        // The pushed messages are in memory anyway.
        let plan = Plan::Fetch { max, bytes: usize::MAX, window, further: Some(further) };
        Some((plan, self.budget.for_driver(window)))
    }

    /// Moves urgent messages to the front of the buffer, while the source keeps an excess.
    pub(super) fn sort_excess(&mut self) {
        if let (Excess::Held, Some(scale)) = (self.probe.excess, self.probe.scale)
            && self.buffer.sort(|message| scale.level_in_queue(message))
        {
            self.probe.note_urgent_message();
        }
    }

    /// Returns the next step of the main fetch task, with the limits for the driver. After `None`, the task ends.
    ///
    /// `last` is the previous step of the same task, and keeps it from repeating a step without end. `sorted` comes from
    /// the driver's facts. A returned `Fetch` already counts as requested, so the caller must [end](ParallelFetches::end)
    /// it.
    pub(super) fn plan(
        &mut self,
        last: Option<Plan>,
        sorted: Option<SortedQueue>,
        now: Instant,
    ) -> Option<(Plan, Prefetch)> {
        self.rate.measure_if_outdated(now);
        // An ordered source lets no message overtake another.
        let sorted = sorted.filter(|_| !self.budget.limits.ordered);
        self.probe.scale = sorted.map(|queue| queue.scale);
        if let Some(queue) = sorted.filter(|queue| self.may_fetch() && self.keeps_excess(queue.pushed)) {
            self.probe.excess = Excess::Held;
            return self.plan_probe(queue.pushed);
        }
        self.probe.excess = Excess::None;
        let max = if self.is_nearly_full() { 0 } else { self.fetch_size.limit(self.room()) };
        // A window of 0 would stop the deliveries.
        let window = (max + self.unsettled()).max(1);
        let plan = match (&self.phase, last) {
            // A close needs no further call of the driver from this task, and a release needs exactly one.
            (Phase::Closing { .. }, _) | (Phase::Released, Some(Plan::StopDeliveries)) => return None,
            (Phase::Released, _) => Plan::StopDeliveries,
            (Phase::Open, _) if max > 0 => {
                // Each receiver without a ready message gets one, even above the limit in bytes.
                let needed = self.receivers.count.saturating_sub(self.buffer.ready());
                let max = self.parallel_fetches.begin(max);
                let bytes = self.budget.fetch_bytes(self.buffer.bytes(), needed);
                self.probe.begin_fetch();
                Plan::Fetch { max, bytes, window, further: None }
            }
            // The window changes with each settlement, so following it would never end.
            (Phase::Open, Some(Plan::SetWindow(_))) => return None,
            (Phase::Open, Some(last)) if last.window() == window => return None,
            (Phase::Open, _) => Plan::SetWindow(window),
        };
        Some((plan, self.budget.for_driver(window)))
    }
}

/// What the fetches have shown about the keys of the queue. `keys.rs` updates it, logs the warnings, and defines the
/// terms.
#[derive(Default)]
pub(super) struct KeyTracker {
    /// True after the warning that later messages of a key will overtake a retry.
    pub(super) has_warned_of_reordering: bool,
    /// True if the broker enforced a limit per key at the last fetch.
    pub(super) was_keyed: bool,
    /// True while a consumer with `ordered_by_key` can leave the order to the broker. A requeue then reorders no key.
    pub(super) is_left_to_broker: bool,
    /// True while the broker has only messages that wait for their keys. The consumer then starts an incomplete batch,
    /// and can report a stall.
    pub(super) are_blocking: bool,
    /// The number of messages without a key. It jumps to [`MOST_KEYLESS`] at the first one with a key.
    keyless: u32,
}

impl KeyTracker {
    /// Counts a message of an ordered queue. Returns true once, if none of the first ones has a key.
    ///
    /// Retries and redeliveries are skipped, so that one message without a key does not count several times.
    pub(super) fn lacks_keys(&mut self, message: &Message) -> bool {
        if self.keyless == MOST_KEYLESS || message.attempt() > 1 || message.unsettled_deliveries() > 0 {
            return false;
        }
        let has_key = message.has_key_or_needs_none();
        self.keyless = if has_key { MOST_KEYLESS } else { self.keyless + 1 };
        !has_key && self.keyless == MOST_KEYLESS
    }
}
