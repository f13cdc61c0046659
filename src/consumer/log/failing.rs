//! Decides when a message that keeps failing is worth a warning. Does no I/O, and takes the time as an argument.
//!
//! A few quick retries are normal. After that, the warnings about a message come at growing intervals, which leaves room in
//! the limit of its consumer for other messages.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use crate::clock::after;
use crate::message::{Message, RecentMessages};

/// The attempt whose failure is the first with a warning, however short the delays are. It also covers a message whose
/// earlier attempts have failed in other processes.
const ATTEMPTS: u32 = 5;

/// The time of failures that is worth a warning in any attempt, and the shortest one between two warnings.
const PATIENCE: Duration = Duration::from_secs(60);

/// The messages that have failed in this process, and may fail again.
#[derive(Default)]
pub(super) struct FailingMessages(RecentMessages<History>);

#[derive(Clone, Copy, Default)]
struct History {
    failing_since: Option<Instant>,
    /// `None` before the first warning.
    next_warning: Option<Instant>,
}

/// Returns the message as its retry will arrive. A copy keeps the id of the delivery that it replaces.
fn as_retried(message: &Message) -> Cow<'_, Message> {
    if message.has_stored_id() { Cow::Borrowed(message) } else { Cow::Owned(message.as_sent()) }
}

impl FailingMessages {
    /// Records a failure that began at `since`. Returns true if a warning is due.
    pub(super) fn note_failure(&mut self, message: &Message, since: Instant, now: Instant) -> bool {
        let history = self.0.update(&as_retried(message), |history| {
            history.failing_since.get_or_insert(since);
        });
        match history.next_warning {
            Some(due) => due <= now,
            None => message.attempt() >= ATTEMPTS || history.age(now) >= PATIENCE,
        }
    }

    pub(super) fn note_warning(&mut self, message: &Message, now: Instant) {
        self.0.update(&as_retried(message), |history| {
            history.next_warning = Some(after(now, history.age(now).max(PATIENCE)));
        });
    }

    pub(super) fn forget(&mut self, message: &Message) {
        self.0.remove(&as_retried(message));
    }
}

impl History {
    fn age(&self, now: Instant) -> Duration {
        self.failing_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }
}
