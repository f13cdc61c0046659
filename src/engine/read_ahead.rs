//! Decides how many messages the engine fetches ahead of `receive`. Does no I/O.
//!
//! The number follows the measured [rate](ReceiveRate), so that a slow consumer leaves messages to others. On brokers that
//! count deliveries, a [cap](ReadAheadCap) lowers it further. `state.rs` combines both with the prefetch limits.
//!
//! If quick messages are followed by slow ones, a consumer has prefetched far too many. On the SQL brokers, Redis and
//! BullMQ, a consumer with several workers requeues this excess after 1 s, so that other consumers can help. On other
//! brokers, a requeue can use up an attempt or a delivery limit, so the excess waits for the usual buffer timeout of
//! `sweep.rs`.

use std::time::{Duration, Instant};

use crate::clock::after;

/// The largest number of messages to buffer.
pub(super) const MAX_AHEAD: usize = 1_000;

/// The number of messages that may be buffered for each ack since the last measurement.
const GROWTH: usize = 4;

/// The longest wait for messages that counts as latency of the broker. Only a longer wait lowers the measured rate.
const LONGEST_LAG: Duration = Duration::from_secs(1);

/// The number of messages in flight from which a program that has settled none is taken to collect a batch.
const COLLECTING_THRESHOLD: usize = 256;

/// The rate at which messages are received, expressed as the number that a consumer needs within `prefetch_time`.
pub(super) struct ReceiveRate {
    prefetch_time: Duration,
    /// That number, from the last measurement. It never exceeds [`MAX_AHEAD`].
    ahead: usize,
    /// The number of messages that were received since `measured_at`.
    received: usize,
    /// The number of acks since `measured_at`.
    acked: usize,
    measured_at: Instant,
    /// The time since which the consumer is held up by the broker.
    starved_since: Option<Instant>,
    /// The time at which the workers will be free again, if they are busy for as long as before.
    busy_until: Instant,
}

impl ReceiveRate {
    pub(super) fn new(prefetch_time: Duration, now: Instant) -> Self {
        Self {
            prefetch_time,
            ahead: 0,
            received: 0,
            acked: 0,
            measured_at: now,
            starved_since: None,
            busy_until: now,
        }
    }

    pub(super) fn set_prefetch_time(&mut self, prefetch_time: Duration) {
        self.prefetch_time = prefetch_time;
    }

    /// Returns the number of messages to buffer.
    pub(super) fn ahead(&self) -> usize {
        self.ahead
    }

    pub(super) fn measured_at(&self) -> Instant {
        self.measured_at
    }

    pub(super) fn count_received(&mut self) {
        self.received += 1;
    }

    pub(super) fn count_acked(&mut self) {
        self.acked += 1;
    }

    /// Forgets the measured rate, because the consumer has become much slower.
    pub(super) fn restart(&mut self, now: Instant) {
        *self = Self::new(self.prefetch_time, now);
    }

    /// Begins a wait for messages.
    pub(super) fn begin_wait(&mut self, now: Instant) {
        self.starved_since.get_or_insert(now);
    }

    /// Notes that the next messages are for a backlog, so that busy workers do not end a burst of them.
    pub(super) fn fill_backlog(&mut self, now: Instant) {
        self.busy_until = now;
    }

    /// Notes a fetch with messages. Ends a wait for them, and leaves up to [`LONGEST_LAG`] of it out of the measured rate.
    ///
    /// `is_short` is true if a receiver has waited, and the broker had all that was asked for. The rate is then measured at
    /// once, so that it grows with each round trip, also while other messages are in flight.
    pub(super) fn note_fetch(&mut self, now: Instant, is_short: bool) {
        let lag = self.lag(now);
        self.measured_at += lag.unwrap_or_default();
        if self.received > 0 && (lag.is_some() || is_short) {
            self.measure(now);
        }
        self.starved_since = None;
    }

    fn lag(&self, now: Instant) -> Option<Duration> {
        self.starved_since.map(|since| now.saturating_duration_since(since)).filter(|lag| *lag < LONGEST_LAG)
    }

    pub(super) fn measure_if_outdated(&mut self, now: Instant) {
        if after(self.measured_at, self.prefetch_time * 2) < now && self.lag(now).is_none() {
            self.measure(now);
        }
    }

