//! Decides when a message that keeps failing is worth a warning. Does no I/O, and takes the time as an argument.
//!
//! A few quick retries are normal. After that, the warnings about a message come at growing intervals, which leaves room in
//! the limit of its consumer for other messages.

use std::time::{Duration, Instant};

use crate::clock::after;
use crate::message::{Message, RecentMessages};

/// The attempt whose failure is the first with a warning, however short the delays are. It also covers a message whose
/// earlier attempts have failed in other processes.
const ATTEMPTS: u32 = 5;

/// The time of failures that is worth a warning in any attempt, and the shortest one between two warnings.
const PATIENCE: Duration = Duration::from_secs(60);

/// The messages that have failed in this process, and may fail again.
pub(super) struct FailingMessages {
    recent: RecentMessages<History>,
    has_exact_attempts: bool,
}

#[derive(Clone, Copy, Default)]
struct History {
    failing_since: Option<Instant>,
    /// `None` before the first warning.
    next_warning: Option<Instant>,
}

impl FailingMessages {
    pub(super) fn new(has_exact_attempts: bool) -> Self {
        Self { recent: RecentMessages::default(), has_exact_attempts }
    }

    /// Records a failure that began at `since`. Returns true if a warning is due.
    pub(super) fn note_failure(&mut self, message: &Message, since: Instant, now: Instant) -> bool {
        let mut has_failed_here = false;
        let history = self.recent.update(&message.as_retried(), |history| {
            has_failed_here = history.failing_since.is_some();
            history.failing_since.get_or_insert(since);
        });
        if let Some(due) = history.next_warning {
            return due <= now;
        }
        // If each delivery counts, postponements can explain any high attempt.
        let is_late_attempt = message.attempt() > ATTEMPTS && (self.has_exact_attempts || has_failed_here);
        message.attempt() == ATTEMPTS || is_late_attempt || history.age(now) >= PATIENCE
    }

    pub(super) fn note_warning(&mut self, message: &Message, now: Instant) {
        self.recent.update(&message.as_retried(), |history| {
            history.next_warning = Some(after(now, history.age(now).max(PATIENCE)));
        });
    }

    pub(super) fn forget(&mut self, message: &Message) {
        self.recent.remove(&message.as_retried());
    }
}

impl History {
    fn age(&self, now: Instant) -> Duration {
        self.failing_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }
}
