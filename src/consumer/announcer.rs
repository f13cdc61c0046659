//! Says in the log and in metrics when and why a consumer holds back or stalls.

use std::mem::replace;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::control::View;
use super::progress::{Progress, StallReason};
use super::running::RunningCall;
use super::status::{PauseReason, Status, ThrottleReason};
use super::watchdog::CONGESTED;
use crate::error::Escaped;
#[cfg(feature = "metrics")]
use crate::exporters::{Gauge, count};
use crate::handler::Routes;

/// The time after which a call is logged even if the other workers go on. Its message has waited for that long.
const LONG_CALL: Duration = Duration::from_secs(600);

pub(super) struct Announcer {
    queue: Arc<str>,
    routes: Option<Arc<Routes>>,
    /// The routes whose suspected outage has been announced.
    suspected: Vec<usize>,
    /// The reason to hold back, and the time at which it began.
    holding_back: Option<(StallReason, Instant)>,
    is_dead_lettering: bool,
    is_congested: bool,
    /// The reason of the stall, and the time at which it began.
    stall: Option<(StallReason, Instant)>,
    /// The start of the newest call that was logged as a long one.
    long_call: Option<Instant>,
}

fn reason_to_hold_back(status: Status) -> Option<StallReason> {
    Some(match status {
        Status::Paused(PauseReason::Requested) => StallReason::Paused,
        Status::Paused(PauseReason::NotReady) => StallReason::NotReady,
        Status::Paused(PauseReason::CircuitOpen) => StallReason::CircuitOpen,
        Status::Throttled(ThrottleReason::SuspectedOutage) => StallReason::SuspectedOutage,
        Status::Throttled(ThrottleReason::SuspectMessage) => StallReason::SuspectMessage,
        Status::Running | Status::Stopping | Status::Stopped => return None,
    })
}

impl Announcer {
    pub(super) fn new(queue: Arc<str>, routes: Option<Arc<Routes>>) -> Self {
        let suspected = Vec::new();
        Self {
            queue,
            routes,
            suspected,
            holding_back: None,
            is_dead_lettering: false,
            is_congested: false,
            stall: None,
            long_call: None,
        }
    }

    /// Announces the routes whose suspected outage has begun or ended.
    pub(super) fn announce_routes(&mut self, suspected: Vec<usize>) {
        let (queue, Some(routes)) = (&*self.queue, &self.routes) else { return };
        let kind = |route: &usize| routes.kind(*route).map_or("other", |kind| &**kind);
        for kind in suspected.iter().filter(|route| !self.suspected.contains(route)).map(kind) {
            tracing::warn!(
                queue,
                kind,
                "a route holds back: its messages fail in a row, so it starts 50 a second until one succeeds, and \
                 postpones the rest"
            );
        }
        for kind in self.suspected.iter().filter(|route| !suspected.contains(route)).map(kind) {
            tracing::info!(queue, kind, "a route no longer holds back");
        }
        self.suspected = suspected;
    }

