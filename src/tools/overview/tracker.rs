//! Follows one queue from count to count, and reaches its verdict. Does no I/O.
//!
//! `record` updates how long each symptom has lasted, and `verdict` tests the symptoms in the order of their precedence.
//! Users alert on verdicts, so one that the numbers do not prove stays `Unknown`.

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use super::broker_history::Recent;
use super::flow::{FAILING_MESSAGES, Meter, SHORTEST, WINDOW};
use super::{Counts, QueueStatus, StuckReason, Verdict};
use crate::broker::backend::{Count, Totals};

/// The facts besides its counts on which the verdict about a queue depends.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Signs {
    /// The broker's counters, if it has any.
    pub(super) totals: Option<Totals>,
    /// Only RabbitMQ keeps a history.
    pub(super) recent: Option<Recent>,
    /// The age of the oldest message that waits for its key.
    pub(super) key_wait: Option<Duration>,
    /// The same, among the messages that wait behind a retry.
    pub(super) retry_wait: Option<Duration>,
    /// True if no consumer is expected, as for a dead-letter queue or a stream.
    pub(super) is_storage: bool,
    /// True for a queue with a TTL, which may delay its messages, or have lost its consumers.
    pub(super) may_be_timer: bool,
    pub(super) is_paused: bool,
    /// True for an outbox whose relay has failed to publish a message for over a minute.
    pub(super) has_unsent: bool,
    /// True if new dead letters can come from other queues.
    pub(super) shares_dead_letters: bool,
    /// True if nothing can be published with a delay, so that delayed messages are a sign of failures.
    pub(super) delays_are_retries: bool,
    /// The setting `Overview::stuck_after`.
    pub(super) stuck_after: Duration,
}

/// A pause between two counts is a gap if it is this many times as long as the one before.
const GAP: u32 = 5;

/// The result of one count.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    counts: Counts,
    signs: Signs,
}

/// The time for which a condition has held at each count.
#[derive(Default)]
struct Streak(Duration);

impl Streak {
    fn extend_if(&mut self, holds: bool, elapsed: Duration) {
        self.0 = if holds { self.0 + elapsed } else { Duration::ZERO };
    }
}

/// The growth of a queue, by the lowest count of each period. So neither a burst nor a count that wavers is growth.
#[derive(Default)]
struct Growth {
    /// The start of the current period, and its lowest count.
    current: Option<(Instant, u64)>,
    previous: Option<u64>,
    /// The number of periods in a row that were above the one before.
    rises: u32,
}

impl Growth {
    const PERIOD: Duration = Duration::from_secs(20);

    fn record(&mut self, count: u64, now: Instant) {
        if let Some((_, lowest)) = self.current.take_if(|(start, _)| now - *start >= Self::PERIOD) {
            let has_risen = self.previous.replace(lowest).is_some_and(|previous| lowest > previous);
            self.rises = if has_risen { self.rises.saturating_add(1) } else { 0 };
        }
        let (_, lowest) = self.current.get_or_insert((now, count));
        *lowest = count.min(*lowest);
    }

    /// Returns true if the queue has grown for three periods in a row, and has not shrunk since.
    fn is_steady(&self) -> bool {
        self.rises >= 3 && self.current.map(|(_, lowest)| lowest) >= self.previous
    }
}

/// The memory of one queue between its counts. A new one can judge a single count, with fewer verdicts.
#[derive(Default)]
pub(super) struct Tracker {
    last: Option<Sample>,
    meter: Meter,
    /// The time since the first count.
    watched: Duration,
    /// The time since the last gap in the counts, as while no page was open.
    observed: Streak,
    /// The time between the last two counts.
    interval: Duration,
    /// True if the last two counts differ by any sign of a settlement.
    has_moved: bool,
    /// The queue has had a backlog, and has shown no sign of a settlement.
    quiet: Streak,
    /// Like `quiet`, while messages were ready, and none was in flight.
    untouched: Streak,
    /// Like `quiet`, while messages were ready, and the counts have stayed the same.
    unchanged: Streak,
    /// The same message has been the oldest one that waits for its key.
    key_held: Streak,
    /// True if the last count has found another message behind a retry than the one before it, so its key is moving.
    is_new_retry: bool,
    growth: Growth,
}

