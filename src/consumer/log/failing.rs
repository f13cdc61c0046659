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

/// The time of failures that is worth a warning in an earlier attempt, and the shortest one between two warnings.
const PATIENCE: Duration = Duration::from_secs(60);

/// The messages that have failed in this process, and may fail again.
pub(super) struct FailingMessages {
    recent: RecentMessages<History>,
    has_exact_attempts: bool,
}

#[derive(Clone, Copy, Default)]
struct History {
    failing_since: Option<Instant>,
    failures: u32,
    /// The time of the retries' delays and of the calls that have timed out. A wait in a backlog is no sign of trouble.
    lost: Duration,
    /// `None` before the first warning.
    next_warning: Option<Instant>,
}

impl FailingMessages {
    pub(super) fn new(has_exact_attempts: bool) -> Self {
        Self { recent: RecentMessages::default(), has_exact_attempts }
    }

    /// Records a failure that began at `since`, after which the message returns in `delay`. Returns true if a warning is due.
    pub(super) fn note_failure(
        &mut self,
        message: &Message,
        since: Instant,
        delay: Duration,
        now: Instant,
    ) -> bool {
        let mut lost = now.saturating_duration_since(since);
        let history = self.recent.update(&message.as_retried(), |history| {
            history.failing_since.get_or_insert(since);
            history.failures = history.failures.saturating_add(1);
            lost = lost.saturating_add(history.lost);
            history.lost = lost.saturating_add(delay);
        });
        if let Some(due) = history.next_warning {
            return due <= now;
        }
        // If each delivery counts, postponements can explain any high attempt.
        let is_late_attempt =
            message.attempt() > ATTEMPTS && (self.has_exact_attempts || history.failures > 1);
        let has_failed_often =
            message.attempt() == ATTEMPTS || is_late_attempt || history.failures >= ATTEMPTS;
        // Other replicas may have had some of the attempts.
        has_failed_often || history.age(now) >= PATIENCE && lost >= PATIENCE / 2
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
