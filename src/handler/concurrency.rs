//! The concurrency limit of `WithPolicies`: a semaphore with a bounded queue of waiting calls.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

use super::HandlerError;
use crate::clock::Asleep;

/// The settings of a concurrency limit. A consumer also applies those of a route, before a message gets a worker.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct Concurrency {
    pub(crate) max: usize,
    pub(crate) max_waiting: usize,
    pub(crate) drops_oldest: bool,
}

/// Limits the number of calls at once, and the number of calls that wait.
pub(super) struct Limit {
    permits: Semaphore,
    max: usize,
    max_waiting: usize,
    /// The waiting calls, oldest first. Notifying one makes it fail with `Dropped`. The semaphore decides who runs next.
    waiters: Mutex<VecDeque<Arc<Notify>>>,
}

impl Limit {
    pub(super) fn new(max: usize, max_waiting: usize) -> Self {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        Self { permits: Semaphore::new(max), max, max_waiting, waiters: Mutex::default() }
    }

    pub(super) fn settings(&self, drops_oldest: bool) -> Concurrency {
        Concurrency { max: self.max, max_waiting: self.max_waiting, drops_oldest }
    }

    /// Waits for a permit. If too many calls wait, this call fails, or with `drop_oldest` the one that has waited longest.
    ///
    /// `is_refused` is true if that has already happened to this call in the queue that its consumer keeps for the route.
    pub(super) async fn enter(
        &self,
        drop_oldest: bool,
        is_refused: bool,
    ) -> Result<SemaphorePermit<'_>, HandlerError> {
        if is_refused {
            return Err(if drop_oldest { HandlerError::Dropped } else { HandlerError::BackpressureReject });
        }
        if let Ok(permit) = self.permits.try_acquire() {
            return Ok(permit);
        }
        let waiter = self.enqueue(drop_oldest)?;
        // The calls ahead may need a controlled clock to move.
        let _asleep = Asleep::begin();
        tokio::select! {
            biased;
            permit = self.permits.acquire() => permit.map_err(|_| HandlerError::NotRunning),
            () = waiter.dropped.notified() => Err(HandlerError::Dropped),
        }
    }

    fn enqueue(&self, drop_oldest: bool) -> Result<Waiter<'_>, HandlerError> {
        let mut waiters = self.waiters();
        if waiters.len() >= self.max_waiting {
            let oldest = if drop_oldest { waiters.pop_front() } else { None };
            oldest.ok_or(HandlerError::BackpressureReject)?.notify_one();
        }
        let dropped = Arc::new(Notify::new());
        waiters.push_back(Arc::clone(&dropped));
        Ok(Waiter { limit: self, dropped })
    }

    fn waiters(&self) -> MutexGuard<'_, VecDeque<Arc<Notify>>> {
        self.waiters.lock()
    }
}

/// A waiting call. Dropping it removes it from `waiters`.
struct Waiter<'a> {
    limit: &'a Limit,
    dropped: Arc<Notify>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.limit.waiters().retain(|other| !Arc::ptr_eq(other, &self.dropped));
    }
}
