//! Cuts one page out of the dead letters of a scan. Does no I/O.
//!
//! Each page is a new scan. Between two of them, the queue can change its order, and gain or lose dead letters. So the order
//! depends only on the dead letters themselves, and a page starts at a place in it instead of at a number.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use super::selection::{ROWS, Selection};
use super::text::number;
use crate::error::text::cut;
use crate::message::Message;
use crate::tools::conditions::{fingerprint, time_of_death};

/// The bytes of an id that count for the order.
const ID_BYTES: usize = 40;

pub(super) struct Pager<T> {
    selection: Selection,
    /// The rows from the place of the selection on, up to the first one of the next page. The number tells twins apart.
    kept: BTreeMap<(String, u64), T>,
    /// The number of dead letters before that place.
    earlier: u64,
    seen: u64,
}

pub(super) struct Paged<T> {
    pub(super) rows: Vec<T>,
    /// The positions of the rows among all.
    pub(super) range: String,
    pub(super) previous: Option<String>,
    pub(super) next: Option<String>,
}

impl<T> Pager<T> {
    pub(super) fn new(selection: &Selection) -> Self {
        Self { selection: selection.clone(), kept: BTreeMap::new(), earlier: 0, seen: 0 }
    }

    pub(super) fn add(&mut self, message: &Message, row: impl FnOnce() -> T) {
        let (Selection { from, skip, oldest_first, .. }, place) = (&self.selection, place(message));
        self.seen += 1;
        if !from.is_empty() && if *oldest_first { place < *from } else { place > *from } {
            self.earlier += 1;
            return;
        }
        self.kept.insert((place, self.seen), row());
        if self.kept.len() as u64 > skip.saturating_add(ROWS + 1) {
            if *oldest_first {
                self.kept.pop_last()
            } else {
                self.kept.pop_first()
            };
        }
    }

    pub(super) fn finish(self) -> Paged<T> {
        let Self { selection, kept, earlier, seen } = self;
        let mut kept = Vec::from_iter(kept.into_iter().map(|((place, _), row)| (place, row)));
        if !selection.oldest_first {
            kept.reverse();
        }
        let url = |from, skip| Selection { from, skip, ..selection.clone() }.url("queue");
        let has_more = kept.len() as u64 > selection.skip.saturating_add(ROWS);
        let next = kept.pop_if(|_| has_more).map(|(place, _)| {
            let shown_twins = kept.iter().filter(|(other, _)| *other == place).count();
            url(place, shown_twins as u64)
        });
        let skipped = selection.skip.min(kept.len() as u64);
        let (before, end) = (earlier + skipped, earlier + kept.len() as u64);
        Paged {
            rows: kept.into_iter().skip(skipped as usize).map(|(_, row)| row).collect(),
            range: format!("{} to {} of {}", number(end.min(before + 1)), number(end), number(seen)),
            previous: (before > 0).then(|| url(String::new(), before.saturating_sub(ROWS))),
            next,
        }
    }
}

/// Returns a text that sorts by the time, and within its second by the id. A shorter id comes first, as a smaller number does.
fn place(message: &Message) -> String {
    let seconds = time_of_death(message)
        .and_then(|at| at.duration_since(UNIX_EPOCH).ok())
        .unwrap_or_default()
        .as_secs();
    let id = cut(message.id(), ID_BYTES);
    format!("{seconds:016x}{:02x}{id}{:016x}", id.len(), fingerprint(message))
}
