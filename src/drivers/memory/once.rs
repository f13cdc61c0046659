//! Remembers the keys of `publish_once`, and the first start of each schedule.

use std::collections::{BTreeSet, HashMap};
use std::time::{Instant, SystemTime};

use crate::broker::Once;
use crate::clock::after;

/// The number of expired keys that a new key removes. More than one, so that the keys of a burst go away.
const EXPIRED_PER_INSERT: usize = 16;

/// The deduplication keys of a queue, with the ends of their windows. `ends` and `by_end` have the same entries.
#[derive(Default)]
pub(super) struct OnceKeys {
    ends: HashMap<String, Instant>,
    by_end: BTreeSet<(Instant, String)>,
    /// The checksum and the first start of each schedule.
    schedules: HashMap<String, (u16, SystemTime)>,
}

impl OnceKeys {
    /// Starts the window of a key. Returns false if an earlier one is still open.
    pub(super) fn take(&mut self, once: &Once, now: Instant) -> bool {
        if self.ends.get(once.key()).is_some_and(|end| now < *end) {
            return false;
        }
        let (key, end) = (once.key().to_owned(), after(now, once.window()));
        if let Some(earlier) = self.ends.insert(key.clone(), end) {
            self.by_end.remove(&(earlier, key.clone()));
        }
        self.by_end.insert((end, key));
        let expired = self.by_end.iter().take(EXPIRED_PER_INSERT).take_while(|(end, _)| *end <= now).count();
        for (_, key) in (0..expired).filter_map(|_| self.by_end.pop_first()) {
            self.ends.remove(&key);
        }
        true
    }

    /// Returns the first start of a schedule. That becomes `now` if its checksum has changed, or if the broker would not
    /// remember it.
    pub(super) fn register_schedule(
        &mut self,
        key: &str,
        checksum: u16,
        now: SystemTime,
        is_remembered: bool,
    ) -> SystemTime {
        let stored = self.schedules.entry(key.to_owned()).or_insert((checksum, now));
        if stored.0 != checksum || !is_remembered {
            *stored = (checksum, now);
        }
        stored.1
    }
}

#[test]
fn new_keys_remove_the_expired_ones_and_keep_one_that_is_used_again() {
    use crate::clock::{Clock, SystemClock};

    let (mut keys, start, window) =
        (OnceKeys::default(), SystemClock.now(), std::time::Duration::from_secs(1));
    assert!((0..100).all(|number| keys.take(&Once::new(number.to_string(), window), start)));
    assert!((90..100).all(|number| keys.take(&Once::new(number.to_string(), window), start + window)));
    assert_eq!((keys.ends.len(), keys.by_end.len()), (10, 10));
    assert!(!keys.take(&Once::new("90", window), start + window));
}
