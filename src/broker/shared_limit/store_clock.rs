//! Translates the times of a store to the local clock.

use std::time::{Duration, Instant};

use crate::clock::after;

/// The last time of a store, in microseconds, and the local time at that moment.
#[derive(Clone, Copy, Default)]
pub(super) struct StoreClock(Option<(i64, Instant)>);

impl StoreClock {
    /// Returns the local time at which the store has read `time` from its clock.
    ///
    /// Earlier replies predict it, so that a slow reply does not shift its slots onto those of other processes. The request
    /// and the reply bound it, which corrects any drift or jump.
    pub(super) fn translate(&mut self, time: i64, sent: Instant, received: Instant) -> Instant {
        let predicted = self.0.and_then(|(earlier, local)| {
            Some(after(local, Duration::from_micros(u64::try_from(time - earlier).ok()?)))
        });
        let local = predicted.filter(|predicted| (sent..=received).contains(predicted)).unwrap_or(received);
        self.0 = Some((time, local));
        local
    }
}
