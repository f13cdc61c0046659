//! Spaces out the calls of a `receive` that keeps failing, and logs its errors.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use super::LOG;
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, after};
use crate::error::warnings::{WarningLimit, limited_warn};
use crate::error::{Chain, Error, Escaped, Result};
use crate::source::{Health, MessageSource};

const PAUSES: Backoff =
    Backoff::new(Duration::from_millis(100)).with_max(Duration::from_secs(5)).with_jitter(0.0);

/// The transient errors of one source since its last message.
pub(super) struct Failures {
    queue: String,
    clock: Arc<dyn Clock>,
    last_pause: Mutex<Option<Pause>>,
    warnings: WarningLimit,
}

struct Pause {
    /// Counts from 1. Workers that fail together cause one pause.
    number: u32,
    end: Instant,
    error: Error,
}

impl Failures {
    pub(super) fn new(source: &dyn MessageSource) -> Self {
        Self {
            queue: source.queue_name().into(),
            clock: source.clock(),
            last_pause: Mutex::default(),
            warnings: WarningLimit::default(),
        }
    }

    /// Receives after the current pause.
    pub(super) async fn pace<'a, T>(&self, receive: impl FnOnce() -> BoxFuture<'a, Result<T>>) -> Result<T> {
        let end = self.lock().as_ref().map(|pause| pause.end).filter(|end| self.clock.now() < *end);
        if let Some(end) = end {
            self.clock.sleep_until(end).await;
        }
        let received = receive().await;
        match &received {
            Err(error) if error.is_transient() => self.begin_pause(error),
            _ => *self.lock() = None,
        }
        received
    }

    /// Returns `NotReady` during a pause, up to the moment of the next call.
    pub(super) fn health(&self) -> Health {
        match &*self.lock() {
            Some(Pause { end, error, .. }) if self.clock.now() <= *end => {
                Health::NotReady { reason: Chain(error).to_string() }
            }
            _ => Health::Ready,
        }
    }

    fn begin_pause(&self, error: &Error) {
        let now = self.clock.now();
        let mut last = self.lock();
        if last.as_ref().is_some_and(|pause| now < pause.end) {
            return;
        }
        let number = last.as_ref().map_or(1, |pause| pause.number.saturating_add(1));
        *last = Some(Pause { number, end: after(now, PAUSES.delay(number, 0)), error: error.clone() });
        drop(last);
        if number.is_power_of_two() {
            limited_warn!(
                self.warnings, now, target: LOG, queue = self.queue, in_a_row = number, error = %Escaped(Chain(error)),
                "the source could not receive messages; retrying after a pause"
            );
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Pause>> {
        self.last_pause.lock()
    }
}
