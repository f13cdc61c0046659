//! Remembers what the last fetch has shown about the keys, and plans the checks for rivals.

use std::time::{Duration, Instant};

use crate::backoff::Backoff;
use crate::clock::after;

/// The pauses between two checks for rivals. They can grow, because the newer of two processes notices the older one.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(250)).with_max(Duration::from_secs(10));

#[derive(Default)]
pub(super) struct KeyWatch {
    pub(super) has_fetched: bool,
    pub(super) was_keyed: bool,
    pub(super) was_blocked: bool,
    checks: u32,
    next_check: Option<Instant>,
}

impl KeyWatch {
    /// Returns true once for each check that is due.
    pub(super) fn take_check(&mut self, now: Instant) -> bool {
        let is_due = self.next_check.is_none_or(|next| next <= now);
        if is_due {
            self.checks = self.checks.saturating_add(1);
            self.next_check = Some(after(now, PAUSES.delay(self.checks, 0)));
        }
        is_due
    }
}
