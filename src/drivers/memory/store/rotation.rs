//! Lets the waiting sources of a queue take turns, as the consumers of a real broker do.

use std::collections::BTreeSet;

/// The place of a source. The one whose last message is longest ago comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) last_delivery: u64,
    pub(crate) source: u64,
}

/// The sources that wait for a message right now. A busy or paused source is not among them, so it holds up nobody.
#[derive(Default)]
pub(crate) struct Rotation(BTreeSet<Place>);

impl Rotation {
    pub(crate) fn join(&mut self, place: Place) {
        self.0.insert(place);
    }

    pub(crate) fn leave(&mut self, place: Place) {
        self.0.remove(&place);
    }

    /// Returns how many of the `ready` messages a source may fetch: an equal share, or none if another source is next.
    pub(super) fn share(&self, place: Place, ready: usize) -> usize {
        if self.0.first().is_some_and(|first| *first < place) { 0 } else { ready.div_ceil(self.0.len() + 1) }
    }
}
