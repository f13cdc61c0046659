//! Decides whether a consumer makes progress. Does no I/O, and takes the time as an argument.
//!
//! A consumer can stall in two ways. Either nothing ends, as when handlers hang. Or much happens that finishes no
//! message, as when each one is requeued. The second kind is a run of [`Setbacks`]. A router can also crawl, by
//! [`Congestion`].

use std::time::{Duration, Instant};

use super::progress::{Progress, Stall, StallReason};
use super::running::RunningCall;
use super::status::{PauseReason, Status};
use crate::clock::after;
use crate::source::Blockage;

/// The time without progress that is a stall.
const STALL_AFTER: Duration = Duration::from_secs(30);

/// The time between two checks while the consumer has work. An idle one needs no timer.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The time after which a setback that is not repeated is over. It exceeds the time limit of a fetch and its pause, and
/// is shorter than [`STALL_AFTER`], so that a single error is no stall.
const SETBACK_MEMORY: Duration = Duration::from_secs(20);

/// The detail of a stall by [`Congestion`].
pub(super) const CONGESTED: &str = "the messages of a failing route must keep their order, and fill the prefetch, so other \
    routes wait; raise `max_prefetch` and `max_prefetch_bytes`, or give that route its own queue";

pub(super) struct Watchdog {
    status: Status,
    status_since: Instant,
    /// The time at which a call or a settlement last ended, or a release began.
    moved_at: Instant,
    setbacks: Option<Setbacks>,
    congestion: Option<Congestion>,
    has_work: bool,
    next_check: Option<Instant>,
}

/// The events since the last finished message that left a message waiting. The last one sets the reason.
struct Setbacks {
    reason: StallReason,
    cause: String,
    since: Instant,
    until: Instant,
}

/// The time for which the messages of suspected routes have filled the backlog. Each of their turns lets one message in,
/// so the consumer moves, but far too slowly.
struct Congestion {
    since: Instant,
    observed_at: Instant,
    is_full: bool,
    /// The time with a full backlog, less that with room.
    excess: Duration,
}

impl Congestion {
    fn observe(&mut self, is_full: bool, now: Instant) {
        let elapsed = now.saturating_duration_since(self.observed_at);
        self.excess = match self.is_full {
            true => (self.excess + elapsed).min(STALL_AFTER + CHECK_INTERVAL),
            false => self.excess.saturating_sub(elapsed),
        };
        if self.excess.is_zero() {
            self.since = now;
        }
        self.observed_at = now;
        self.is_full = is_full;
    }
}

impl Watchdog {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            status: Status::Running,
            status_since: now,
            moved_at: now,
            setbacks: None,
            congestion: None,
            has_work: false,
            next_check: None,
        }
    }

    /// Records the state of the scheduler after a change.
    pub(super) fn observe(&mut self, status: Status, has_work: bool, now: Instant) {
        if status != self.status {
            (self.status, self.status_since) = (status, now);
        }
        self.setbacks.take_if(|setbacks| setbacks.until <= now);
        self.has_work = has_work || self.setbacks.is_some();
        if self.has_work && self.next_check.is_none() {
            self.next_check = Some(after(now, CHECK_INTERVAL));
        }
    }

    /// Records whether the messages of suspected routes fill the backlog. `None` if none of them waits.
    #[inline]
    pub(super) fn observe_routes(&mut self, is_full: Option<bool>, now: Instant) {
        match (&mut self.congestion, is_full) {
            (Some(congestion), Some(is_full)) => congestion.observe(is_full, now),
            (congestion, is_full) => {
                *congestion = is_full.map(|is_full| Congestion {
                    since: now,
                    observed_at: now,
                    is_full,
                    excess: Duration::ZERO,
                });
            }
        }
    }

    /// Returns true if the messages of suspected routes have filled the backlog for long.
    fn is_congested(&self) -> bool {
        self.congestion.as_ref().is_some_and(|congestion| congestion.excess >= STALL_AFTER)
    }

    pub(super) fn next_check(&self) -> Option<Instant> {
        self.next_check
    }

    /// Returns true once for each check that is due.
    pub(super) fn take_check(&mut self, now: Instant) -> bool {
        self.next_check.take_if(|at| *at <= now).is_some()
    }

    /// Records that the consumer does not hang.
    pub(super) fn note_movement(&mut self, now: Instant) {
        self.moved_at = now;
    }

    pub(super) fn note_finished_message(&mut self) {
        self.setbacks = None;
    }

    /// Records a setback, after which the next try is `delay` away.
    pub(super) fn note_setback(&mut self, reason: StallReason, cause: String, delay: Duration, now: Instant) {
        let until = after(now, delay.saturating_add(SETBACK_MEMORY));
        let earlier = self.setbacks.take().filter(|earlier| now < earlier.until);
        let (since, until) =
            earlier.map_or((now, until), |earlier| (earlier.since, earlier.until.max(until)));
        self.setbacks = Some(Setbacks { reason, cause, since, until });
    }

    /// Returns the progress. `obstacle` is the reason why no further message starts, and `calls` has the oldest first.
    pub(super) fn progress(
        &self,
        obstacle: Option<StallReason>,
        blockage: Option<Blockage>,
        calls: &[RunningCall],
        now: Instant,
    ) -> Progress {
        let stall = |reason: StallReason, more: Option<String>, since: Instant| {
            let explanation = reason.explanation();
            let detail = more.map_or_else(|| explanation.to_owned(), |more| format!("{explanation}; {more}"));
            Progress::Stalled(Stall { reason, detail, lasted: now.saturating_duration_since(since) })
        };
        let is_long = |since: Instant| after(since, STALL_AFTER) <= now;
        let pause = match self.status {
            Status::Stopped => return Progress::Stopped,
            Status::Stopping => return Progress::Working,
            Status::Paused(PauseReason::Requested) => Some(StallReason::Paused),
            Status::Paused(PauseReason::NotReady) => Some(StallReason::NotReady),
            Status::Paused(PauseReason::CircuitOpen) => Some(StallReason::CircuitOpen),
            Status::Running | Status::Throttled(_) => None,
        };
        if let Some(reason) = pause {
            return stall(reason, None, self.status_since);
        }
        if let Some(Congestion { since, .. }) = self.congestion.as_ref().filter(|_| self.is_congested()) {
            let lasted = now.saturating_duration_since(*since);
            return Progress::Stalled(Stall {
                reason: StallReason::SuspectedOutage,
                detail: CONGESTED.to_owned(),
                lasted,
            });
        }
        if let Some(Setbacks { reason, cause, since, .. }) =
            self.setbacks.as_ref().filter(|run| is_long(run.since))
        {
            return stall(*reason, Some(format!("the last cause is {cause}")), *since);
        }
        // One long call among short ones is no stall, so all workers are busy only since the newest call began.
        let call = if obstacle == Some(StallReason::WorkersBusy) { calls.last() } else { calls.first() };
        let since = call.map_or(self.moved_at, |call| call.since.max(self.moved_at));
        match (obstacle, blockage) {
            (Some(reason), _) if is_long(since) => {
                stall(reason, calls.first().map(|call| call.describe(now)), since)
            }
            _ if self.has_work => Progress::Working,
            (_, Some(Blockage { cause, since })) => stall(StallReason::Blocked, Some(cause), since),
            _ => Progress::Idle,
        }
    }
}