    /// Announces a change of the status. Returns true if there was one.
    pub(super) fn announce_status(&mut self, view: View, now: Instant) -> bool {
        let (queue, next) = (&*self.queue, reason_to_hold_back(view.status));
        let begins_dead_lettering =
            !replace(&mut self.is_dead_lettering, view.is_dead_lettering) && view.is_dead_lettering;
        if next == self.holding_back.map(|(reason, _)| reason) && !begins_dead_lettering {
            return false;
        }
        if let Some((reason, since)) = self.holding_back.take_if(|(reason, _)| next != Some(*reason)) {
            #[cfg(feature = "metrics")]
            count(Gauge::HoldingBack, queue, reason.name(), false);
            if view.status == Status::Running
                && (self.routes.is_none() || reason != StallReason::SuspectedOutage)
            {
                let reason = reason.name();
                tracing::info!(queue, reason, lasted = ?(now - since), "the consumer no longer holds back");
            }
        }
        let Some(next) = next else { return true };
        if self.holding_back.is_none() {
            self.holding_back = Some((next, now));
            #[cfg(feature = "metrics")]
            count(Gauge::HoldingBack, queue, next.name(), true);
        }
        let explanation = match next {
            StallReason::SuspectedOutage if view.is_dead_lettering => {
                "20 messages failed in a row, so it starts 50 a second until one succeeds; messages without retries or \
                 with their own attempts are being dead-lettered; set a `circuit_breaker` to stop the calls"
            }
            StallReason::SuspectedOutage if self.routes.is_some() => return true,
            StallReason::SuspectedOutage => {
                "20 messages failed in a row, so it starts 50 a second until one succeeds"
            }
            other => other.explanation(),
        };
        let reason = next.name();
        match next {
            StallReason::Paused => {
                tracing::info!(queue, reason, "the consumer holds back: {}", Escaped(explanation))
            }
            _ => tracing::warn!(queue, reason, "the consumer holds back: {}", Escaped(explanation)),
        }
        true
    }

    /// Announces the beginning and the end of a stall. One that the status explains already has its lines.
    pub(super) fn announce_progress(&mut self, progress: &Progress, now: Instant) {
        let (queue, next) =
            (&*self.queue, if let Progress::Stalled(stall) = progress { Some(stall) } else { None });
        // It has the reason of the status, whose line does not say that healthy routes wait, too.
        let is_congested = next.is_some_and(|stall| stall.detail == CONGESTED);
        if !replace(&mut self.is_congested, is_congested) && is_congested {
            tracing::warn!(queue, reason = StallReason::SuspectedOutage.name(), "{CONGESTED}");
        }
        if next.map(|stall| stall.reason) == self.stall.map(|(reason, _)| reason) {
            return;
        }
        if let Some((reason, since)) = self.stall.take() {
            #[cfg(feature = "metrics")]
            count(Gauge::Stalled, queue, reason.name(), false);
            let has_own_lines = matches!(
                reason,
                StallReason::WorkersBusy
                    | StallReason::KeysBusy
                    | StallReason::Requeued
                    | StallReason::Source
                    | StallReason::Blocked
                    | StallReason::SharedLimit
            );
            if has_own_lines && matches!(progress, Progress::Idle | Progress::Working) {
                let reason = reason.name();
                tracing::info!(queue, reason, lasted = ?(now - since), "the consumer is no longer stalled");
            }
        }
        let Some(stall) = next else { return };
        self.stall = Some((stall.reason, now.checked_sub(stall.lasted).unwrap_or(now)));
        let reason = stall.reason.name();
        #[cfg(feature = "metrics")]
        count(Gauge::Stalled, queue, reason, true);
        match stall.reason {
            _ if self.holding_back.is_some_and(|(announced, _)| announced == stall.reason) => {}
            StallReason::RateLimit => {
                tracing::info!(queue, reason, "the consumer has made {}", Escaped(stall))
            }
            _ => tracing::warn!(queue, reason, "the consumer has made {}", Escaped(stall)),
        }
    }

    /// Logs each call once that has run for long. `calls` has the oldest first.
    pub(super) fn announce_long_calls(&mut self, calls: &[RunningCall], now: Instant) {
        let (queue, logged) = (&*self.queue, self.long_call);
        for call in calls.iter().filter(|call| Some(call.since) > logged && now - call.since >= LONG_CALL) {
            tracing::warn!(queue, "{}; if it hangs, set a `timeout`", Escaped(call.describe(now)));
            self.long_call = Some(call.since);
        }
    }
}

#[cfg(feature = "metrics")]
impl Drop for Announcer {
    fn drop(&mut self) {
        for (gauge, state) in [(Gauge::HoldingBack, self.holding_back), (Gauge::Stalled, self.stall)] {
            state.iter().for_each(|(reason, _)| count(gauge, &self.queue, reason.name(), false));
        }
    }
}
