//! Combines the parts of a source, and plans its next fetch.

use std::time::{Duration, Instant};

use super::batches::{BatchSize, Batches};
use super::budget::Budget;
use super::buffer::Buffer;
use super::checks::CheckSchedule;
use super::crashes::CrashWatch;
use super::delayed::Delayed;
use super::parallel_fetches::Parallel;
use super::priority_probe::{Custody, FEW, SortedQueue, Surplus};
use super::read_ahead::{Allowance, Pace};
use super::recovery::Recovery;
use super::reply::Reply;
use super::retry_marker::RetryMarker;
use crate::error::Error;
use crate::message::{Message, RecentMessages};
use crate::source::Prefetch;

/// The number of first messages without a key after which their publisher has probably forgotten it.
pub(super) const MOST_KEYLESS: u32 = 10;

/// The facts about a started action that the driver does not need.
pub(super) struct Pending {
    pub(super) leased_at: Instant,
    /// The number of the receipt whose lease the action renews.
    pub(super) renews: Option<u64>,
    pub(super) reply: Reply,
}

/// The state of a source. Each unsettled delivery is in `buffer`, in `batches` or in `delayed`.
pub(super) struct State<T> {
    pub(super) phase: Phase,
    /// The number of releases that have not ended.
    pub(super) releases: usize,
    pub(super) receivers: Receivers,
    pub(super) pace: Pace,
    pub(super) surplus: Surplus,
    /// `None` if a requeue costs no attempt.
    pub(super) allowance: Option<Allowance>,
    pub(super) budget: Budget,
    pub(super) buffer: Buffer<T>,
    pub(super) batches: Batches<T, Pending>,
    pub(super) delayed: Delayed<T>,
    pub(super) recovery: Recovery,
    pub(super) checks: CheckSchedule,
    pub(super) crashes: CrashWatch,
    pub(super) keys: KeyWatch,
    pub(super) marker: RetryMarker,
    /// The number of deliveries of each message that were no attempts, on brokers that count each as one.
    pub(super) postponements: RecentMessages<u32>,
    /// True once a stream has read this source.
    pub(super) has_served_loop: bool,
    /// The error that ends all receiving, after a task has died and left this state incomplete.
    pub(super) fatal: Option<Error>,
    pub(super) fetch_size: BatchSize,
    pub(super) parallel: Parallel,
    /// True while the task runs that plans the fetches.
    pub(super) is_fetching: bool,
    /// The time of the next sweep. `None` if its task does not run.
    pub(super) next_sweep: Option<Instant>,
    /// The time at which a sweep next looks at the whole buffer. `None` while nothing in it can grow old.
    pub(super) next_review: Option<Instant>,
    /// The time at which a sweep next looks for a [surplus](Self::has_surplus).
    pub(super) next_surplus: Option<Instant>,
}

pub(super) enum Phase {
    Open,
    /// Nothing is fetched until the next `receive`.
    Released,
    /// The last phase. `error` is the first settlement that failed in it.
    Closing {
        error: Option<Error>,
    },
}

/// The calls of `receive` that wait.
pub(super) struct Receivers {
    pub(super) count: usize,
    /// The number of messages that they have room for. Only one for each is fetched above the limits.
    pub(super) wanted: usize,
    /// The time at which the last one ended.
    pub(super) left_at: Instant,
    /// True if two have ever waited at once. Until then, the receiver may depend on the order of the messages.
    pub(super) have_overlapped: bool,
}

/// The next calls of the driver. `window` is the number of unsettled messages that the broker may push, and
/// [`further`](super::Credit::further) is set for a probe.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Plan {
    Fetch { max: usize, bytes: usize, window: usize, further: Option<usize> },
    SetWindow(usize),
    StopDeliveries,
}

