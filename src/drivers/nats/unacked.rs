//! Finds out what has become of the unacked messages of a consumer. Does no I/O.
//!
//! The server counts running messages, waiting retries and those of a killed process as one number. But a process that holds
//! a message renews it within its lease, and the server shows the time of the last delivery or renewal.

use std::time::{Duration, SystemTime};

use super::api::Consumer;
use crate::broker::backend::Part;

/// The time that the server gets to deliver a message again after its lease.
const MARGIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Unacked {
    /// Some may be in flight.
    Mixed,
    /// No process holds one, and an open pull gets none. So all wait for a retry.
    Delayed,
    /// No process holds one or asks for one. The next pull gets those that are due.
    Abandoned,
}

impl Unacked {
    pub(super) fn of(consumer: &Consumer) -> Self {
        let backoff = consumer.config.backoff.iter().map(|nanos| Duration::from_nanos(nanos.unsigned_abs()));
        let lease = backoff.fold(consumer.config.lease(), Duration::max);
        match consumer.since(consumer.delivered.last_active) {
            Some(silence) if silence > lease + MARGIN && !consumer.paused => {
                if consumer.num_waiting > 0 {
                    Self::Delayed
                } else {
                    Self::Abandoned
                }
            }
            _ => Self::Mixed,
        }
    }

    /// Returns the list to which the messages belong.
    pub(super) fn part(self) -> Part {
        match self {
            Self::Mixed => Part::InFlight,
            Self::Delayed => Part::Delayed,
            Self::Abandoned => Part::Ready,
        }
    }
}

impl Consumer {
    /// Returns the age of a time by the clock of the server.
    pub(super) fn since(&self, time: Option<SystemTime>) -> Option<Duration> {
        Some(self.ts?.duration_since(time?).unwrap_or_default())
    }
}
