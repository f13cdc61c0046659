//! Lets tasks outside of a consumer wait for a limit.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::refusal::LimitObstacle;
use super::slots::{Slot, Slots};
use super::{LOG, SharedLimit};
use crate::clock::Clock;
use crate::error::warnings::{WarningLimit, limited_warn};
use crate::error::{Escaped, Result};

/// The time without a slot after which a rival gets a warning, as it is a stall in a consumer.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// The tasks that wait in `acquire`. They get their slots in the order of their arrival, and the first one asks for all.
pub(super) struct Callers {
    /// The number of those without a slot.
    waiting: AtomicUsize,
    slots: Mutex<Slots>,
    rivals: WarningLimit,
}

impl Callers {
    pub(in crate::broker) fn new(slots: Slots) -> Self {
        Self { waiting: AtomicUsize::new(0), slots: Mutex::new(slots), rivals: WarningLimit::default() }
    }
}

/// Counts a task until it has its slot, or is cancelled.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SharedLimit {
    /// Waits until the limit allows one call, as in a loop over a stream.
    ///
    /// This takes a round trip to the store, which all tasks share that wait for this limit or a clone of it. Cancel safe,
    /// but the quota that this round trip has reserved may then go unused.
    ///
    /// # Errors
    ///
    /// The error of the store. No call is allowed then.
    pub async fn acquire(&self) -> Result<()> {
        let clock = &*self.0.store.clock();
        let mut expired = None;
        loop {
            let slot = self.next_slot(expired, clock).await?;
            if slot.start > clock.now() {
                clock.sleep_until(slot.start).await;
            }
            if clock.now() < slot.expires_at(self.0.spacing.tolerance) {
                return Ok(());
            }
            expired = Some(slot);
        }
    }

    /// Returns a slot before it begins, so that the next request overlaps with the wait for it.
    async fn next_slot(&self, expired: Option<Slot>, clock: &dyn Clock) -> Result<Slot> {
        let callers = &self.0.callers;
        let waiting = Waiting::new(&callers.waiting);
        let mut slots = callers.slots.lock().await;
        if let Some(slot) = expired {
            slots.put_back(slot);
        }
        loop {
            let now = clock.now();
            if let Some(slot) = slots.take(now) {
                // The next task must not ask for this one.
                drop(waiting);
                return Ok(slot);
            }
            if let Some(time) = slots.ask_again_at(now) {
                self.warn_about_rival(&slots, now);
                clock.sleep_until(time).await;
            }
            let calls = callers.waiting.load(Ordering::Relaxed).min(self.0.spacing.capacity());
            let request = slots.request(calls, clock.now());
            slots.add(&self.reserve(request, clock).await?);
        }
    }

    fn warn_about_rival(&self, slots: &Slots, now: Instant) {
        if let Some(obstacle @ LimitObstacle::Rival { since, .. }) = slots.obstacle(now)
            && now.saturating_duration_since(since) >= WARN_AFTER
        {
            limited_warn!(self.0.callers.rivals, now, target: LOG, "`acquire` is stalled: {}", Escaped(&obstacle));
        }
    }
}
