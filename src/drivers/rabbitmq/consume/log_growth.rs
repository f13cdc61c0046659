//! Notices that a message which waits in this process keeps a quorum queue from freeing its disk space. Does no I/O.
//!
//! Before RabbitMQ 4.3, such a queue truncates its log only up to the oldest message that is not acked.

use super::acks::Acks;

/// The size of the messages that must pass. A queue frees its log in segments, so less would not show on the disk.
const NOTABLE_BYTES: u64 = 256 << 20;

/// Follows the oldest unsettled delivery of a channel.
#[derive(Default)]
pub(super) struct LogGrowth {
    deliveries: u64,
    bytes: u64,
    /// The tag of that delivery, and the number of later messages that were acked before it became the oldest. An
    /// earlier message has kept those in the log, so they are subtracted.
    oldest: (u64, usize),
}

impl LogGrowth {
    pub(super) fn note_delivery(&mut self, size: usize) {
        self.deliveries += 1;
        self.bytes += size as u64;
    }

    /// Estimates the bytes that were acked behind the oldest message, from the average size of all deliveries. Returns
    /// them if they are many, and that message waits, as for a retry.
    ///
    /// A message on which a handler works holds the log, too, but that is healthy, and ends by itself.
    pub(super) fn check(&mut self, acks: &Acks) -> Option<u64> {
        let (tag, passed) = (*acks.unsettled.keys().next()?, acks.acks_since_oldest()?);
        if self.oldest.0 != tag {
            self.oldest = (tag, passed);
        }
        let bytes =
            (passed.saturating_sub(self.oldest.1) as u64).saturating_mul(self.bytes / self.deliveries.max(1));
        (bytes >= NOTABLE_BYTES && acks.waiting_up_to(tag) > 0).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::{Acks, LogGrowth};
    use crate::clock::{Clock, SystemClock};

    /// Returns a channel that holds the tags 1 and 2, after `count` messages of 1 MiB have passed them.
    fn passed_by(count: u64) -> (LogGrowth, Acks) {
        let (mut growth, mut acks) = (LogGrowth::default(), Acks::default());
        for tag in 1..=count + 2 {
            growth.note_delivery(1 << 20);
            acks.deliver(tag);
            growth.check(&acks);
            if tag > 2 {
                acks.ack(tag, SystemClock.now());
            }
        }
        (growth, acks)
    }

    #[test]
    fn a_waiting_message_is_reported_once_much_has_passed_it() {
        for (count, expected) in [(255, None), (256, Some(256 << 20))] {
            let (mut growth, acks) = passed_by(count);
            assert_eq!(growth.check(&acks), expected);
        }
    }

    #[test]
    fn neither_a_long_call_nor_the_next_message_of_its_key_is_reported() {
        let (mut growth, mut acks) = passed_by(1_000);
        acks.set_in_use(1, true);
        assert_eq!(growth.check(&acks), None);
        acks.ack(1, SystemClock.now());
        assert_eq!(growth.check(&acks), None);
    }
}
