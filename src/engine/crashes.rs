//! Adds the facts to each message that tell its own crashes from other lost deliveries.

use std::time::{Duration, Instant};

use super::buffer::Buffer;
use crate::clock::after;
use crate::message::Message;

/// The time without a lost connection after which the earlier ones no longer explain a count.
const MEMORY: Duration = Duration::from_secs(3_600);

pub(super) struct CrashWatch {
    /// True once a copy has replaced a message with a [misleading](Self::is_misleading) count.
    pub(super) has_reset_count: bool,
    /// The driver's number of lost connections: the last one, and that before the recent losses.
    lost: u64,
    lost_earlier: u64,
    lost_at: Instant,
    may_hold_prime_suspect: bool,
}

impl CrashWatch {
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
    pub(super) fn is_misleading(&self, message: &Message) -> bool {
        message.unsettled_deliveries() >= Message::PRIME_SUSPECT - 1
            && message.crashes() < Message::SUSPICIOUS
    }
}
