//! Derives the distance between the slots of a shared limit from its rate. A slot permits one call at a certain time.

use std::time::Duration;

/// The time for which a consumer holds slots in advance. It hides the round trip to the store.
const RESERVE: Duration = Duration::from_millis(100);

/// The time for which a call can wait for another limit, whose next free slot may be `Reservation::HORIZON` ahead.
const WAIT_FOR_OTHER: Duration = Duration::from_millis(300);

/// The settings of a limit in one process.
#[derive(Clone, Copy)]
pub(super) struct Spacing {
    calls: u32,
    period: Duration,
    /// The distance between two slots.
    pub(super) interval: Duration,
    /// The time by which a call may miss its slot.
    pub(super) tolerance: Duration,
    /// The number of calls that a burst adds.
    pub(super) extra: u32,
}

impl Spacing {
    pub(super) fn new(calls: u32, period: Duration) -> Self {
        Self::with_margin(calls, period, Duration::ZERO)
    }

    /// Spreads the calls over a slightly longer time than the period, so that late ones cannot crowd the next period.
    ///
    /// The margin is 4 % of the period, at least `least`, and at most 1 s.
    fn with_margin(calls: u32, period: Duration, least: Duration) -> Self {
        let margin = (period / 25).clamp(least, Duration::from_secs(1));
        let micros = (period + margin).as_micros().div_ceil(calls.into()).max(1);
        Self {
            calls,
            period,
            interval: Duration::from_micros(micros.try_into().unwrap_or(u64::MAX)),
            // On a busy machine, timers would miss a shorter time.
            tolerance: margin.max(Duration::from_millis(40)),
            extra: 0,
        }
    }

    pub(super) fn with_extra(self, extra: u32) -> Self {
        Self { extra, ..self }
    }

    /// Returns the spacing for calls that then wait for another limit.
    pub(super) fn before_other_limit(self) -> Self {
        Self::with_margin(self.calls, self.period, WAIT_FOR_OTHER).with_extra(self.extra)
    }

    /// Returns true if the period is so short that [`before_other_limit`](Self::before_other_limit) lowers the rate.
    pub(super) fn has_short_period(self) -> bool {
        self.tolerance < WAIT_FOR_OTHER
    }

    pub(super) fn interval_micros(self) -> i64 {
        self.interval.as_micros().try_into().unwrap_or(i64::MAX)
    }

    /// Returns the largest number of slots that are worth holding.
    pub(super) fn capacity(self) -> usize {
        let spaced = 1 + RESERVE.as_micros() / self.interval.as_micros();
        usize::try_from(spaced + u128::from(self.extra)).unwrap_or(usize::MAX)
    }
}
