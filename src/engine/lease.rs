//! The length of the leases of a source, which an operator can change while the source is open.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The current length. Reading it takes no lock, because each delivery and each settlement needs it.
pub(super) struct LeaseLength {
    /// `None` if the broker has no leases, which never changes.
    nanoseconds: Option<AtomicU64>,
}

fn nanoseconds(length: Duration) -> u64 {
    length.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl LeaseLength {
    pub(super) fn new(length: Option<Duration>) -> Self {
        Self { nanoseconds: length.map(nanoseconds).map(AtomicU64::new) }
    }

    pub(super) fn get(&self) -> Option<Duration> {
        Some(match self.nanoseconds.as_ref()?.load(Ordering::Relaxed) {
            u64::MAX => Duration::MAX,
            nanoseconds => Duration::from_nanos(nanoseconds),
        })
    }

    /// Returns true if [`set`](Self::set) would change the length.
    pub(super) fn differs_from(&self, length: Duration) -> bool {
        self.nanoseconds.as_ref().is_some_and(|known| known.load(Ordering::Relaxed) != nanoseconds(length))
    }

    pub(super) fn set(&self, length: Duration) {
        if let Some(known) = &self.nanoseconds {
            known.store(nanoseconds(length), Ordering::Relaxed);
        }
    }
}
