//! Balances the assigned partitions of one consumed topic: which deliver next, and which are paused. Does no I/O.
//!
//! The partitions take turns in each fetch, within their [`Shares`] of the prefetch if the consumer has keys.
//!
//! They also share a memory limit. The client has one buffer for all topics, so there are two ways to stop a topic that
//! has enough. If its records are taken fast, the fetcher waits for a moment. Otherwise, it pauses the partitions that
//! have a backlog, and the others go on. A pause is costly: the client drops its records of that partition, and fetches
//! them again later.

use std::time::SystemTime;

use super::partition::{Budget, Flow, Ownership, Partition, Token};
use crate::drivers::kafka::names::ByPartition;
use crate::source::PartitionLimits;

/// The size of available records from which the fetcher waits.
const ENOUGH: usize = 2 << 20;

/// The sizes of a partition and of a topic from which they are paused, once the client has no more records.
const FULL_PARTITION: usize = 4 << 20;
const FULL_TOPIC: usize = 8 << 20;

/// The size of a partition or a topic from which it is paused at once.
const OVERFLOW: usize = 16 << 20;

/// The size from which a partition has a backlog.
const BACKLOG: usize = 32 << 10;

/// The partitions of a topic that the group has assigned to this process. The feed's `assignment` lock protects it.
#[derive(Default)]
pub(in crate::drivers::kafka) struct Assignment {
    pub(in crate::drivers::kafka) partitions: ByPartition<Partition>,
    /// True if the fetcher's wait for this topic to run low has timed out since the topic last ran out of records. The
    /// fetcher then no longer waits for it, and relies on pauses.
    pub(in crate::drivers::kafka) is_slow: bool,
    /// Rotates the partition that is served first.
    turn: usize,
}

impl Assignment {
    /// Returns the partition of a delivery that is not lost.
    pub(super) fn of(&mut self, token: &Token) -> Option<&mut Partition> {
        self.partitions.get_mut(&token.partition()).filter(|_| !token.is_lost())
    }

    /// Puts records of all partitions in flight. Returns true if that must be committed before they start.
    pub(super) fn take(
        &mut self,
        budget: &mut Budget,
        mut shares: Option<&mut Shares>,
        tokens: &mut Vec<Token>,
        now: SystemTime,
    ) -> bool {
        let prepared = self.partitions.values_mut().filter_map(|each| each.prepare(now).then_some(each));
        let (mut available, mut must_commit): (Vec<_>, _) = (prepared.collect(), false);
        if available.is_empty() || budget.records == 0 {
            return false;
        }
        self.turn = (self.turn + 1) % available.len();
        available.rotate_left(self.turn);
        while let Some(partition) = available.pop() {
            // An equal part of what is left, so that later partitions get what earlier ones have not used.
            let count = budget.records.div_ceil(available.len() + 1);
            must_commit |= match &mut shares {
                Some(shares) => take_share(partition, count, shares, budget, tokens),
                None => partition.take(count, budget, tokens),
            };
        }
        must_commit
    }

    pub(super) fn next_due(&self) -> Option<SystemTime> {
        self.partitions.values().filter_map(Partition::next_due).min()
    }

    fn available_bytes(&self) -> usize {
        self.partitions.values().map(Partition::available_bytes).sum()
    }

    /// Returns true if the fetcher should wait until the topic [runs low](Self::runs_low).
    pub(in crate::drivers::kafka) fn is_worth_waiting_for(&self) -> bool {
        !self.is_slow && self.available_bytes() >= ENOUGH
    }

    pub(in crate::drivers::kafka) fn runs_low(&self) -> bool {
        self.available_bytes() < ENOUGH / 2
    }

