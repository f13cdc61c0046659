//! Holds the dead letters of other queues while a run passes through a shared dead-letter queue.
//!
//! They are never copied to the end of the queue, because a copy lacks the origin that the broker has recorded.

use std::time::{Duration, Instant};

use futures::future::try_join_all;

use crate::clock::after;
use crate::error::Result;
use crate::source::{Delivery, MessageSource};

/// A run ends early when it holds this many.
const LIMIT: usize = 10_000;

pub(super) struct Neighbours {
    pub(super) held: Vec<Delivery>,
    renewed_at: Instant,
}

impl Neighbours {
    pub(super) fn new(now: Instant) -> Self {
        Self { held: Vec::new(), renewed_at: now }
    }

    pub(super) fn is_full(&self) -> bool {
        self.held.len() >= LIMIT
    }

    /// Renews all leases, once per `interval`.
    pub(super) async fn renew(
        &mut self,
        source: &dyn MessageSource,
        interval: Duration,
        now: Instant,
    ) -> Result<()> {
        if now < after(self.renewed_at, interval) {
            return Ok(());
        }
        self.renewed_at = now;
        try_join_all(self.held.iter().map(|delivery| source.extend(&delivery.receipt))).await.map(drop)
    }
}
