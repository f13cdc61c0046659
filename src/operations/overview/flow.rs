//! Measures the traffic of a queue by the counters of its broker. Does no I/O.
//!
//! | broker | settlements | retries among them |
//! |---|---|---|
//! | RabbitMQ over `amqp://` | `message_stats` | publishes to its wait queues, while a consumer marks the queue as failing |
//! | PostgreSQL, SQLite | a row to which each source adds once a second | the same row |
//! | Redis 7 | the entries that were added, without those that remain | a key that each retry raises |
//! | BullMQ | the counter of job ids, without the jobs that remain | the last start of a delayed job |
//! | NATS | the deliveries, without the unacked ones | those beyond the new messages of the stream |
//! | Kafka | the committed offsets | the end offsets of the retry topic |

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Counts;
use crate::broker::{Retries, Totals};

/// The time over which rates are measured, and after which a lack of progress is reported.
pub(super) const WINDOW: Duration = Duration::from_secs(60);

/// The shortest time that shows a rate. Some counters change only once a second.
pub(super) const SHORTEST: Duration = Duration::from_secs(2);

/// The time for which readings are kept. It spans several retries of a suspected outage.
const MEMORY: Duration = Duration::from_secs(300);

/// The time that failures must span. A single burst only leaves waiting retries.
const FAILING_SPAN: Duration = Duration::from_secs(45);

/// The messages that have passed through a queue, over the last minute. Both rates are approximate.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct Flow {
    /// New messages, including redriven ones.
    pub in_per_second: f64,
    /// Messages that have left the queue, with an ack or as dead letters. On RabbitMQ, a retry can count as out and in.
    pub out_per_second: f64,
}

struct Reading {
    at: Instant,
    totals: Totals,
    /// Counted by the broker, or else the number of readings that have found a new retry.
    retried: u64,
    unfinished: u64,
    dead_letters: Option<u64>,
}

/// The difference between two readings.
#[derive(Default)]
pub(super) struct Traffic {
    arrived: u64,
    pub(super) acked: u64,
    dead_lettered: u64,
    retried: u64,
    /// True if most of the acks may have been retries.
    pub(super) is_doubtful: bool,
}

impl Traffic {
    fn between(first: &Reading, last: &Reading) -> Self {
        let settled = last.totals.settled - first.totals.settled;
        let counted = last.retried - first.retried;
        let (dead_before, dead_now) = first.dead_letters.zip(last.dead_letters).unwrap_or_default();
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
        if last.totals.quiet_for > Some(last.at - first.at + SHORTEST) {
            left = 0;
        }
        if last.totals.retries == Retries::Uncounted {
            retried = settled - left;
        }
        left = left.max(first.unfinished.saturating_sub(last.unfinished));
        let dead_lettered = dead_now.saturating_sub(dead_before).min(left);
        Self {
            arrived: (left + last.unfinished).saturating_sub(first.unfinished),
            // A message that has expired or was deleted has left without a settlement.
            acked: (left - dead_lettered).min(settled),
            dead_lettered,
            retried,
            is_doubtful: matches!(last.totals.retries, Retries::OrDelays(_)) && counted * 2 > settled,
        }
    }

    pub(super) fn failures(&self) -> u64 {
        self.retried + self.dead_lettered
    }

    /// Leaves room for counters that are not read at the same moment.
    pub(super) fn is_mostly_failures(&self) -> bool {
        self.failures() > self.acked * 9
    }
}

/// The recent readings of the counters of one queue, oldest first. No counter falls among them.
#[derive(Default)]
pub(super) struct Meter(VecDeque<Reading>);

impl Meter {
    /// Adds a reading. Returns false only if the counters show that nothing was settled since the last one.
    pub(super) fn record(&mut self, totals: Totals, counts: &Counts, now: Instant) -> bool {
        let last = self.0.back();
        let retried = match totals.retries {
            Retries::Counted(count) | Retries::OrDelays(count) => count,
            Retries::Last(age) => {
                last.map_or(0, |last| last.retried + u64::from(age.is_some_and(|age| age < now - last.at)))
            }
            Retries::Uncounted => 0,
        };
        let has_changed = last.is_some_and(|last| last.totals.settled != totals.settled);
        let has_retried =
            matches!(totals.retries, Retries::Last(_)) && last.is_some_and(|last| last.retried != retried);
        // An average over a long gap would pass old acks off as recent ones.
        if last.is_some_and(|last| {
            totals.settled < last.totals.settled
                || retried < last.retried
                || now - last.at > 2 * WINDOW + SHORTEST
        }) {
            self.0.clear();
        }
        self.0.retain(|reading| now - reading.at <= MEMORY);
        let unfinished = counts.unfinished();
        self.0.push_back(Reading { at: now, totals, retried, unfinished, dead_letters: counts.dead_letters });
        has_changed || has_retried
    }

    /// Returns the readings at both ends of the last minute, or of as much of it as there is.
    fn window(&self) -> Option<(&Reading, &Reading)> {
        let last = self.0.back()?;
        let first = self.0.iter().rfind(|reading| last.at - reading.at >= WINDOW).or(self.0.front())?;
        Some((first, last))
    }

    /// Returns the rates of the broker itself, while the window is too short for its counters.
    fn reported(&self) -> Option<(u64, u64)> {
        let (first, last) = self.window()?;
        last.totals.per_minute.filter(|_| last.at - first.at < WINDOW / 2)
    }

    /// Returns the traffic of the last minute.
    pub(super) fn traffic(&self) -> Option<Traffic> {
        let (first, last) = self.window()?;
        if let Some((arrived, acked)) = self.reported() {
            // These rates cannot tell an ack from a failure.
            let is_doubtful = last.retried > 0 || last.dead_letters > first.dead_letters;
            return Some(Traffic { arrived, acked, is_doubtful, ..Traffic::default() });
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
        })
    }

    /// Goes back until the failures span enough time, and returns true if nearly nothing else has happened since.
    pub(super) fn is_failing(&self) -> bool {
        let Some(last) = self.0.back() else { return false };
        let steps = self.0.iter().zip(self.0.iter().skip(1)).rev();
        let mut failed = steps.filter(|(before, after)| Traffic::between(before, after).failures() > 0);
        let Some((latest, _)) = failed.next().filter(|(_, after)| last.at - after.at <= 2 * WINDOW) else {
            return false;
        };
        failed
            .filter(|(_, after)| latest.at - after.at >= FAILING_SPAN)
            .map(|(before, _)| Traffic::between(before, last))
            .find(|traffic| traffic.failures() >= 3)
            .is_some_and(|traffic| traffic.is_mostly_failures())
    }
}