    /// Returns the partitions to pause, and those to resume. They resume at half of the limits.
    ///
    /// `is_drained` is true if the client has no records, so that a pause costs little.
    pub(in crate::drivers::kafka) fn update_pauses(&mut self, is_drained: bool) -> (Vec<i32>, Vec<i32>) {
        let (available, mut pause, mut resume) = (self.available_bytes(), Vec::new(), Vec::new());
        self.is_slow &= available > 0;
        // The records of a throttled partition can wait for long, so the others must not wait until those are taken.
        let has_supply =
            self.partitions.values().any(|each| !each.is_throttled && each.available_bytes() > 0);
        for (id, partition) in &mut self.partitions {
            let (own_limit, common_limit) = match partition.flow {
                Flow::Stopped => continue,
                Flow::Running if is_drained => (FULL_PARTITION, FULL_TOPIC),
                Flow::Running => (OVERFLOW, OVERFLOW),
                Flow::Paused => (FULL_PARTITION / 2, FULL_TOPIC / 2),
            };
            // The topic's limit pauses only busy partitions, so that one with few records keeps getting them.
            partition.is_busy = partition.is_busy && has_supply || partition.available_bytes() >= BACKLOG;
            // One large record that waits for its delay does not stop its partition.
            let is_full = partition.bytes() >= own_limit && partition.len() > 1
                || partition.is_busy && available >= common_limit;
            let flow = if is_full { Flow::Paused } else { Flow::Running };
            if std::mem::replace(&mut partition.flow, flow) != flow {
                if is_full { &mut pause } else { &mut resume }.push(*id);
            }
        }
        (pause, resume)
    }

    pub(in crate::drivers::kafka) fn is_committed(&self) -> bool {
        self.partitions.values().all(Partition::is_committed)
    }

    pub(super) fn close(&mut self) {
        self.partitions.values_mut().for_each(Partition::close);
    }
}

/// Like [`Partition::take`], within the share of the partition.
fn take_share(
    partition: &mut Partition,
    count: usize,
    shares: &mut Shares,
    budget: &mut Budget,
    tokens: &mut Vec<Token>,
) -> bool {
    let share = shares.budget_for(&partition.ownership);
    partition.is_throttled = share.records == 0 || share.bytes == 0;
    shares.is_exhausted |= partition.is_throttled;
    let allowed = Budget { records: share.records.min(budget.records), bytes: share.bytes.min(budget.bytes) };
    let mut left = allowed;
    let must_commit = partition.take(count, &mut left, tokens);
    let taken = allowed.minus(left);
    shares.spend(&partition.ownership, taken);
    *budget = budget.minus(taken);
    must_commit
}

/// Divides the prefetch of a consumer with keys among the partitions of its source. Built anew for each fetch.
///
/// Records that wait for a busy key could fill the whole prefetch, and stop all other partitions. So each partition has
/// a reserve, even while it is empty. The rest is a common pool, so that one partition can still be read far ahead.
pub(in crate::drivers::kafka) struct Shares {
    /// The reserve of each partition.
    reserve: Budget,
    /// The free part of the common pool.
    pool: Budget,
    /// True if a partition has records, but no room.
    pub(in crate::drivers::kafka) is_exhausted: bool,
}

impl Shares {
    pub(in crate::drivers::kafka) fn new(limits: PartitionLimits, partitions: usize) -> Self {
        let reserve = Budget {
            records: limits.reserved_messages.div_ceil(partitions),
            bytes: limits.reserved_bytes.div_ceil(partitions),
        };
        let pool = Budget { records: limits.pooled_messages, bytes: limits.pooled_bytes };
        Self { reserve, pool, is_exhausted: false }
    }

    /// Charges the pool for the records that a partition already has in flight.
    pub(in crate::drivers::kafka) fn count(&mut self, partition: &Ownership) {
        self.pool = self.pool.minus(partition.prefetched().minus(self.reserve));
    }

    /// Returns how much a partition may still deliver: the rest of its reserve, and the pool.
    fn budget_for(&self, partition: &Ownership) -> Budget {
        let reserve = self.reserve.minus(partition.prefetched());
        // Each worker can get a record, however large the others are.
        let least = usize::from(!partition.has_waiting());
        Budget {
            records: reserve.records.saturating_add(self.pool.records).max(least),
            bytes: reserve.bytes.saturating_add(self.pool.bytes).max(least),
        }
    }

    /// Charges the pool for further records of a partition.
    fn spend(&mut self, partition: &Ownership, taken: Budget) {
        let reserve = self.reserve.minus(partition.prefetched());
        self.pool = self.pool.minus(taken.minus(reserve));
    }
}
