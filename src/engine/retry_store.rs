//! The terms in which a driver stores retries that wait in the process.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The place in which a driver stores retries that wait in the process, as those of an ordered consumer do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RetryStore {
    /// There is none, so their attempts start again in the next process.
    None,
    /// In the attempt and a header of each message, through [`note_mark`](super::Driver::note_mark). This needs a broker
    /// that can change a message without settling it, or as it requeues it.
    Message,
    /// Beside each message, through [`note_retry`](super::Driver::note_retry) and
    /// [`noted_retry`](super::Driver::noted_retry). This needs a broker whose messages have positions.
    Position,
    /// In one value for the whole queue, through [`read_retry_marker`](super::Driver::read_retry_marker) and
    /// [`edit_retry_marker`](super::Driver::edit_retry_marker). The engine then recognizes a message by its content.
    Marker,
}

/// The next call for a message that has failed, and waits without a settlement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaitingRetry {
    /// The attempt of that call.
    pub attempt: u32,
    /// The end of its delay.
    pub due: SystemTime,
}

impl WaitingRetry {
    /// Returns `None` for a time that the system cannot represent.
    pub(crate) fn from_millis(attempt: u32, due: u64) -> Option<Self> {
        Some(Self { attempt, due: UNIX_EPOCH.checked_add(Duration::from_millis(due))? })
    }

    /// Returns the Unix time, rounded up so that no retry runs early.
    pub(crate) fn due_millis(self) -> u64 {
        let due = self.due.duration_since(UNIX_EPOCH).unwrap_or_default();
        due.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
    }
}