    pub(super) fn measure(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.measured_at).max(Duration::from_micros(1));
        if self.received + self.acked > 0 {
            let busy = self.starved_since.unwrap_or(now).saturating_duration_since(self.measured_at);
            self.busy_until = self.busy_until.max(after(now, busy));
        }
        let needed = if elapsed < self.prefetch_time && self.received > 0 {
            self.needed_after_a_moment(elapsed, now)
        } else {
            self.needed_if_received_every(elapsed)
        };
        // Grows step by step, because even slow workers take their first messages at once. Acks prove more.
        let step = (self.ahead * 2 + 1).max(self.acked * GROWTH);
        self.ahead = (needed as usize).min(step).min(MAX_AHEAD);
        (self.received, self.acked, self.measured_at) = (0, 0, now);
    }

    fn needed_if_received_every(&self, period: Duration) -> f64 {
        self.received as f64 * self.prefetch_time.div_duration_f64(period)
    }

    /// Corrects a measurement that is shorter than `prefetch_time`, and so can be too high or too low.
    fn needed_after_a_moment(&self, elapsed: Duration, now: Instant) -> f64 {
        // Slow workers that finish together receive in a burst, which repeats only when they are free again.
        let period = elapsed.max(self.busy_until.saturating_duration_since(now));
        // One late worker would empty the buffer, which takes several round trips to grow again. So the old rate stands for
        // the rest of `prefetch_time`.
        let rest = 1.0 - elapsed.div_duration_f64(self.prefetch_time);
        self.needed_if_received_every(period).max(self.received as f64 + self.ahead as f64 * rest)
    }
}

/// Limits the read-ahead on brokers that count deliveries, where each message that waits too long loses an attempt.
///
/// The rate alone cannot show slow jobs: ten of them start within a moment, and end within a moment. So only deliveries
/// that have ended quickly raise the cap, and each slow one halves it. The value is `None` before the first settlement.
#[derive(Default)]
pub(super) struct ReadAheadCap(Option<usize>);

impl ReadAheadCap {
    pub(super) fn note_settlement(&mut self, was_quick: bool) {
        let before = self.0.unwrap_or(0);
        self.0 = Some(if was_quick { (before + GROWTH).min(MAX_AHEAD) } else { before / 2 });
    }

    /// Returns the number of messages that may be buffered. Before the first settlement, that is none, unless the program
    /// collects a large batch.
    pub(super) fn get(&self, in_flight: usize) -> usize {
        self.0.unwrap_or(in_flight.saturating_sub(COLLECTING_THRESHOLD))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::ReceiveRate;
    use crate::clock::{Clock, SystemClock};

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_rate_grows_in_steps_and_falls_at_once() {
        let mut now = SystemClock.now();
        let mut rate = ReceiveRate::new(SECOND, now);
        let found = [10, 10, 10, 10, 10, 2, 0].map(|received| {
            (0..received).for_each(|_| rate.count_received());
            now += SECOND;
            rate.measure(now);
            rate.ahead()
        });
        assert_eq!(found, [1, 3, 7, 10, 10, 2, 0]);
    }

    #[test]
    fn a_short_gap_lowers_the_rate_only_by_its_share() {
        let start = SystemClock.now();
        let mut rate = ReceiveRate { ahead: 1_000, ..ReceiveRate::new(SECOND, start) };
        let found = [SECOND / 8, SECOND * 9 / 8].map(|time| {
            rate.count_received();
            rate.measure(start + time);
            rate.ahead()
        });
        assert_eq!(found, [876, 1]);
    }

    #[test]
    fn acks_let_the_rate_grow_faster() {
        let mut now = SystemClock.now();
        let mut rate = ReceiveRate::new(SECOND, now);
        let found = [16, 64, 256, 1_000].map(|handled| {
            for _ in 0..handled {
                rate.count_received();
                rate.count_acked();
            }
            now += SECOND / 10;
            rate.measure(now);
            rate.ahead()
        });
        assert_eq!(found, [64, 256, 1_000, 1_000]);
    }

    #[test]
    fn a_burst_is_no_rate_after_the_workers_were_busy() {
        for (is_starved, ahead) in [(false, 16), (true, 64)] {
            let start = SystemClock.now();
            let mut rate = ReceiveRate::new(SECOND / 10, start);
            rate.count_received();
            if is_starved {
                rate.begin_wait(start);
            }
            rate.measure(start + SECOND * 2);
            rate.note_fetch(start + SECOND * 2, false);
            for _ in 0..16 {
                rate.count_acked();
                rate.count_received();
            }
            rate.measure(start + SECOND * 2 + SECOND / 1_000);
            assert_eq!(rate.ahead(), ahead);
        }
    }

    #[test]
    fn only_a_long_wait_for_the_broker_lowers_the_rate() {
        for (wait, ahead) in [(SECOND / 2, 1), (SECOND * 2, 0)] {
            let start = SystemClock.now();
            let mut rate = ReceiveRate::new(SECOND / 10, start);
            rate.count_received();
            rate.begin_wait(start);
            rate.note_fetch(start + wait, false);
            rate.measure_if_outdated(start + wait);
            assert_eq!(rate.ahead(), ahead);
        }
    }
}