impl Plan {
    /// Returns the argument for [`Driver::prefetch`](super::Driver::prefetch).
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
        parallel: Parallel,
        allowance: Option<Allowance>,
        lost_connections: u64,
        now: Instant,
    ) -> Self {
        Self {
            phase: Phase::Open,
            releases: 0,
            receivers: Receivers { count: 0, wanted: 0, left_at: now, have_overlapped: false },
            pace: Pace::new(prefetch_time, now),
            surplus: Surplus::default(),
            allowance,
            budget: Budget::default(),
            buffer: Buffer::new(),
            batches: Batches::new(),
            delayed: Delayed::new(),
            recovery: Recovery::default(),
            checks: CheckSchedule::new(now),
            crashes: CrashWatch::new(lost_connections, now),
            keys: KeyWatch::default(),
            marker: RetryMarker::default(),
            postponements: RecentMessages::default(),
            has_served_loop: false,
            fatal: None,
            fetch_size: BatchSize::Unlimited,
            parallel,
            is_fetching: false,
            next_sweep: None,
            next_review: None,
            next_surplus: None,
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

    /// Returns the number of messages that the limits allow in the buffer.
    fn capacity(&self) -> usize {
        self.buffer.ready() + self.budget.room_beside(self.buffer.len(), self.buffer.bytes())
    }

    /// Returns the number of messages to buffer. An ordered source keeps them, so they lose no attempt.
    fn reserve(&self) -> usize {
        let ahead = self.pace.ahead().min(self.surplus.max_ahead());
        match &self.allowance {
            Some(allowance) if !self.budget.limits.ordered => {
                ahead.min(allowance.get(self.buffer.in_flight()))
            }
            _ => ahead,
        }
    }

    /// Notes that the deliveries of the prefetched messages end without a call.
    pub(super) fn discount_prefetched(&mut self) {
        for message in self.buffer.prefetched() {
            self.postponements.update(message, |count| *count = count.saturating_add(1));
        }
    }

    /// Returns true if half of the buffer is used up. Refilling it earlier would need more calls.
    pub(super) fn runs_low(&self) -> bool {
        let twice = self.buffer.ready() * 2;
        twice <= self.reserve() && twice <= self.capacity()
    }

    /// Returns true if messages that wait for their keys leave no room for the reserve, and nobody needs a message yet. A
    /// fetch would then get only the few places that the latest acks have freed.
    fn is_nearly_full(&self) -> bool {
        self.budget.limits.ordered
            && self.receivers.count == 0
            && self.capacity() < self.reserve()
            && !self.runs_low()
    }

    /// Returns the number of messages that can be fetched now.
    ///
    /// The goal is one message for each that a receiver waits for, and a reserve that lasts until the next fetch returns.
    /// Three things lower it:
    ///
    /// - The prefetch limits, but never below one message for each receiver. Otherwise, a large message could block all.
    /// - Settlements that have not ended. One reserve of them is normal, because they overlap the next fetch. More of
    ///   them mean that the broker is slow, and fetching at full speed would let them pile up.
    /// - Messages that are ready or already requested.
    ///
    /// For example, 4 receivers wait for one message each, and the reserve is 100. The goal is 104, and 204 with the
    /// normal settlements. If 150 settlements are open, 54 remain. If a running fetch has asked for 10, the room is 44.
    pub(super) fn room(&self) -> usize {
        if !self.may_fetch() || self.delayed.held_bytes() > self.budget.limits.bytes {
            return 0;
        }
        let (capacity, reserve) = (self.capacity(), self.reserve());
        let within_limits = |goal: usize| goal.min(capacity).max(self.receivers.count);
        let goal = self.receivers.wanted + reserve;
        let beside_settlements = within_limits(goal + reserve).saturating_sub(self.batches.settling());
        within_limits(goal)
            .min(beside_settlements)
            .saturating_sub(self.buffer.ready() + self.parallel.requested())
    }

    /// Returns true if more messages wait than are in flight, and a requeue would break no order.
    pub(super) fn has_surplus(&self) -> bool {
        (self.receivers.have_overlapped || self.keys.is_left_to_broker)
            && !self.budget.limits.ordered
            && self.buffer.ready() > self.buffer.in_flight().max(1)
    }

    pub(super) fn unsettled(&self) -> usize {
        self.buffer.len() + self.batches.settling() + self.delayed.actions()
    }

    /// Returns true if no fetch runs.
    pub(super) fn has_stopped_fetching(&self) -> bool {
        !self.is_fetching && !self.parallel.has_extra()
    }

    /// Begins an extra fetch, if one is due. Returns its limits in messages and in bytes.
    pub(super) fn begin_extra_fetch(&mut self) -> Option<(usize, usize)> {
        let room = self.room();
        let max = self.parallel.begin_extra(room)?;
        Some((max, self.budget.fetch_bytes(self.buffer.bytes(), max)))
    }

    /// Returns true if the source must [hold a surplus](super::priority_probe), with the `pushed` messages of the driver.
    ///
    /// It begins just below the size at which a driver would requeue those. It lasts while a review's requeues are open,
    /// because a window that counts them would get the messages back at once.
    fn holds_surplus(&self, pushed: usize) -> bool {
        let (ready, needed) = (self.buffer.ready(), FEW + self.buffer.in_flight() + self.receivers.wanted);
        let is_large = ready + pushed > needed + self.pace.ahead() * 3;
        match self.surplus.custody {
            Custody::None => is_large,
            Custody::Held => is_large || ready > self.reserve() || self.batches.settling() > needed,
            Custody::Overdue => false,
        }
    }

    /// Returns a fetch of all that was pushed and of the next messages of the queue, if one is due.
    fn plan_probe(&mut self, pushed: usize) -> Option<(Plan, Prefetch)> {
        if !self.surplus.is_probe_due() && pushed <= FEW {
            return None;
        }
        let further = self.surplus.begin_fetch();
        self.sort_surplus();
        let max = self.parallel.begin(pushed + further);
        let window = max + self.unsettled();
        // The pushed messages are in memory anyway.
        let plan = Plan::Fetch { max, bytes: usize::MAX, window, further: Some(further) };
        Some((plan, self.budget.for_driver(window)))
    }

    pub(super) fn sort_surplus(&mut self) {
        if let (Custody::Held, Some(scale)) = (self.surplus.custody, self.surplus.scale)
            && self.buffer.sort(|message| scale.level_in_queue(message))
        {
            self.surplus.note_overtaking();
        }
    }

    /// Returns the plan that follows `last`, with the limits for the driver. `None` if there is nothing to do.
    pub(super) fn plan(
        &mut self,
        last: Option<Plan>,
        sorted: Option<SortedQueue>,
        now: Instant,
    ) -> Option<(Plan, Prefetch)> {
        self.pace.measure_if_outdated(now);
        let sorted = sorted.filter(|_| !self.budget.limits.ordered);
        self.surplus.scale = sorted.map(|queue| queue.scale);
        if let Some(queue) = sorted.filter(|queue| self.may_fetch() && self.holds_surplus(queue.pushed)) {
            self.surplus.custody = Custody::Held;
            return self.plan_probe(queue.pushed);
        }
        self.surplus.custody = Custody::None;
        let max = if self.is_nearly_full() { 0 } else { self.fetch_size.limit(self.room()) };
        let window = (max + self.unsettled()).max(1);
        let plan = match (&self.phase, last) {
            (Phase::Closing { .. }, _) | (Phase::Released, Some(Plan::StopDeliveries)) => return None,
            (Phase::Released, _) => Plan::StopDeliveries,
            (Phase::Open, _) if max > 0 => {
                let needed = self.receivers.count.saturating_sub(self.buffer.ready());
                let max = self.parallel.begin(max);
                let bytes = self.budget.fetch_bytes(self.buffer.bytes(), needed);
                self.surplus.begin_fetch();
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

#[derive(Default)]
pub(super) struct KeyWatch {
    /// True after the warning about a retry that has lost its place.
    pub(super) has_lost_place: bool,
    pub(super) was_keyed: bool,
    /// True while a consumer with `ordered_by_key` can leave the order to the broker.
    pub(super) is_left_to_broker: bool,
    /// True while the broker has only messages that wait for their keys.
    pub(super) are_blocking: bool,
    /// The number of messages without a key. It jumps to [`MOST_KEYLESS`] at the first one with a key.
    keyless: u32,
}

impl KeyWatch {
    /// Counts a message of an ordered queue. Returns true once, if none of the first ones has a key.
    pub(super) fn lacks_keys(&mut self, message: &Message) -> bool {
        if self.keyless == MOST_KEYLESS || message.attempt() > 1 || message.unsettled_deliveries() > 0 {
            return false;
        }
        let has_key = message.has_key_or_needs_none();
        self.keyless = if has_key { MOST_KEYLESS } else { self.keyless + 1 };
        !has_key && self.keyless == MOST_KEYLESS
    }
}
