//! Counts the kinds of dead letters in bounded memory. Does no I/O.

use std::cmp::Reverse;

/// The number of kinds that are counted in one group, and in all groups together.
const MAX_IN_GROUP: usize = 100;
const MAX_IN_ALL: usize = 10_000;

/// The number of entries in the lists of all groups.
#[derive(Default)]
pub(super) struct KindCounter(usize);

impl KindCounter {
    /// Counts a kind in the list of a group. A kind that once found no room never does, so each count is exact.
    pub(super) fn add(&mut self, kinds: &mut Vec<(String, u64)>, kind: Option<&str>) {
        let Some(kind) = kind else { return };
        if let Some((_, count)) = kinds.iter_mut().find(|(known, _)| known == kind) {
            *count += 1;
        } else if kinds.len() < MAX_IN_GROUP && self.0 < MAX_IN_ALL {
            self.0 += 1;
            kinds.push((kind.to_owned(), 1));
        }
    }
}

pub(super) fn sort(kinds: &mut [(String, u64)]) {
    kinds.sort_by(|(a, of_a), (b, of_b)| (Reverse(of_a), a).cmp(&(Reverse(of_b), b)));
}
