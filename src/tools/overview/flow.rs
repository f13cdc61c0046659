//! Measures the traffic of a queue by the counters of its broker. Does no I/O.
//!
//! The tracker gives the [`Meter`] a reading at each count. Most brokers count settlements without saying which were acks, so
//! [`Traffic`] subtracts the retries and the dead letters. This is where each broker gets the counters:
//!
//! | broker | settlements | retries among them |
//! |---|---|---|
//! | RabbitMQ over `amqp://` | `message_stats` | publishes to its wait queues, while a consumer marks the queue as failing |
//! | PostgreSQL, SQLite | a row to which each source adds once a second | the same row |
//! | Redis 7 | the entries that were added, without those that remain | a key that each retry raises |
//! | BullMQ | the counter of job ids, without the jobs that remain | the last start of a delayed job, and the last event `failed` |
//! | NATS | the deliveries, without the unacked ones | those beyond the new messages of the stream |
//! | Kafka | the committed offsets | the end offsets of the retry topic |

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Counts;
use crate::broker::backend::{ReportedFlow, Retries, Totals};
use crate::clock::backoff::LONGEST_RETRY_PAUSE;

/// The time over which rates are measured, and after which a lack of progress is reported.
pub(super) const WINDOW: Duration = Duration::from_secs(60);

/// The shortest time that shows a rate. Some counters change only once a second.
pub(super) const SHORTEST: Duration = Duration::from_secs(2);

/// The time for which all readings are kept. Of the older ones, one a minute remains.
const DETAILED_MEMORY: Duration = Duration::from_secs(300);

/// The time for which readings are kept. It spans two rounds of retries, and the pause after them.
const MEMORY: Duration = LONGEST_RETRY_PAUSE.saturating_mul(2);

/// The time that failures must span. A single burst only leaves waiting retries.
const FAILING_SPAN: Duration = Duration::from_secs(45);

/// The number of different messages that must be failing. Fewer are bad messages, however often they are retried.
pub(super) const FAILING_MESSAGES: u64 = 3;

/// The messages that have passed through a queue, over the last minute. Both rates are approximate.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct Flow {
    /// New messages, including redriven ones.
    pub in_per_second: f64,
    /// Messages that have left the queue, with an ack or as dead letters. On RabbitMQ, a retry can count as out and in.
    pub out_per_second: f64,
    /// The dead letters among those. Only on PostgreSQL, SQLite and Redis, and in memory.
    pub dead_per_second: Option<f64>,
}

/// The broker's counters at one time, with the counts of the queue.
struct Reading {
    at: Instant,
    /// The counters as the broker has reported them.
    totals: Totals,
    sums: Sums,
    /// The messages that were ready, in flight or delayed.
    unfinished: u64,
    delayed: u64,
    dead_letters: Option<u64>,
}

/// The events since the first reading.
#[derive(Clone, Copy, Default)]
struct Sums {
    settled: u64,
    /// Counted by the broker, or else the number of readings that have found a new failure.
    retried: u64,
    /// The dead letters of which the broker has direct evidence, other than the length of the dead-letter queue.
    dead_lettered: u64,
    /// Messages that have left without a consumer: trimmed, deleted, or dropped as duplicates.
    removed: u64,
}

impl Reading {
    /// Returns the highest number of retries that this reading can have counted without their settlements, as before a
    /// commit on Kafka. A later reading mistakes those settlements for acks.
    fn most_half_counted(&self, later: &Self) -> u64 {
        // The brokers that count dead letters also count a retry together with its settlement.
        let has_one_record = self.totals.dead_lettered.is_some();
        if has_one_record { 0 } else { (self.unfinished - self.delayed).min(self.delayed.max(later.delayed)) }
    }

