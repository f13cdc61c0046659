//! Decides when the worker looks for the commits of other connections. SQLite has no notifications.
//!
//! A [`Bell`] reports a write to the log, but its commit shows only when the disk has it. So a ring starts quick polls, which
//! slow down until the file is quiet. Without a bell, the worker polls all the time.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::LOG;
use super::bell::Bell;
use super::jobs::Jobs;
use crate::clock::after;
use crate::error::Escaped;

const QUICK_POLL: Duration = Duration::from_millis(1);
const USUAL_POLL: Duration = Duration::from_millis(15);

/// The time without a ring after which a file is quiet, and the time between its polls.
const QUIET_POLL: Duration = Duration::from_secs(1);

pub(super) struct Polls {
    /// `None` until a source waits, and `Some(None)` if the system has no bell.
    bell: Option<Option<Bell>>,
    polled_at: Instant,
    rung_at: Instant,
    /// The first ring after a pause.
    busy_since: Instant,
}

impl Polls {
    pub(super) fn new(now: Instant) -> Self {
        Self { bell: None, polled_at: now, rung_at: now, busy_since: now }
    }

    /// Returns the time of the next poll, unless the bell rings before.
    pub(super) fn next(&self) -> Instant {
        let interval = match self.bell {
            Some(Some(_)) if self.polled_at > after(self.rung_at, QUIET_POLL) => QUIET_POLL,
            Some(Some(_)) => self.polled_at.saturating_duration_since(self.busy_since).clamp(QUICK_POLL, USUAL_POLL),
            _ => USUAL_POLL,
        };
        after(self.polled_at, interval)
    }

    /// Returns true if it is time to poll.
    pub(super) fn take_turn(&mut self, now: Instant, log: &Path, jobs: &Arc<Jobs>) -> bool {
        let next = self.next();
        let give_up = |error| tracing::debug!(target: LOG, error = %Escaped(error), "cannot watch the log; polling instead");
        let bell = self.bell.get_or_insert_with(|| Bell::new(log, Arc::clone(jobs)).map_err(give_up).ok());
        let has_rung = bell.as_ref().is_some_and(Bell::has_rung);
        if has_rung && now > after(self.rung_at, 2 * USUAL_POLL) {
            self.busy_since = now;
        } else if now < next {
            return false;
        }
        if has_rung {
            self.rung_at = now;
            bell.take_if(|bell| bell.arm().map_err(give_up).is_err());
        }
        self.polled_at = now;
        true
    }
}
