//! Remembers when each unknown kind was first seen, so that its messages wait for a newer process for a limited time.

use std::mem::replace;
use std::time::{Duration, Instant};

use hashlink::LruCache;
use parking_lot::Mutex;

use super::error::HandlerError;
use super::routes::cut_kind;

const LOG: &str = "windlass::router";

/// The time for which the messages of an unknown kind are postponed.
const GRACE_PERIOD: Duration = Duration::from_secs(600);

/// The time without a message after which a kind is new again. Otherwise, a stray message or a rollback would take the
/// protection from the next deploy.
const FORGET_AFTER: Duration = Duration::from_secs(3_600);

const MINUTE: Duration = Duration::from_secs(60);

/// The number of kinds that are remembered. So many new kinds are no deploy, so further ones are not postponed.
const MAX_KINDS: usize = 10_000;

/// The number of kinds that are logged.
const MAX_LOGGED: usize = 100;

/// The unknown kinds of one router or typed queue. They are only in memory, so a restart begins their grace period again.
pub(crate) struct UnknownKinds {
    seen: Mutex<Seen>,
    /// The advice with which the warning ends.
    fix: &'static str,
}

/// The queue and the time at which a message of an unknown kind is seen.
pub(crate) struct Occurrence<'a> {
    pub(crate) queue: &'a str,
    pub(crate) now: Instant,
    /// False if the broker counts each delivery as an attempt.
    pub(crate) has_exact_attempts: bool,
}

struct Seen {
    /// The times of the first and of the last message of each kind.
    times: LruCache<Box<str>, (Instant, Instant)>,
    logged: usize,
}

impl Default for Seen {
    fn default() -> Self {
        Self { times: LruCache::new(MAX_KINDS), logged: 0 }
    }
}

impl Seen {
    /// Returns the time since the kind was first seen, and true if it is new and is worth a line in the log.
    fn note(&mut self, kind: &str, now: Instant) -> (Duration, bool) {
        let since = |time: Instant| now.saturating_duration_since(time);
        if let Some((first, last)) = self.times.get_mut(kind) {
            if since(replace(last, now)) >= FORGET_AFTER {
                *first = now;
            }
            return (since(*first), false);
        }
        // A kind may give up its place only after it has stayed away for longer than any postponed message.
        let is_in_use = |(_, (_, last)): (_, &(Instant, Instant))| since(*last) < GRACE_PERIOD;
        if self.times.len() == MAX_KINDS && self.times.iter().next().is_some_and(is_in_use) {
            return (GRACE_PERIOD, false);
        }
        self.times.insert(kind.into(), (now, now));
        self.logged = self.logged.saturating_add(1);
        (Duration::ZERO, self.logged <= MAX_LOGGED)
    }
}

impl UnknownKinds {
    pub(crate) fn new(fix: &'static str) -> Self {
        Self { seen: Mutex::default(), fix }
    }

    fn note(&self, kind: &str, now: Instant) -> (Duration, bool) {
        self.seen.lock().note(kind, now)
    }

    #[cfg(feature = "json")]
    pub(crate) fn ignore(&self, kind: &str, Occurrence { queue, now, .. }: Occurrence<'_>) {
        let kind = cut_kind(kind);
        if self.note(kind, now).1 {
            tracing::info!(
                target: LOG, queue, kind,
                "no route for this message kind, so its messages are acked and ignored"
            );
        }
    }

    /// Returns the error that postpones or dead-letters a message of this kind.
    pub(crate) fn refuse(&self, kind: &str, occurrence: Occurrence<'_>) -> HandlerError {
        let kind = cut_kind(kind);
        let (age, is_new) = self.note(kind, occurrence.now);
        if is_new {
            tracing::warn!(
                target: LOG, queue = occurrence.queue, kind,
                "no route for this message kind, so its messages are postponed for up to 10 minutes and then \
                 dead-lettered; {}",
                self.fix
            );
        }
        let delay = delay(age, occurrence.has_exact_attempts);
        HandlerError::UnknownKind {
            kind: kind.to_owned(),
            retry_after: (age < GRACE_PERIOD).then_some(delay),
        }
    }
}

/// Returns the delay for a kind of this age. There are few different ones, because RabbitMQ needs a queue for each.
///
/// Each redelivery is another chance to reach a newer process. But if each delivery is an attempt, that process takes
/// the redeliveries for failures. There, a message is postponed at most three times.
fn delay(age: Duration, has_exact_attempts: bool) -> Duration {
    match (has_exact_attempts, age.as_secs() / 60) {
        (true, 0) => MINUTE / 4,
        (true, _) | (false, 0) => MINUTE,
        (false, 1..5) => MINUTE * 4,
        (false, _) => MINUTE * 5,
    }
}

#[test]
fn the_memory_is_bounded_and_makes_room_for_later_kinds() {
    use crate::clock::{Clock, SystemClock};

    let (mut seen, now) = (Seen::default(), SystemClock.now());
    let logged = (0..2 * MAX_KINDS).filter(|number| seen.note(&number.to_string(), now).1).count();
    assert_eq!((logged, seen.times.len()), (MAX_LOGGED, MAX_KINDS));
    assert_eq!(seen.note("new", now + MINUTE).0, GRACE_PERIOD);
    assert_eq!(seen.note("7", now + MINUTE).0, MINUTE);
    assert_eq!(seen.note("new", now + 2 * GRACE_PERIOD).0, Duration::ZERO);
}
