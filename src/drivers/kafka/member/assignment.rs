//! The partitions of a member: they take turns, and share a limit for their memory. Does no I/O.

use std::time::SystemTime;

use super::partition::{Partition, Room};
use super::token::Token;
use crate::drivers::kafka::offsets::ByPartition;

/// The size of available records from which the member polls only to stay in its group.
const ENOUGH: usize = 2 << 20;

/// The size from which a partition is paused. That is the last resort, because the client then drops its own buffer.
const TOO_MUCH: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Assignment {
    pub(super) partitions: ByPartition<Partition>,
    turn: usize,
}

impl Assignment {
    /// Returns the partition of a delivery that is not lost.
    pub(super) fn of(&mut self, token: &Token) -> Option<&mut Partition> {
        self.partitions.get_mut(&token.partition()).filter(|_| !token.is_lost())
    }

    /// Puts records of all partitions in flight. Returns true if that must be committed before they start.
    pub(super) fn take(&mut self, room: &mut Room, tokens: &mut Vec<Token>, now: SystemTime) -> bool {
        let prepared = self.partitions.values_mut().filter_map(|each| each.prepare(now).then_some(each));
        let (mut available, mut must_count): (Vec<_>, _) = (prepared.collect(), false);
        if available.is_empty() || room.records == 0 {
            return false;
        }
        self.turn = (self.turn + 1) % available.len();
        available.rotate_left(self.turn);
        while let Some(partition) = available.pop() {
            must_count |= partition.take(room.records.div_ceil(available.len() + 1), room, tokens);
        }
        must_count
    }

    pub(super) fn next_due(&self) -> Option<SystemTime> {
        self.partitions.values().filter_map(Partition::next_due).min()
    }

    fn available_bytes(&self) -> usize {
        self.partitions.values().map(Partition::available_bytes).sum()
    }

    pub(super) fn has_enough(&self) -> bool {
        self.available_bytes() >= ENOUGH
    }

    pub(super) fn runs_low(&self) -> bool {
        self.available_bytes() < ENOUGH / 2
    }

    /// Returns the partitions to pause, and those to resume. They resume at half of the limits.
    pub(super) fn update_pauses(&mut self) -> (Vec<i32>, Vec<i32>) {
        let (available, mut pause, mut resume) = (self.available_bytes(), Vec::new(), Vec::new());
        for (id, partition) in &mut self.partitions {
            let limit = if partition.is_paused { TOO_MUCH / 2 } else { TOO_MUCH };
            // One large record that waits for its delay does not stop its partition.
            let is_full = partition.bytes() >= limit && partition.len() > 1 || available >= limit * 4;
            if is_full != partition.is_paused {
                partition.is_paused = is_full;
                if is_full { &mut pause } else { &mut resume }.push(*id);
            }
        }
        (pause, resume)
    }

    pub(super) fn is_committed(&self) -> bool {
        self.partitions.values().all(Partition::is_committed)
    }

    pub(super) fn close(&mut self) {
        self.partitions.values_mut().for_each(Partition::close);
    }
}
