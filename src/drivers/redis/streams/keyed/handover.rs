//! Passes the acks of a keyed queue to the next fetch.
//!
//! The next message of a key is ready only after the ack of the last one. If one script does both, a busy key needs one
//! round trip for each message, instead of an ack, a signal and a fetch.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::clock::{SystemClock, within};
use crate::error::Result;

/// The time for which acks wait for a fetch. None comes if the source has no room for messages, or is stopping.
const PIGGYBACK_TIMEOUT: Duration = Duration::from_millis(2);

/// Acks that a fetch may send. Dropping them leaves that to their owner.
pub(crate) struct Acks {
    pub(crate) leases: Vec<Bytes>,
    results: oneshot::Sender<Result<Vec<bool>>>,
}

impl Acks {
    /// Reports true for each delivery that had not ended before, or an error if the outcome is unknown.
    pub(crate) fn finish(self, results: Result<Vec<bool>>) {
        // The owner may have given up.
        let _ = self.results.send(results);
    }
}

#[derive(Default)]
pub(crate) struct AckPiggyback {
    waiting: Mutex<Option<Acks>>,
    offered: Notify,
}

impl AckPiggyback {
    /// Returns the results of the acks, or `None` if the caller must send them itself.
    pub(crate) async fn offer(&self, leases: Vec<Bytes>) -> Option<Result<Vec<bool>>> {
        let (results, mut finished) = oneshot::channel();
        *self.waiting.lock() = Some(Acks { leases, results });
        self.offered.notify_waiters();
        if let Some(finished) = within(&SystemClock, PIGGYBACK_TIMEOUT, &mut finished).await {
            return finished.ok();
        }
        drop(self.take());
        finished.await.ok()
    }

    pub(crate) fn take(&self) -> Option<Acks> {
        self.waiting.lock().take()
    }

    /// Waits until there are acks to take. Cancel safe.
    pub(crate) async fn offered(&self) {
        let offered = self.offered.notified();
        if self.waiting.lock().is_none() {
            offered.await;
        }
    }
}
