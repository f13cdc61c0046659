//! Remembers failed calls of the driver, the backoff that follows from them, and which warnings were logged. Does no I/O.
//!
//! `Shared::record_failure` adds the failures, and `Engine::health` reports the recent ones.

use std::time::{Duration, Instant};

use crate::clock::after;
use crate::clock::backoff::Backoff;
use crate::error::warnings::{Alarm, WarningLimit};
use crate::error::{Error, ErrorKind};

/// The delay before a dead letter is offered again to a queue that refused it.
pub(super) const DEAD_LETTER_DELAY: Duration = Duration::from_secs(30);

/// The time for which `health` reports a failure, unless a later call succeeds. Must exceed [`DEAD_LETTER_DELAY`].
const FAULT_MEMORY: Duration = Duration::from_secs(60);

/// The pauses after failures in a row.
pub(super) const PAUSES: Backoff =
    Backoff::new(Duration::from_millis(50)).with_max(Duration::from_millis(3_200)).with_jitter(0.0);

/// A kind of call. Each kind fails and recovers by itself.
#[derive(Clone, Copy)]
pub(super) enum Call {
    Fetch,
    Settle,
    DeadLetter,
    Check,
}

impl Call {
    pub(super) const ALL: [Self; 4] = [Self::Fetch, Self::Settle, Self::DeadLetter, Self::Check];
}

/// Returns true if a call got no reply from the broker.
pub(super) fn is_unreachable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout)
}

/// The last error of one kind of call, and the number of failures since its last success.
pub(super) struct Fault {
    pub(super) error: Error,
    pub(super) in_a_row: u32,
    at: Instant,
}

/// The faults of a source.
#[derive(Default)]
pub(super) struct Recovery {
    /// Both arrays have one entry for each kind of [`Call`].
    faults: [Option<Fault>; Call::ALL.len()],
    alarms: [Alarm; Call::ALL.len()],
    /// The rate limit for the warning that a lost lease requeues later messages.
    pub(super) reordering_warnings: WarningLimit,
    /// The end of a pause, in which no message is fetched or received.
    pub(super) paused_until: Option<Instant>,
    /// The last time at which a retry began to wait in this process.
    pub(super) held_at: Option<Instant>,
    /// True after the warning that such retries have filled the prefetch, and stop the fetching.
    pub(super) has_warned_of_full_prefetch: bool,
    /// True after the warning that a delayed message has arrived early.
    pub(super) has_warned_of_early_delivery: bool,
    /// True after the warning that concurrent fetches have exceeded the prefetch limit.
    pub(super) has_warned_of_overshoot: bool,
    /// True after the error that the driver has panicked while it waited for messages.
    pub(super) has_logged_wait_panic: bool,
}

impl Recovery {
    pub(super) fn fault(&self, call: Call) -> Option<&Fault> {
        self.faults[call as usize].as_ref()
    }

    /// Returns the last error, unless it is old: another consumer may have settled the message since.
    pub(super) fn recent_error(&self, call: Call, now: Instant) -> Option<&Error> {
        self.fault(call).filter(|fault| now < after(fault.at, FAULT_MEMORY)).map(|fault| &fault.error)
    }

    /// Returns true if the failure that is about to be recorded must be logged: once for each run of failures, as soon
    /// as no other warning explains them.
    pub(super) fn take_warning(&mut self, call: Call, is_explained: bool, now: Instant) -> bool {
        if self.recent_error(call, now).is_none() {
            self.alarms[call as usize].clear();
        }
        !is_explained && self.alarms[call as usize].raise(now)
    }

    pub(super) fn succeed(&mut self, call: Call) {
        self.faults[call as usize] = None;
    }

    /// Records a failure. Returns the time for the next try.
    pub(super) fn fail(&mut self, call: Call, error: Error, now: Instant) -> Instant {
        let in_a_row = self.fault(call).map_or(1, |fault| fault.in_a_row.saturating_add(1));
        self.faults[call as usize] = Some(Fault { error, in_a_row, at: now });
        after(now, PAUSES.delay(in_a_row, 0))
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::{Call, FAULT_MEMORY, Recovery};
    use crate::clock::{Clock, SystemClock};
    use crate::error::{Error, ErrorKind};

    #[test]
    fn pauses_grow_until_the_same_kind_of_call_succeeds() {
        let (mut recovery, now) = (Recovery::default(), SystemClock.now());
        let pauses = [Call::Settle, Call::Settle, Call::DeadLetter, Call::Fetch].map(|succeeded| {
            recovery.succeed(succeeded);
            (recovery.fail(Call::Fetch, Error::new(ErrorKind::Refused, "test"), now) - now).as_millis()
        });
        assert_eq!(pauses, [50, 100, 200, 50]);
        assert!(recovery.recent_error(Call::Fetch, now).is_some());
        assert!(recovery.recent_error(Call::Fetch, now + FAULT_MEMORY).is_none());
    }
}
