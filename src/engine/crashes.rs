//! Helps the consumer to tell the crashes that a message causes from lost connections. Does no I/O.
//!
//! A broker raises the delivery count for both. So the engine writes the number of recently lost connections on each
//! message, and marks those that are ahead of a prime suspect in the buffer. [`crate::source::crashes`] has the terms and
//! the rules.

use std::time::{Duration, Instant};

use super::buffer::Buffer;
use crate::clock::after;
use crate::message::Message;

/// The time without a lost connection after which the earlier ones no longer explain a count.
const MEMORY: Duration = Duration::from_secs(3_600);

/// The recent lost connections of a source, and whether its buffer may have a prime suspect.
pub(super) struct CrashTracker {
    /// True once a copy has replaced a message with a [misleading](Self::is_misleading) count.
    pub(super) has_reset_count: bool,
    /// The driver's latest count of lost connections.
    lost: u64,
    /// That count before the recent losses.
    lost_earlier: u64,
    /// The time at which the count last changed.
    lost_at: Instant,
    /// Saves the search of the buffer for each delivery, while it is false.
    may_hold_prime_suspect: bool,
}

impl CrashTracker {
    pub(super) fn new(lost: u64, now: Instant) -> Self {
        Self { has_reset_count: false, lost, lost_earlier: lost, lost_at: now, may_hold_prime_suspect: false }
    }

    pub(super) fn note_lost_connections(&mut self, lost: u64, now: Instant) {
        if after(self.lost_at, MEMORY) <= now {
            self.lost_earlier = self.lost;
        }
        if lost != self.lost {
            self.lost = lost;
            self.lost_at = now;
        }
    }

    pub(super) fn note_fetch(&mut self, message: &mut Message) {
        let recent = self.lost.saturating_sub(self.lost_earlier);
        message.crash_facts_mut().lost_connections = recent.try_into().unwrap_or(u16::MAX);
        self.may_hold_prime_suspect |= message.is_prime_suspect();
    }

    pub(super) fn note_delivery<T>(&mut self, message: &mut Message, buffer: &Buffer<T>) {
        if self.may_hold_prime_suspect {
            self.may_hold_prime_suspect = buffer.prefetched().any(Message::is_prime_suspect);
            message.crash_facts_mut().precedes_prime_suspect = self.may_hold_prime_suspect;
        }
    }

    /// Returns true if lost connections have raised the count so far that the next process would take them for crashes.
    ///
    /// That process knows nothing of these connections, so one more lost delivery would make the message a prime suspect
    /// there. `fetch.rs` replaces such a message with a copy, whose count starts at 0.
    pub(super) fn is_misleading(&self, message: &Message) -> bool {
        message.unsettled_deliveries() >= Message::PRIME_SUSPECT - 1
            && message.crashes() < Message::SUSPICIOUS
    }
}
