//! Lends the keys in which a cluster records the publishes in flight, so that a repeated call adds no duplicate.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use super::names::Stream;
use crate::clock::{Clock, SystemClock};

/// The time for which a key is used again. It must still exist then, and `publish_in_cluster.lua` keeps it for 10 s.
const RECORD_REUSE: Duration = Duration::from_secs(5);

/// A key that serves one publish at a time.
pub(super) struct Record {
    pub(super) key: String,
    /// True if no server has this key yet.
    pub(super) is_new: bool,
    period: Instant,
}

/// The keys of confirmed publishes. Their number follows the publishes in flight, and not the rate.
pub(super) struct PublishRecords(Mutex<Period>);

struct Period {
    start: Instant,
    /// The free keys, by the key of their stream.
    free: HashMap<String, Vec<String>>,
}

impl PublishRecords {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Period { start: SystemClock.now(), free: HashMap::new() }))
    }

    fn period(&self) -> MutexGuard<'_, Period> {
        self.0.lock()
    }

    pub(super) fn take(&self, stream: &Stream) -> Record {
        let (mut period, now) = (self.period(), SystemClock.now());
        if now - period.start >= RECORD_REUSE {
            *period = Period { start: now, free: HashMap::new() };
        }
        let free = period.free.get_mut(&stream.key).and_then(Vec::pop);
        let is_new = free.is_none();
        let key = free.unwrap_or_else(|| format!("{}.{}", stream.delayed(), Uuid::new_v4()));
        Record { key, is_new, period: period.start }
    }

    /// Frees the key of a confirmed publish. After any other, a late command could still overwrite the key.
    pub(super) fn free(&self, stream: &Stream, record: Record) {
        let mut period = self.period();
        if record.period == period.start {
            period.free.entry(stream.key.clone()).or_default().push(record.key);
        }
    }
}