impl Tracker {
    /// Records the counts of a status, and sets its flow and its verdict.
    pub(super) fn judge(&mut self, status: &mut QueueStatus, now: Instant) {
        let Ok(counts) = status.counts else { return };
        let sample = Sample { at: now, counts, signs: status.signs };
        self.record(sample);
        status.flow = self.meter.flow();
        status.verdict = self.verdict(&sample);
        status.is_measuring =
            matches!(status.verdict, Verdict::Unknown | Verdict::Delayed) && self.is_measuring(&sample);
        status.stuck = if let Verdict::Stuck(reason) = status.verdict { Some(reason) } else { None };
        let is_behind_retry = self.retry_wait(&sample).map(Verdict::KeyBlocked) == Some(status.verdict);
        status.blocked_key = status.retrying_key.clone().filter(|_| is_behind_retry);
        // Messages that expire or wait for a retry are no reason to promise an end.
        if status.stuck.is_some()
            && let Some(trend) = &mut status.trend
            && trend.gone_in.take().is_some()
        {
            trend.per_second = 0.0;
        }
    }

    fn record(&mut self, sample @ Sample { at, counts, signs }: Sample) {
        let has_settled = match signs.totals {
            Some(totals) => {
                let dead_letters =
                    if signs.shares_dead_letters { Count::Unknown } else { counts.dead_letters };
                self.meter.record(totals, &Counts { dead_letters, ..counts }, at)
            }
            None => {
                self.meter = Meter::default();
                false
            }
        };
        self.growth.record(if signs.delays_are_retries { counts.unfinished() } else { counts.backlog() }, at);
        let Some(last) = self.last.replace(sample) else { return };
        let elapsed = at - last.at;
        // Messages also leave when they expire. So these signs count only if the counters can miss a consumer.
        let has_lost_some = counts.backlog() < last.counts.backlog()
            || is_replaced(last.counts.oldest_unfinished, counts.oldest_unfinished, elapsed);
        self.has_moved = has_settled || has_lost_some && signs.totals.is_none_or(|totals| totals.is_partial);
        let is_quiet = !self.has_moved
            && last.counts.backlog().min(counts.backlog()) > 0
            && last.signs.totals.is_some() == signs.totals.is_some();
        // Time without a consumer does not count against the next one. It does not reset the streaks either, so a consumer
        // that keeps crashing is still reported.
        let attended = if last.counts.has_consumers == Some(false) { Duration::ZERO } else { elapsed };
        let is_same = counts.known_ready() == last.counts.known_ready()
            && counts.in_flight.value() == last.counts.in_flight.value();
        let is_key_held =
            last.signs.key_wait.is_some() && !is_replaced(last.signs.key_wait, signs.key_wait, elapsed);
        self.is_new_retry =
            last.signs.retry_wait.is_none() || is_replaced(last.signs.retry_wait, signs.retry_wait, elapsed);
        self.watched += elapsed;
        self.observed.extend_if(elapsed <= self.interval.max(SHORTEST) * GAP, elapsed);
        self.interval = elapsed;
        self.quiet.extend_if(is_quiet, attended);
        self.untouched
            .extend_if(is_quiet && counts.known_ready() > 0 && counts.in_flight.value() == Some(0), attended);
        self.unchanged.extend_if(is_quiet && counts.known_ready() > 0 && is_same, attended);
        self.key_held.extend_if(is_key_held, elapsed);
    }

    fn verdict(&self, sample @ Sample { counts, signs, .. }: &Sample) -> Verdict {
        if signs.is_storage {
            return Verdict::Storage;
        }
        // Between two fetches, a consumer can be invisible for a moment.
        if counts.backlog() > 0 && counts.has_consumers == Some(false) && !self.has_moved {
            return if signs.may_be_timer {
                Verdict::Unknown
            } else {
                Verdict::Stuck(StuckReason::NoConsumer)
            };
        }
        if signs.has_unsent {
            return Verdict::Stuck(StuckReason::Unsent);
        }
        let is_marked = signs.recent.is_some_and(|recent| recent.is_failing);
        if self.meter.is_failing() || is_marked && counts.unfinished() >= FAILING_MESSAGES {
            return Verdict::Stuck(StuckReason::Failing);
        }
        if signs.is_paused && counts.oldest >= Some(WINDOW) {
            return Verdict::Stuck(StuckReason::NoProgress);
        }
        let blocked_for = self.blocked_for(sample);
        // With nothing in flight, a blocked key explains why nothing is settled.
        let stall =
            self.stall(sample).filter(|_| blocked_for.is_none() || counts.in_flight.value() != Some(0));
        stall.or(blocked_for.map(Verdict::KeyBlocked)).unwrap_or_else(|| self.activity(sample))
    }

