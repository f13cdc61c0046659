//! Remembers the keys of `publish_once`, and the first start of each schedule.

use std::collections::{BTreeSet, HashMap};
use std::time::{Instant, SystemTime};

use super::store::{Operation, Store};
use crate::broker::backend::{PublishOnce, RegisterSchedule, Registration};
use crate::broker::{Once, Published};
use crate::clock::after;
use crate::drivers::shared::facts::{BrokerKind, nats};
use crate::error::{Error, ErrorKind, Result};

/// The number of expired keys that a new key removes. More than one, so that the keys of a burst go away.
const SWEEP: usize = 16;

/// The keys of a queue. `ends` and `by_end` have the same entries.
#[derive(Default)]
pub(super) struct Keys {
    ends: HashMap<String, Instant>,
    by_end: BTreeSet<(Instant, String)>,
    /// The checksum and the first start of each schedule.
    schedules: HashMap<String, (u16, SystemTime)>,
}

impl Keys {
    /// Starts the window of a key. Returns false if an earlier one is still open.
    fn take(&mut self, once: &Once, now: Instant) -> bool {
        if self.ends.get(once.key()).is_some_and(|end| now < *end) {
            return false;
        }
        let (key, end) = (once.key().to_owned(), after(now, once.window()));
        if let Some(earlier) = self.ends.insert(key.clone(), end) {
            self.by_end.remove(&(earlier, key.clone()));
        }
        self.by_end.insert((end, key));
        let expired = self.by_end.iter().take(SWEEP).take_while(|(end, _)| *end <= now).count();
        for (_, key) in (0..expired).filter_map(|_| self.by_end.pop_first()) {
            self.ends.remove(&key);
        }
        true
    }
}

pub(super) fn publish(
    kind: &BrokerKind,
    store: &mut Store,
    PublishOnce { queue: name, message, once }: PublishOnce<'_>,
    now: Instant,
) -> Result<Published> {
    let queue = store.queue(name).map_err(|_| Error::new(ErrorKind::Unroutable, "publish"))?;
    if let Some(window) = kind.initial_window.filter(|_| queue.is_own) {
        nats::check_window(&nats::stream(name), window, once.window())?;
    }
    queue.check_priority(name, &message)?;
    queue.fail(Operation::Publish)?;
    let is_new = queue.keys.take(once, now);
    if is_new {
        queue.publish_after(&message, once.delay(), now);
    }
    Ok(match is_new {
        _ if !kind.reports_duplicates => Published::Unknown,
        true => Published::New,
        false => Published::Duplicate,
    })
}

pub(super) fn register_schedule(
    kind: &BrokerKind,
    store: &mut Store,
    RegisterSchedule { queue, key, checksum, now }: RegisterSchedule<'_>,
) -> Result<Registration> {
    let queue = store.queue(queue).map_err(|_| Error::new(ErrorKind::Unroutable, "publish"))?;
    let stored = queue.keys.schedules.entry(key.to_owned()).or_insert((checksum, now));
    if stored.0 != checksum || !kind.remembers_schedules {
        *stored = (checksum, now);
    }
    Ok(Registration { since: stored.1, fixed_window: kind.initial_window })
}

#[test]
fn new_keys_remove_the_expired_ones_and_keep_one_that_is_used_again() {
    use crate::clock::{Clock, SystemClock};

    let (mut keys, start, window) = (Keys::default(), SystemClock.now(), std::time::Duration::from_secs(1));
    assert!((0..100).all(|number| keys.take(&Once::new(number.to_string(), window), start)));
    assert!((90..100).all(|number| keys.take(&Once::new(number.to_string(), window), start + window)));
    assert_eq!((keys.ends.len(), keys.by_end.len()), (10, 10));
    assert!(!keys.take(&Once::new("90", window), start + window));
}
