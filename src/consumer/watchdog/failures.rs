//! Tells failures that stall a consumer from a bad message, and from a brief fault. Does no I/O.

use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::clock::after;
use crate::consumer::call_failure::CallFailure;
use crate::message::Message;
use crate::source::Cause;

/// The number of different messages that must fail.
const MESSAGES: usize = 3;

/// The number of failed calls, or else their total duration. A replica sees only its share of the calls, so a few quick
/// failures in a row happen to each service with occasional errors.
const CALLS: u32 = 10;
const WASTED: Duration = Duration::from_secs(30);

/// The time between the first failure and the last one. Another replica may take the retries after a brief fault, and
/// this one then sees no success.
const SPAN: Duration = Duration::from_secs(15);

/// The time for which failures count as going on, after the last retry was due.
const MEMORY: Duration = Duration::from_secs(90);

/// The failed calls of a consumer.
pub(in crate::consumer) struct Failures {
    /// The time of the last ack, or else of the start.
    acked_at: Instant,
    run: Option<Run>,
    /// The last error of each route. A consumer without a router has one route.
    errors: FxHashMap<usize, Cause>,
    last_route: usize,
}

/// The failures since the last ack.
struct Run {
    since: Instant,
    last_at: Instant,
    /// The run is over unless a call starts before this time.
    until: Instant,
    calls: u32,
    wasted: Duration,
    /// The fingerprints of the first [`MESSAGES`] different messages.
    messages: SmallVec<[u64; MESSAGES]>,
}

impl Run {
    fn new(since: Instant) -> Self {
        Self {
            since,
            last_at: since,
            until: since,
            calls: 0,
            wasted: Duration::ZERO,
            messages: SmallVec::new(),
        }
    }

    fn is_telling(&self) -> bool {
        self.messages.len() == MESSAGES
            && (self.calls >= CALLS || self.wasted >= WASTED)
            && after(self.since, SPAN) <= self.last_at
    }

    fn add(&mut self, message: &Message) {
        if self.messages.len() == MESSAGES {
            return;
        }
        // The retry of a message without an id has the id of this delivery.
        let fingerprint =
            if message.has_stored_id() { message.fingerprint() } else { message.as_sent().fingerprint() };
        if !self.messages.contains(&fingerprint) {
            self.messages.push(fingerprint);
        }
    }
}

/// A failed call. A batch counts as its first failed message, because one bad message can fail it all.
pub(in crate::consumer) struct FailedCall<'a> {
    pub(in crate::consumer) message: &'a Message,
    pub(in crate::consumer) route: usize,
    pub(in crate::consumer) failure: &'a CallFailure,
    pub(in crate::consumer) began: Instant,
    /// The time until the message returns.
    pub(in crate::consumer) delay: Duration,
}

impl Failures {
    pub(super) fn new(now: Instant) -> Self {
        Self { acked_at: now, run: None, errors: FxHashMap::default(), last_route: 0 }
    }

    #[inline]
    pub(in crate::consumer) fn note_ack(&mut self, now: Instant) {
        self.acked_at = now;
        self.run = None;
    }

    pub(in crate::consumer) fn note_failure(&mut self, call: FailedCall<'_>, now: Instant) {
        self.errors.insert(call.route, call.failure.cause.clone());
        self.last_route = call.route;
        self.run.take_if(|run| run.until <= call.began);
        let since = now.checked_sub(call.failure.hung_for).unwrap_or(now).max(self.acked_at);
        let run = self.run.get_or_insert_with(|| Run::new(since));
        run.calls = run.calls.saturating_add(1);
        run.wasted = run.wasted.saturating_add(now.saturating_duration_since(call.began));
        run.last_at = now;
        run.until = run.until.max(after(now, call.delay.saturating_add(MEMORY)));
        run.add(call.message);
    }

    pub(super) fn acked_at(&self) -> Instant {
        self.acked_at
    }

    pub(in crate::consumer) fn last_error(&self) -> Option<&Cause> {
        self.last_error_of(self.last_route)
    }

    pub(in crate::consumer) fn last_error_of(&self, route: usize) -> Option<&Cause> {
        self.errors.get(&route)
    }

    /// Returns the time since which several messages keep failing, and none is acked.
    ///
    /// `waiting_since` is the start of the oldest running call, or else the current time. A call that hangs until its timeout
    /// must not look like the end of the failures.
    #[inline]
    pub(super) fn all_fail_since(&self, waiting_since: Instant) -> Option<Instant> {
        self.run.as_ref().filter(|run| run.is_telling() && waiting_since < run.until).map(|run| run.since)
    }
}