    /// Adds the events up to the next reading. Returns `None` if a counter has started again.
    fn sums_until(&self, next: &Totals, now: Instant) -> Option<Sums> {
        let mut sums = self.sums;
        let ended = next.settled.checked_sub(self.totals.settled)?;
        // If no consumer has moved, the messages that have left were trimmed or deleted.
        let mut is_removal = next.position.is_some() && next.position == self.totals.position;
        sums.dead_lettered +=
            next.dead_lettered.unwrap_or(0).checked_sub(self.totals.dead_lettered.unwrap_or(0))?;
        match (self.totals.retries, next.retries) {
            (
                Retries::Counted(before) | Retries::OrDelays(before),
                Retries::Counted(count) | Retries::OrDelays(count),
            ) => {
                sums.retried += count.checked_sub(before)?;
            }
            (_, Retries::Last(age)) => {
                // The broker measured a moment before each reading, so `SHORTEST` is a margin.
                let elapsed = now - self.at;
                let has_no_ack = next.quiet_for > Some(elapsed + SHORTEST);
                let has_failed = age.is_some_and(|age| age < elapsed);
                sums.retried += u64::from(has_failed);
                // With `Last`, `settled` has no retries. So without an ack, the messages were dead-lettered if one has
                // failed, and otherwise removed.
                sums.dead_lettered += if has_no_ack && has_failed { ended } else { 0 };
                is_removal = has_no_ack && !has_failed;
            }
            _ => {}
        }
        if is_removal {
            sums.removed += ended
        } else {
            sums.settled += ended
        }
        Some(sums)
    }
}

/// The difference between two readings.
pub(super) struct Traffic {
    pub(super) arrived: u64,
    pub(super) acked: u64,
    dead_lettered: u64,
    retried: u64,
    /// True if most of the acks may have been retries.
    pub(super) is_doubtful: bool,
}

impl Traffic {
    fn between(first: &Reading, last: &Reading) -> Self {
        let settled = last.sums.settled - first.sums.settled;
        let counted = last.sums.retried - first.sums.retried;
        let (dead_before, dead_now) = first.dead_letters.zip(last.dead_letters).unwrap_or_default();
        // `left` is the number of messages that have left the queue, with an ack or as dead letters.
        let (mut left, mut retried) = match last.totals.retries {
            Retries::Counted(_) => {
                // On Kafka, a redrive arrives like a retry.
                let retried = counted.saturating_sub(dead_before.saturating_sub(dead_now)).min(settled);
                (settled - retried, retried)
            }
            Retries::Last(_) => (settled, counted),
            Retries::OrDelays(_) | Retries::Uncounted => (settled, 0),
        };
        // Counters can lag or count too much. But each message that has left was there before, or has arrived since.
        if let Some((before, now)) = first.totals.published.zip(last.totals.published) {
            left = left.min((first.unfinished + now.saturating_sub(before)).saturating_sub(last.unfinished));
        }
        // Without a counter, each settlement that has removed no message was a retry. So were all, if nothing was acked.
        if last.totals.retries == Retries::Uncounted {
            if last.totals.quiet_for > Some(last.at - first.at + SHORTEST) {
                left = 0;
            }
            retried = settled - left;
        }
        let mut dead_lettered = last.sums.dead_lettered - first.sums.dead_lettered;
        if last.totals.dead_lettered.is_none() {
            dead_lettered = dead_lettered.max(dead_now.saturating_sub(dead_before));
        }
        dead_lettered = dead_lettered.min(left);
        let removed = last.sums.removed - first.sums.removed;
        // RabbitMQ does not count the messages that expire or are rejected.
        let published = first
            .totals
            .reported
            .zip(last.totals.reported)
            .map_or(0, |(before, now)| now.published.saturating_sub(before.published));
        Self {
            arrived: (left + removed + last.unfinished).saturating_sub(first.unfinished).max(published),
            acked: left - dead_lettered,
            dead_lettered,
            retried,
            is_doubtful: matches!(last.totals.retries, Retries::OrDelays(_)) && counted * 2 > settled
                || left <= first.most_half_counted(last),
        }
    }

    fn failures(&self) -> u64 {
        self.retried + self.dead_lettered
    }

    /// Returns true if over 90% of the settlements were failures. The rest allows for counters that are not read at the
    /// same moment.
    pub(super) fn is_mostly_failures(&self) -> bool {
        self.failures() > self.acked * 9
    }
}

/// The recent readings of one queue, oldest first. No counter decreases from one to the next, because `record` starts
/// over after a reset. The subtractions in [`Traffic::between`] rely on that.
#[derive(Default)]
pub(super) struct Meter(VecDeque<Reading>);

