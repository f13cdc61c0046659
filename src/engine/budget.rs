//! Converts the prefetch limit in bytes to a number of messages, because most brokers limit a fetch only by count.
//!
//! Does no I/O. `fetch.rs` reports the size of each message, and `state.rs` asks how many more fit.

use std::collections::VecDeque;

use super::read_ahead::MAX_AHEAD;
use crate::source::Prefetch;

/// The largest size of one fetch. A client holds several copies of a reply while it reads it.
const LARGEST_FETCH: usize = 8 << 20;

/// The prefetch limits, and the sizes of the latest messages.
///
/// The sizes cover an eighth of the limit. So a run of large messages soon replaces them all, and a single one changes
/// little.
#[derive(Default)]
pub(super) struct Budget {
    pub(super) limits: Prefetch,
    sizes: VecDeque<usize>,
    /// The sum of `sizes`.
    sum: usize,
}

impl Budget {
    #[inline]
    pub(super) fn observe(&mut self, size: usize) {
        while (self.sizes.len() >= MAX_AHEAD || self.sum + size > self.limits.bytes / 8)
            && let Some(oldest) = self.sizes.pop_front()
        {
            self.sum -= oldest;
        }
        self.sizes.push_back(size);
        self.sum += size;
    }

    fn typical_size(&self) -> usize {
        self.sum.div_ceil(self.sizes.len().max(1)).max(1)
    }

    /// Returns the number of messages that fit beside `count` messages with a total size of `bytes`.
    pub(super) fn room_beside(&self, count: usize, bytes: usize) -> usize {
        let by_size = self.limits.bytes.saturating_sub(bytes) / self.typical_size();
        self.limits.messages.saturating_sub(count).min(by_size)
    }

    /// Returns the size of the next fetch in bytes. Each of the `needed` messages gets room, even above the limit.
    pub(super) fn fetch_bytes(&self, held_bytes: usize, needed: usize) -> usize {
        let free = self.limits.bytes.saturating_sub(held_bytes);
        free.max(needed.saturating_mul(self.typical_size())).clamp(1, LARGEST_FETCH)
    }

    /// Returns the limits for a broker that pushes. They allow at least `wanted` unsettled messages.
    pub(super) fn for_driver(&self, wanted: usize) -> Prefetch {
        let bytes = self.limits.bytes.max(wanted.saturating_mul(self.typical_size()));
        self.limits.with_messages(self.room_beside(0, 0).max(wanted)).with_bytes(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::Budget;

    const MIB: usize = 1 << 20;

    #[test]
    fn a_run_of_large_messages_lowers_the_count_and_a_single_one_does_not() {
        let mut budget = Budget::default();
        (0..5_000).for_each(|_| budget.observe(200));
        budget.observe(MIB);
        assert!(budget.room_beside(0, 0) > 10_000);
        (0..7).for_each(|_| budget.observe(MIB));
        assert_eq!((budget.room_beside(0, 0), budget.room_beside(1, 60 * MIB)), (64, 4));
        budget.limits.messages = 10;
        assert_eq!(budget.room_beside(7, 0), 3);
    }

    #[test]
    fn needed_messages_are_fetched_above_the_limit() {
        let mut budget = Budget::default();
        budget.limits.bytes = 0;
        assert_eq!(budget.fetch_bytes(0, 0), 1);
        budget.observe(100);
        assert_eq!((budget.room_beside(0, 0), budget.fetch_bytes(500, 3)), (0, 300));
        assert_eq!((budget.for_driver(3).messages, budget.for_driver(3).bytes), (3, 300));
    }
}
