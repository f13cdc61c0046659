//! Tells failures that stall a consumer from a bad message, and from a brief fault. Does no I/O.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::failing_key::FailingKey;
use super::streak::Streak;
use crate::clock::after;
use crate::consumer::running::RunningCall;
use crate::consumer::verdict::CallFailure;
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

/// The time in which a retry that is due must start here. Otherwise, another replica has it.
const RETRY_WAIT: Duration = Duration::from_secs(10);

/// The time for which failures count as going on, after the last retry was due.
const MEMORY: Duration = Duration::from_secs(90);

/// The failed calls of a consumer.
pub(in crate::consumer) struct FailedCalls {
    /// The time of the last ack, or else of the start.
    acked_at: Instant,
    has_acked: bool,
    run: Option<Run>,
    /// The error and the time of the last failure.
    last: Option<(Cause, Instant)>,
}

/// The failures since the last ack.
pub(super) struct Run {
    pub(super) streak: Streak,
    /// The time at which the last of the failed messages returns, or was dead-lettered.
    pub(super) due: Instant,
    calls: u32,
    wasted: Duration,
    /// The key of the last failure, if the broker holds back its later messages.
    key: Option<FailingKey>,
    /// The fingerprints of the first [`MESSAGES`] different messages that count.
    messages: SmallVec<u64, MESSAGES>,
}

impl Run {
    fn new(since: Instant) -> Self {
        Self {
            streak: Streak::new(since),
            due: since,
            calls: 0,
            wasted: Duration::ZERO,
            key: None,
            messages: SmallVec::new(),
        }
    }

    fn add(&mut self, message: &Message) {
        if self.messages.len() < MESSAGES {
            let fingerprint = message.as_retried().fingerprint();
            if !self.messages.contains(&fingerprint) {
                self.messages.push(fingerprint);
            }
        }
    }

    /// Returns true if several messages keep failing.
    pub(super) fn is_telling(&self) -> bool {
        self.messages.len() == MESSAGES
            && (self.calls >= CALLS || self.wasted >= WASTED)
            && after(self.streak.since, SPAN) <= self.streak.last_at
    }

    /// Returns true if a call that begins at this time continues the run.
    fn covers(&self, began: Instant) -> bool {
        began < after(self.due, MEMORY)
    }
}

impl FailedCalls {
    pub(super) fn new(now: Instant) -> Self {
        Self { acked_at: now, has_acked: false, run: None, last: None }
    }

    #[inline]
    pub(in crate::consumer) fn note_ack(&mut self, now: Instant) {
        self.acked_at = now;
        self.has_acked = true;
        self.run = None;
    }

    /// Records a call, whose message returns after `delay`. A batch is one call.
    pub(in crate::consumer) fn note_failure(
        &mut self,
        began: Instant,
        failure: &CallFailure,
        delay: Duration,
        now: Instant,
    ) {
        self.last = Some((failure.cause.clone(), now));
        self.run.take_if(|run| !run.covers(began));
        let since = failure.began(now).max(self.acked_at);
        let run = self.run.get_or_insert_with(|| Run::new(since));
        run.streak.extend(began, now);
        run.due = run.due.max(after(now, delay));
        run.calls = run.calls.saturating_add(1);
        run.wasted = run.wasted.saturating_add(run.streak.last_took);
    }

    /// Records a message of the call that has just failed.
    pub(in crate::consumer) fn note_failed_message(&mut self, message: &Message) {
        // The retries of old bad messages say nothing about new ones. They can be most of the calls, as for a dead webhook.
        if let Some(run) = self.run.as_mut().filter(|_| message.attempt() == 1 || !self.has_acked) {
            run.add(message);
        }
    }

    /// Records that the broker keeps the key of the last failed message waiting for its retry.
    pub(in crate::consumer) fn note_held_key(&mut self, key: &str, message: &Message, error: &Cause) {
        if let Some(run) = &mut self.run {
            run.key = Some(FailingKey::new(Some(key), message, error, run.streak));
        }
    }

    /// Returns a key that the broker holds for a retry, or whose retry may be among the `calls`.
    #[inline]
    pub(super) fn held_key(&self, calls: &[RunningCall], now: Instant) -> Option<&FailingKey> {
        let run = self.run.as_ref()?;
        run.key.as_ref().filter(|_| calls.first().map_or(now, |call| call.since) < after(run.due, RETRY_WAIT))
    }

    /// Returns the times at which the [held key](Self::held_key) and the [failures](Self::going_on) end, if no call begins.
    pub(super) fn ends(&self) -> impl Iterator<Item = Instant> {
        self.run.iter().flat_map(|run| [after(run.due, RETRY_WAIT), after(run.due, MEMORY)])
    }

    pub(super) fn acked_at(&self) -> Instant {
        self.acked_at
    }

    /// Returns the last error, unless the consumer has recovered from it long ago.
    pub(super) fn last_error(&self, now: Instant) -> Option<&Cause> {
        let (error, _) =
            self.last.as_ref().filter(|(_, at)| self.run.is_some() || now < after(*at, MEMORY))?;
        Some(error)
    }

    /// Returns the failures since the last ack, unless they have ended. `calls` has the oldest first.
    #[inline]
    pub(super) fn going_on(&self, calls: &[RunningCall], now: Instant) -> Option<&Run> {
        let run = self.run.as_ref()?;
        // A call that hangs until its timeout must not look like the end of the failures.
        let goes_on = run.covers(calls.first().map_or(now, |call| call.since));
        let has_recovered = calls.iter().any(|call| run.streak.is_outlasted_by(call.since, now));
        (goes_on && !has_recovered).then_some(run)
    }
}
