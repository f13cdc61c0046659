//! Shares the messages of a queue among its waiting sources in round-robin order, as a real broker does.

use std::collections::BTreeSet;

/// The rank of a source. The one whose last message is longest ago comes first, so the order of the fields matters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RotationRank {
    pub(crate) last_delivery: u64,
    pub(crate) source: u64,
}

/// The sources that wait for a message right now. A busy or paused source is not among them, so it holds up nobody.
#[derive(Default)]
pub(crate) struct Rotation(BTreeSet<RotationRank>);

impl Rotation {
    pub(crate) fn join(&mut self, rank: RotationRank) {
        self.0.insert(rank);
    }

    pub(crate) fn leave(&mut self, rank: RotationRank) {
        self.0.remove(&rank);
    }

    /// Returns how many of the `ready` messages a source may fetch: an equal share, or none if another source is next.
    pub(super) fn share(&self, rank: RotationRank, ready: usize) -> usize {
        // A source that fetches does not wait, so the 1 counts it.
        if self.0.first().is_some_and(|first| *first < rank) { 0 } else { ready.div_ceil(self.0.len() + 1) }
    }
}
