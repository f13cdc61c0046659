//! What an engine knows about a source that wraps it.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::message::{Message, RecentMessages};

#[derive(Default)]
pub(super) struct Wrapper {
    /// True once a consumer or a stream has found the engine through `inner_source`.
    pub(super) exists: AtomicBool,
    /// True once the log has said that no consumer sees a blockage.
    pub(super) has_hidden_blockage: AtomicBool,
    drops: AtomicU32,
    drops_by_message: Mutex<RecentMessages<u32>>,
}

impl Wrapper {
    /// Returns how often this message has been dropped.
    pub(super) fn count_drop(&self, message: &Message) -> u32 {
        let mut drops = self.drops_by_message.lock();
        drops.update(message, |drops| *drops = drops.saturating_add(1))
    }

    /// Returns true for the 1st, 2nd, 4th drop, and so on.
    pub(super) fn is_worth_a_warning(&self) -> bool {
        self.drops.fetch_add(1, Relaxed).wrapping_add(1).is_power_of_two()
    }
}
