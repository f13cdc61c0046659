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
    line: Mutex<VecDeque<Arc<Notify>>>,
}

impl Limit {
    pub(super) fn new(max: usize, max_waiting: usize) -> Self {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        Self { permits: Semaphore::new(max), max, max_waiting, line: Mutex::default() }
    }

    pub(super) fn settings(&self, drops_oldest: bool) -> Concurrency {
        Concurrency { max: self.max, max_waiting: self.max_waiting, drops_oldest }
    }

    /// Waits for a permit. If the line is full, this call fails, or with `drop_oldest` the one that has waited longest.
    ///
    /// `is_refused` is true if that has already happened to this call in the line of its consumer.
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
