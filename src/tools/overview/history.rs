//! Remembers the counts of each queue, for its trend and its charts. Does no I/O.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::time::{Duration, Instant};

use super::flow::{SHORTEST, WINDOW};
use super::tracker::Tracker;
use super::{Counts, QueueStatus};
use crate::clock::after;

/// The time for which counts are remembered.
pub(crate) const HISTORY: Duration = Duration::from_secs(15 * 60);

/// The counts of each time, oldest first. `None` if they were unknown.
pub(crate) type History = VecDeque<(Instant, Option<Counts>)>;

/// The change of a [backlog](Counts::backlog) over the last minute.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct Trend {
    /// The growth in messages per second. Negative if the backlog shrinks, and 0 if it only wavers.
    pub per_second: f64,
    /// The time after which the backlog is gone at this rate. `None` unless it shrinks.
    pub gone_in: Option<Duration>,
}

impl Trend {
    /// Fits a line through the samples by least squares, because single counts jump with each batch. Each sample has its
    /// age, newest first.
    fn of(samples: &[(Duration, Counts)]) -> Option<Self> {
        let ((span, _), (_, latest)) =
            (samples.last().filter(|(span, _)| *span >= SHORTEST)?, samples.first()?);
        let points = || samples.iter().map(|(age, counts)| (-age.as_secs_f64(), counts.backlog() as f64));
        let mean =
            |value: &dyn Fn((f64, f64)) -> f64| points().map(value).sum::<f64>() / samples.len() as f64;
        let (time, backlog) = (mean(&|(x, _)| x), mean(&|(_, y)| y));
        let slope = mean(&|(x, y)| (x - time) * (y - backlog)) / mean(&|(x, _)| (x - time).powi(2));
        let noise = mean(&|(x, y)| (y - backlog - slope * (x - time)).powi(2)).sqrt();
        // The change must be about a whole message, and twice the standard deviation around the line.
        let is_clear = slope.abs() * span.as_secs_f64() > (2.0 * noise).max(0.9) && latest.backlog() > 0;
        let per_second = if is_clear { slope } else { 0.0 };
        let gone_in = Duration::try_from_secs_f64(latest.backlog() as f64 / -per_second)
            .ok()
            .filter(|_| per_second < 0.0);
        Some(Self { per_second, gone_in })
    }
}

/// The history and the tracker of each queue, by its name and its group.
#[derive(Default)]
pub(super) struct Histories(HashMap<(String, Option<String>), (History, Tracker)>);

impl fmt::Debug for Histories {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Histories {
    /// Adds the counts of the queues, and completes their statuses. Forgets all other queues.
    pub(super) fn record(&mut self, statuses: &mut [QueueStatus], now: Instant) {
        let mut earlier = std::mem::take(&mut self.0);
        for status in statuses {
            let key = (status.queue.clone(), status.group.clone());
            let (mut history, mut tracker) = earlier.remove(&key).unwrap_or_default();
            add(&mut history, status.counts.as_ref().ok().copied(), now);
            status.trend = Trend::of(&recent(&history, now));
            tracker.judge(status, now);
            self.0.insert(key, (history, tracker));
        }
    }

    /// Notes that no queue could be counted.
    pub(super) fn record_outage(&mut self, now: Instant) {
        self.0.values_mut().for_each(|(history, _)| add(history, None, now));
    }

    #[cfg(feature = "dashboard")]
    pub(super) fn of(&self, status: &QueueStatus) -> Option<&History> {
        self.0.get(&(status.queue.clone(), status.group.clone())).map(|(history, _)| history)
    }
}

/// Appends counts, and forgets those that are older than [`HISTORY`].
pub(super) fn add(history: &mut History, counts: Option<Counts>, now: Instant) {
    history.drain(..history.partition_point(|(time, _)| after(*time, HISTORY) < now));
    history.push_back((now, counts));
}

/// Returns the latest counts with their ages, newest first, until they span the window or have a gap.
fn recent(history: &History, now: Instant) -> Vec<(Duration, Counts)> {
    let mut samples: Vec<_> =
        history.iter().rev().map_while(|(time, counts)| Some((now - *time, (*counts)?))).collect();
    samples.truncate(samples.partition_point(|(age, _)| *age < WINDOW) + 1);
    samples
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Counts, Trend};
    use crate::broker::backend::Count;

    /// Returns a sample for every 10 s of a minute. `ready` gets the seconds since its start.
    fn minute(ready: fn(u64) -> u64) -> Vec<(Duration, Counts)> {
        (0..=60)
            .step_by(10)
            .map(|age| {
                (
                    Duration::from_secs(age),
                    Counts { ready: Count::Exact(ready(60 - age)), ..Counts::default() },
                )
            })
            .collect()
    }

    #[test]
    fn a_trend_ignores_a_backlog_that_only_wavers() {
        let trend = |ready: fn(u64) -> u64| Trend::of(&minute(ready)).unwrap();
        assert_eq!(
            trend(|time| 900 - 5 * time),
            Trend { per_second: -5.0, gone_in: Some(Duration::from_secs(120)) }
        );
        assert_eq!(trend(|time| 2 * time), Trend { per_second: 2.0, gone_in: None });
        for steady in [|_| 7, |time| 100 + time % 30, |time| 60 - time] {
            assert_eq!(trend(steady), Trend { per_second: 0.0, gone_in: None });
        }
        assert_eq!(Trend::of(&minute(|time| time)[..1]), None);
    }
}
