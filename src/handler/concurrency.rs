use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

use super::HandlerError;
use crate::clock::Asleep;

/// Limits the number of calls at once, and the number of calls that wait.
pub(super) struct Limit {
    permits: Semaphore,
    max_waiting: usize,
    line: Mutex<VecDeque<Arc<Notify>>>,
}

impl Limit {
    pub(super) fn new(max: usize, max_waiting: usize) -> Self {
        let permits = Semaphore::new(max.clamp(1, Semaphore::MAX_PERMITS));
        Self { permits, max_waiting, line: Mutex::default() }
    }

    /// Waits for a permit. If the line is full, this call fails, or with `drop_oldest` the one that has waited longest.
    pub(super) async fn enter(&self, drop_oldest: bool) -> Result<SemaphorePermit<'_>, HandlerError> {
        if let Ok(permit) = self.permits.try_acquire() {
            return Ok(permit);
        }
        let place = self.join_line(drop_oldest)?;
        // The calls ahead may need a controlled clock to move.
        let _asleep = Asleep::begin();
        tokio::select! {
            biased;
            permit = self.permits.acquire() => permit.map_err(|_| HandlerError::NotRunning),
            () = place.dropped.notified() => Err(HandlerError::Dropped),
        }
    }

    fn join_line(&self, drop_oldest: bool) -> Result<Place<'_>, HandlerError> {
        let mut line = self.line();
        if line.len() >= self.max_waiting {
            let oldest = if drop_oldest { line.pop_front() } else { None };
            oldest.ok_or(HandlerError::BackpressureReject)?.notify_one();
        }
        let dropped = Arc::new(Notify::new());
        line.push_back(Arc::clone(&dropped));
        Ok(Place { limit: self, dropped })
    }

    fn line(&self) -> MutexGuard<'_, VecDeque<Arc<Notify>>> {
        self.line.lock()
    }
}

/// A place in the line. Dropping it leaves the line.
struct Place<'a> {
    limit: &'a Limit,
    dropped: Arc<Notify>,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.limit.line().retain(|other| !Arc::ptr_eq(other, &self.dropped));
    }
}
