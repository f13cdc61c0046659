//! Keeps the boxes of settled messages for the next ones.
//!
//! Messages arrive and leave in batches that overflow the small caches of an allocator, and often on different threads.

use std::mem::MaybeUninit;

use parking_lot::Mutex;

use super::in_flight::InFlight;

/// The largest number of spare boxes, which take about 150 kB.
const MAX: usize = 256;

#[derive(Default)]
pub(super) struct SpareBoxes(Mutex<Vec<Box<MaybeUninit<InFlight>>>>);

impl SpareBoxes {
    /// Returns empty boxes without end. The iterator holds a lock.
    pub(super) fn take(&self) -> impl Iterator<Item = Box<MaybeUninit<InFlight>>> {
        let mut spare = self.0.lock();
        std::iter::repeat_with(move || spare.pop().unwrap_or_else(Box::new_uninit))
    }

    pub(super) fn recycle(&self, messages: Vec<Box<InFlight>>) {
        // The messages are dropped before the lock is taken, and the vector keeps its memory.
        let emptied: Vec<_> = messages.into_iter().map(|in_flight| Box::take(in_flight).1).collect();
        let mut spare = self.0.lock();
        let room = MAX - spare.len();
        spare.extend(emptied.into_iter().take(room));
    }
}
