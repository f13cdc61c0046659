//! Limits the prefetch on brokers that count deliveries, where each message that waits too long loses an attempt.
//!
//! The pace alone cannot show slow jobs: ten of them start within a moment, and end within a moment. So only deliveries
//! that have ended quickly allow a reserve.

use super::pace::{GROWTH, MAX_AHEAD};

/// The number of messages in flight from which a program that has settled none is taken to collect a batch.
const COLLECTING: usize = 256;

/// The number of messages that may be buffered. `None` before the first settlement.
#[derive(Default)]
pub(super) struct Allowance(Option<usize>);

impl Allowance {
    pub(super) fn note_settlement(&mut self, was_quick: bool) {
        let before = self.0.unwrap_or(0);
        self.0 = Some(if was_quick { (before + GROWTH).min(MAX_AHEAD) } else { before / 2 });
    }

    pub(super) fn get(&self, in_flight: usize) -> usize {
        self.0.unwrap_or(in_flight.saturating_sub(COLLECTING))
    }
}
