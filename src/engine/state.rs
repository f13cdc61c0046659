//! Combines the parts of a source, and plans its next fetch.

use std::mem::replace;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::batches::{BatchSize, Batches};
use super::budget::Budget;
use super::buffer::{Buffer, Claim};
use super::pace::Pace;
use super::parallel::Parallel;
use super::recovery::Recovery;
use crate::error::{Error, Result};
use crate::message::RecentMessages;
use crate::source::Prefetch;

/// The channel for the result of an action.
pub(super) type Reply = oneshot::Sender<Result<()>>;

/// The state of a source. Each unsettled delivery is in `buffer`, in `batches` or in `recovery`.
pub(super) struct State<T> {
    pub(super) phase: Phase,
    pub(super) receivers: Receivers,
    pub(super) pace: Pace,
    pub(super) budget: Budget,
    pub(super) buffer: Buffer<T>,
    pub(super) batches: Batches<(Claim<T>, Reply)>,
    pub(super) recovery: Recovery<Claim<T>>,
    /// The number of deliveries of each delayed message that were no attempts, on brokers that count each as one.
    pub(super) postponements: RecentMessages<u32>,
    /// The error that ends all receiving, after a task has died and left this state incomplete.
    pub(super) fatal: Option<Error>,
    pub(super) fetch_size: BatchSize,
    pub(super) parallel: Parallel,
    pub(super) fetching: Task,
    pub(super) tending: Task,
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
}

/// A task of which at most one runs.
#[derive(PartialEq)]
pub(super) enum Task {
    Idle,
    Running,
}

impl Task {
    /// Returns true if the caller must spawn the task.
    pub(super) fn start(&mut self) -> bool {
        replace(self, Self::Running) == Self::Idle
    }
}

/// The next calls of the driver. `window` is the number of unsettled messages that the broker may push.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Plan {
    Fetch { max: usize, bytes: usize, window: usize },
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
    pub(super) fn new(prefetch_time: Duration, parallel: Parallel, now: Instant) -> Self {
        Self {
            phase: Phase::Open,
            receivers: Receivers { count: 0, wanted: 0, left_at: now },
            pace: Pace::new(prefetch_time, now),
            budget: Budget::default(),
            buffer: Buffer::new(),
            batches: Batches::new(),
            recovery: Recovery::new(),
            postponements: RecentMessages::default(),
            fatal: None,
            fetch_size: BatchSize::Unlimited,
            parallel,
            fetching: Task::Idle,
            tending: Task::Idle,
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

    /// Returns true if half of the buffer is used up. Refilling it earlier would need more calls.
    pub(super) fn runs_low(&self) -> bool {
        let twice = self.buffer.ready() * 2;
        twice <= self.pace.ahead() && twice <= self.capacity()
    }

    /// Returns the number of messages that can be fetched now.
    pub(super) fn room(&self) -> usize {
        if !self.may_fetch() || self.recovery.held_bytes > self.budget.limits.bytes {
            return 0;
        }
        let within_limits = |wanted: usize| wanted.min(self.capacity()).max(self.receivers.count);
        let (wanted, held) =
            (self.receivers.wanted + self.pace.ahead(), self.buffer.ready() + self.parallel.requested());
        // The next fetch can overlap the settlements of the last one. More of them mean a slow broker, and slow it down.
        let with_settling = within_limits(wanted + self.pace.ahead()).saturating_sub(self.batches.settling());
        within_limits(wanted).min(with_settling).saturating_sub(held)
    }

    /// Returns true if no fetch runs.
    pub(super) fn has_stopped_fetching(&self) -> bool {
        self.fetching == Task::Idle && !self.parallel.has_extra()
    }

    /// Begins an extra fetch, if one is due. Returns its limits in messages and in bytes.
    pub(super) fn begin_extra_fetch(&mut self) -> Option<(usize, usize)> {
        let room = self.room();
        let max = self.parallel.begin_extra(room)?;
        Some((max, self.budget.fetch_bytes(self.buffer.bytes(), max)))
    }

    /// Returns the plan that follows `last`, with the limits for the driver. `None` if there is nothing to do.
    pub(super) fn plan(&mut self, last: Option<Plan>, now: Instant) -> Option<(Plan, Prefetch)> {
        self.pace.measure_if_outdated(now);
        let max = self.fetch_size.limit(self.room());
        let window = (max + self.buffer.len() + self.batches.settling() + self.recovery.refused).max(1);
        let plan = match (&self.phase, last) {
            (Phase::Closing { .. }, _) | (Phase::Released, Some(Plan::StopDeliveries)) => return None,
            (Phase::Released, _) => Plan::StopDeliveries,
            (Phase::Open, _) if max > 0 => {
                let needed = self.receivers.count.saturating_sub(self.buffer.ready());
                let max = self.parallel.begin(max);
                Plan::Fetch { max, bytes: self.budget.fetch_bytes(self.buffer.bytes(), needed), window }
            }
            // The window changes with each settlement, so following it would never end.
            (Phase::Open, Some(Plan::SetWindow(_))) => return None,
            (Phase::Open, Some(last)) if last.window() == window => return None,
            (Phase::Open, _) => Plan::SetWindow(window),
        };
        Some((plan, self.budget.for_driver(window)))
    }
}
