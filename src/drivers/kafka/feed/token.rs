//! Ties a delivery to the time in which this member owns its partition.

use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};

use uuid::Uuid;

use super::{Feed, Room, stale};
use crate::drivers::kafka::message::Stored;
use crate::drivers::kafka::names::{Role, Topic};
use crate::engine::WaitingRetry;
use crate::error::Result;
use crate::message::Message;

/// One assignment of a partition. If the partition returns, it gets another one.
///
/// After [`revoke`](Self::revoke), no delivery comes into use. So a rebalance can wait for the others.
pub(in crate::drivers::kafka) struct Ownership {
    pub(super) feed: Weak<Feed>,
    pub(super) role: Role,
    pub(in crate::drivers::kafka) partition: i32,
    is_revoked: AtomicBool,
    is_lost: AtomicBool,
    in_use: AtomicUsize,
    /// The deliveries that count toward the [share](super::shares) of the partition, and their size.
    prefetched: AtomicUsize,
    prefetched_bytes: AtomicUsize,
}

impl Ownership {
    pub(super) fn new(feed: Weak<Feed>, role: Role, partition: i32) -> Arc<Self> {
        Arc::new(Self {
            feed,
            role,
            partition,
            is_revoked: false.into(),
            is_lost: false.into(),
            in_use: 0.into(),
            prefetched: 0.into(),
            prefetched_bytes: 0.into(),
        })
    }

    pub(in crate::drivers::kafka) fn revoke(&self) {
        self.is_revoked.store(true, SeqCst);
    }

    pub(super) fn lose(&self) {
        self.revoke();
        self.is_lost.store(true, SeqCst);
    }

    pub(in crate::drivers::kafka) fn is_revoked(&self) -> bool {
        self.is_revoked.load(SeqCst)
    }

    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(SeqCst)
    }

    pub(super) fn prefetched(&self) -> Room {
        Room { records: self.prefetched.load(SeqCst), bytes: self.prefetched_bytes.load(SeqCst) }
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.prefetched.load(SeqCst) > self.in_use.load(SeqCst)
    }

    pub(in crate::drivers::kafka) fn is_in_use(&self) -> bool {
        self.in_use.load(SeqCst) > 0 && !self.is_lost()
    }
}

/// An unfinished record.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) stored: Stored,
    /// The offset of the record, after those that compaction and transactions have left empty. They finish with it.
    pub(super) offsets: Range<i64>,
    pub(super) crashes: u8,
}

impl Entry {
    pub(super) fn offset(&self) -> i64 {
        self.offsets.end - 1
    }
}

/// One delivery of a record.
#[derive(Clone)]
pub(in crate::drivers::kafka) struct Token(Arc<Delivery>);

struct Delivery {
    ownership: Arc<Ownership>,
    entry: Entry,
    /// The retry that an earlier delivery has left.
    retry: Option<WaitingRetry>,
    is_in_use: AtomicBool,
    is_settled: AtomicBool,
    /// The size with which the delivery counts as prefetched, or 0.
    prefetched_bytes: AtomicUsize,
}

impl Token {
    pub(super) fn new(ownership: &Arc<Ownership>, entry: Entry, retry: Option<WaitingRetry>) -> Self {
        let ownership = Arc::clone(ownership);
        Self(Arc::new(Delivery {
            ownership,
            entry,
            retry,
            is_in_use: false.into(),
            is_settled: false.into(),
            prefetched_bytes: 0.into(),
        }))
    }

    /// Returns the record at the first call. The engine can repeat an action, or requeue after an unknown outcome.
    pub(super) fn settle(&self) -> Option<&Entry> {
        (!self.0.is_settled.swap(true, SeqCst)).then_some(&self.0.entry)
    }

    pub(in crate::drivers::kafka) fn message(&self, topic: &Topic) -> Message {
        self.0.entry.stored.message(topic).with_unsettled_deliveries(self.0.entry.crashes.into())
    }

    pub(super) fn offset(&self) -> i64 {
        self.0.entry.offset()
    }

    pub(in crate::drivers::kafka) fn retry(&self) -> Option<WaitingRetry> {
        self.0.retry
    }

    /// Counts a new delivery toward the share of its partition.
    pub(in crate::drivers::kafka) fn enter_prefetch(&self, message: &Message) {
        let bytes = message.size().max(1);
        self.0.prefetched_bytes.store(bytes, SeqCst);
        self.0.ownership.prefetched.fetch_add(1, SeqCst);
        self.0.ownership.prefetched_bytes.fetch_add(bytes, SeqCst);
    }

    pub(in crate::drivers::kafka) fn leave_prefetch(&self) {
        self.0.leave_prefetch();
    }

    /// Returns the feed of a delivery that is not lost.
    pub(in crate::drivers::kafka) fn feed(&self) -> Result<Arc<Feed>> {
        self.0.ownership.feed.upgrade().filter(|_| !self.is_lost()).ok_or_else(stale)
    }

    pub(crate) fn identity(&self) -> Uuid {
        self.0.entry.stored.identity
    }

    pub(in crate::drivers::kafka) fn role(&self) -> Role {
        self.0.ownership.role
    }

    pub(crate) fn partition(&self) -> i32 {
        self.0.ownership.partition
    }

    /// Returns true if both deliveries belong to the same assignment of a partition.
    pub(crate) fn has_same_owner(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0.ownership, &other.0.ownership)
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.0.ownership.is_lost()
    }

    pub(crate) fn set_in_use(&self, in_use: bool) -> bool {
        // Counts first, so that a rebalance either sees this delivery, or is seen here.
        self.0.count(in_use);
        let is_revoked = self.0.ownership.is_revoked();
        if is_revoked {
            self.0.count(false);
        }
        !is_revoked
    }
}

impl Delivery {
    fn leave_prefetch(&self) {
        if let bytes @ 1.. = self.prefetched_bytes.swap(0, SeqCst) {
            self.ownership.prefetched.fetch_sub(1, SeqCst);
            self.ownership.prefetched_bytes.fetch_sub(bytes, SeqCst);
        }
    }

    fn count(&self, in_use: bool) {
        match (self.is_in_use.swap(in_use, SeqCst), in_use) {
            (false, true) => self.ownership.in_use.fetch_add(1, SeqCst),
            (true, false) => self.ownership.in_use.fetch_sub(1, SeqCst),
            _ => return,
        };
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.count(false);
        self.leave_prefetch();
    }
}
