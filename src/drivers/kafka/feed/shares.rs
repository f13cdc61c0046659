//! Divides the prefetch of a consumer with keys among its partitions. Does no I/O.
//!
//! Records that wait for a busy key could fill the whole prefetch, and stop all other partitions. So each partition has
//! a reserve, even while it is empty. The rest is a common pool, so that one partition can still be read far ahead.

use super::partition::Room;
use super::token::Ownership;
use crate::source::PartitionLimits;

/// The room for the partitions of a source during one fetch.
pub(in crate::drivers::kafka) struct Shares {
    /// The reserve of each partition.
    reserve: Room,
    /// The free part of the common pool.
    pool: Room,
    /// True if a partition has records, but no room.
    pub(in crate::drivers::kafka) is_exhausted: bool,
}

impl Shares {
    pub(in crate::drivers::kafka) fn new(limits: PartitionLimits, partitions: usize) -> Self {
        let reserve = Room {
            records: limits.reserved_messages.div_ceil(partitions),
            bytes: limits.reserved_bytes.div_ceil(partitions),
        };
        let pool = Room { records: limits.pooled_messages, bytes: limits.pooled_bytes };
        Self { reserve, pool, is_exhausted: false }
    }

    /// Charges the pool for the records that a partition already has in flight.
    pub(in crate::drivers::kafka) fn count(&mut self, partition: &Ownership) {
        self.pool = self.pool.minus(partition.prefetched().minus(self.reserve));
    }

    pub(super) fn room_for(&self, partition: &Ownership) -> Room {
        let reserve = self.reserve.minus(partition.prefetched());
        // Each worker can get a record, however large the others are.
        let least = usize::from(!partition.has_waiting());
        Room {
            records: reserve.records.saturating_add(self.pool.records).max(least),
            bytes: reserve.bytes.saturating_add(self.pool.bytes).max(least),
        }
    }

    /// Charges the pool for further records of a partition.
    pub(super) fn spend(&mut self, partition: &Ownership, taken: Room) {
        let reserve = self.reserve.minus(partition.prefetched());
        self.pool = self.pool.minus(taken.minus(reserve));
    }
}
