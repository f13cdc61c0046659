//! Knows when the next lease of a queue ends.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Instant;

/// The number of leases that end at each time. Leases are fetched and renewed together, so there are few such times.
#[derive(Default)]
pub(super) struct LeaseEnds(BTreeMap<Instant, usize>);

impl LeaseEnds {
    pub(super) fn first(&self) -> Option<Instant> {
        self.0.first_key_value().map(|(end, _)| *end)
    }

    pub(super) fn add(&mut self, end: Instant) {
        *self.0.entry(end).or_default() += 1;
    }

    pub(super) fn remove(&mut self, end: Instant) {
        if let Entry::Occupied(mut count) = self.0.entry(end) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}