    /// Returns true if all calls could be failing or hanging, and the counts so far could not have shown it.
    fn is_measuring(&self, Sample { counts, signs, .. }: &Sample) -> bool {
        let is_early = match signs.totals {
            Some(_) => self.observed.0 < WINDOW,
            // Without counters, only waiting messages can show a fault.
            None => counts.unfinished() > 0 && self.observed.0 < Growth::PERIOD * 5,
        };
        let awaits_retries = counts.oldest_retry.is_some() && counts.unfinished() >= FAILING_MESSAGES;
        is_early || awaits_retries
    }

    /// Returns the time for which a message has waited for its key, if that key is blocked.
    fn blocked_for(&self, sample @ Sample { counts, signs, .. }: &Sample) -> Option<Duration> {
        // If other messages wait as long, the key is not the reason.
        if counts.known_ready() == 0 || counts.oldest >= Some(WINDOW) {
            return None;
        }
        // The backlog of a busy key is old, too. So without a retry at its head, only repeated counts show that it is blocked.
        // Nothing runs or moves, and a message is delayed, so the key is taken to wait for that one.
        let is_idle =
            counts.in_flight.value() == Some(0) && counts.delayed.value() > Some(0) && !self.has_moved;
        let held = signs.key_wait.filter(|wait| *wait >= WINDOW && (is_idle || self.key_held.0 >= WINDOW));
        self.retry_wait(sample).or(held)
    }

    /// Returns the wait of a message behind a retry, if that is at least `WINDOW`, and its key is not moving.
    fn retry_wait(&self, Sample { signs, .. }: &Sample) -> Option<Duration> {
        signs.retry_wait.filter(|wait| *wait >= WINDOW && !self.is_new_retry)
    }

    /// Returns a verdict if the queue has had a backlog for too long without progress.
    fn stall(&self, Sample { counts, signs, .. }: &Sample) -> Option<Verdict> {
        let stuck_after = signs.stuck_after.max(SHORTEST);
        let Some(totals) = signs.totals else {
            if self.untouched.0 >= stuck_after {
                return Some(Verdict::Stuck(StuckReason::NoProgress));
            }
            // The same counts can also be those of a queue whose consumers just keep up.
            if self.unchanged.0 >= WINDOW {
                return Some(Verdict::Unchanged(self.unchanged.0));
            }
            return self.growth.is_steady().then_some(Verdict::Growing);
        };
        // The broker can know about the time before the first count. That applies only if the queue has been quiet at every
        // count, and for no longer than its oldest message has existed.
        let earlier = totals.quiet_for.filter(|_| self.quiet.0 == self.watched && self.watched >= SHORTEST);
        let quiet = self.quiet.0.max(earlier.min(counts.oldest_unfinished).unwrap_or_default());
        let recorded = signs.recent.filter(|_| counts.backlog() > 0 && !self.has_moved);
        let quiet = quiet.max(recorded.map(|recent| recent.quiet_for).unwrap_or_default());
        if quiet >= stuck_after {
            return Some(Verdict::Stuck(StuckReason::NoProgress));
        }
        (quiet >= WINDOW).then_some(Verdict::NoAck(quiet))
    }

    /// Returns the verdict about a queue that shows no problem.
    fn activity(&self, Sample { counts, signs, .. }: &Sample) -> Verdict {
        let Some(traffic) = self.meter.traffic() else { return Verdict::Unknown };
        let is_doubtful = signs.recent.map_or(traffic.is_doubtful, |recent| !recent.succeeds);
        match (traffic.acked, counts.backlog(), counts.unfinished()) {
            _ if traffic.is_mostly_failures() || traffic.acked > 0 && is_doubtful => Verdict::Unknown,
            (1.., ..) => Verdict::Moving,
            (0, 0, 0) if !self.has_moved && traffic.arrived == 0 => Verdict::Idle,
            (0, 0, 1..) => Verdict::Delayed,
            _ => Verdict::Unknown,
        }
    }
}

/// Returns true if an age has grown too little to be that of the same message. Counting takes a moment, so it can lag.
fn is_replaced(before: Option<Duration>, now: Option<Duration>, elapsed: Duration) -> bool {
    before.zip(now).is_some_and(|(before, now)| {
        now.saturating_add(SHORTEST / 2) < before.saturating_add(elapsed * 4 / 5)
    })
}