impl Meter {
    /// Adds a reading. Returns true if a consumer may have settled a message since the last one.
    pub(super) fn record(&mut self, totals: Totals, counts: &Counts, now: Instant) -> bool {
        let last = self.0.back();
        let sums = last.and_then(|last| last.sums_until(&totals, now));
        let has_moved = last.is_some_and(|last| {
            // A counter of retries can also grow with redrives and delays.
            // So only with `Retries::Last` is a retry a sure sign of a consumer.
            let is_sign = matches!(totals.retries, Retries::Last(_));
            last.totals.position != totals.position
                || sums.is_none_or(|sums| {
                    sums.settled > last.sums.settled || is_sign && sums.retried > last.sums.retried
                })
        });
        // An average over a long gap would pass old acks off as recent ones.
        if sums.is_none() || last.is_some_and(|last| now - last.at > 2 * WINDOW + SHORTEST) {
            self.0.clear();
        }
        self.forget_old_readings(now);
        self.0.push_back(Reading {
            at: now,
            totals,
            sums: sums.unwrap_or_default(),
            unfinished: counts.unfinished(),
            delayed: counts.delayed.value().unwrap_or(0),
            dead_letters: counts.dead_letters.value(),
        });
        has_moved
    }

    fn forget_old_readings(&mut self, now: Instant) {
        let mut last_kept = None;
        self.0.retain(|reading| {
            let age = now - reading.at;
            let is_spaced = last_kept.is_none_or(|last| reading.at - last >= WINDOW);
            let is_kept = age <= DETAILED_MEMORY || age <= MEMORY && is_spaced;
            if is_kept {
                last_kept = Some(reading.at);
            }
            is_kept
        });
    }

    /// Returns the readings at both ends of the last minute, or of as much of it as there is.
    fn window(&self) -> Option<(&Reading, &Reading)> {
        let last = self.0.back()?;
        let first = self.0.iter().rfind(|reading| last.at - reading.at >= WINDOW).or(self.0.front())?;
        Some((first, last))
    }

    /// Returns the rates of the broker itself, while the window is too short for its counters.
    fn reported(&self) -> Option<ReportedFlow> {
        let (first, last) = self.window()?;
        last.totals.reported.filter(|_| last.at - first.at < WINDOW / 2)
    }

    /// Returns the traffic of the last minute.
    pub(super) fn traffic(&self) -> Option<Traffic> {
        let (first, last) = self.window()?;
        if let Some(flow) = self.reported() {
            // These rates cannot tell an ack from a failure.
            let is_doubtful =
                last.totals.retries != Retries::Counted(0) || last.dead_letters > first.dead_letters;
            return Some(Traffic {
                arrived: flow.in_per_minute,
                acked: flow.out_per_minute,
                dead_lettered: 0,
                retried: flow.retries_per_minute,
                is_doubtful,
            });
        }
        (last.at - first.at >= SHORTEST).then(|| Traffic::between(first, last))
    }

    pub(super) fn flow(&self) -> Option<Flow> {
        let (first, last) = self.window()?;
        let traffic = self.traffic()?;
        let span = if self.reported().is_some() { WINDOW } else { last.at - first.at };
        Some(Flow {
            in_per_second: traffic.arrived as f64 / span.as_secs_f64(),
            out_per_second: (traffic.acked + traffic.dead_lettered) as f64 / span.as_secs_f64(),
            dead_per_second: last
                .totals
                .dead_lettered
                .map(|_| traffic.dead_lettered as f64 / span.as_secs_f64()),
        })
    }

    /// Returns true if nearly all handler calls fail. Goes back until the failures span `FAILING_SPAN` and
    /// `FAILING_MESSAGES`, and checks that nearly nothing else has happened since.
    pub(super) fn is_failing(&self) -> bool {
        let Some(last) = self.0.back() else { return false };
        let steps = self.0.iter().zip(self.0.iter().skip(1)).rev();
        let mut failed = steps.filter(|(before, after)| Traffic::between(before, after).failures() > 0);
        let Some((latest, after_latest)) = failed.next() else { return false };
        let pause = last.at - after_latest.at;
        // Retries can be far apart. Until the next one, only an ack or the end of the failed messages is a sign of recovery.
        let awaits_retries = pause <= LONGEST_RETRY_PAUSE
            && last.unfinished >= FAILING_MESSAGES
            && Traffic::between(after_latest, last).acked <= after_latest.most_half_counted(last);
        if pause > 2 * WINDOW && !awaits_retries {
            return false;
        }
        failed
            .filter(|(_, after)| latest.at - after.at >= FAILING_SPAN)
            .map(|(before, _)| Traffic::between(before, last))
            // No counter says which messages have failed. But each is still in the queue, or is a dead letter.
            .find(|traffic| {
                traffic.failures().min(last.unfinished + traffic.dead_lettered) >= FAILING_MESSAGES
            })
            .is_some_and(|traffic| traffic.is_mostly_failures())
    }
}
