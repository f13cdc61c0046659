//! Remembers the leases of one source, so that it does not take its own running messages again.
//!
//! The file has their ends by the wall clock, which jumps when a laptop wakes up. Renewals follow the monotonic clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use super::jobs::Jobs;
use crate::clock::after;

pub(super) struct InFlight {
    jobs: Arc<Jobs>,
    length: Duration,
    /// The leases by the numbers of their messages.
    leases: FxHashMap<i64, Lease>,
    next_cleanup: Option<Instant>,
}

#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) delivery: i64,
    /// The `ends_at` that this source has written. Another value shows that an operator has ended the lease.
    pub(super) stored_end: i64,
    pub(super) end: Instant,
}

impl InFlight {
    pub(super) fn new(jobs: Arc<Jobs>, length: Duration) -> Self {
        Self { jobs, length, leases: FxHashMap::default(), next_cleanup: None }
    }

    pub(super) fn insert(&mut self, number: i64, lease: Lease) {
        self.leases.insert(number, lease);
    }

    pub(super) fn remove(&mut self, number: i64) {
        self.leases.remove(&number);
    }

    /// Returns the lease of a message with its real end, unless that has passed.
    pub(super) fn get(&self, number: i64, now: Instant) -> Option<Lease> {
        let lease = self.leases.get(&number)?;
        let end = self.jobs.lock_waits().prolong(lease.end, self.length);
        (now < end).then_some(Lease { end, ..*lease })
    }

    /// Forgets the leases that have ended without a settlement.
    pub(super) fn clean_up(&mut self, now: Instant) {
        if self.next_cleanup.is_none_or(|due| due <= now) {
            self.next_cleanup = Some(after(now, self.length));
            let waits = self.jobs.lock_waits();
            self.leases.retain(|_, lease| now < waits.prolong(lease.end, self.length));
        }
    }
}
