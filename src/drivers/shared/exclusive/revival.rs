//! Lets a database revive the expired queues of owners that are still alive.
//!
//! A lease also ends if the clock jumps, or if a lock keeps out all renewals. The rows are then still there, so their owner
//! keeps them, unless another process has removed or replaced the queue.

use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};

use super::{LOG, Ownership};

/// The ownerships that one connection has acquired, and has neither lost nor released.
#[derive(Default)]
pub(crate) struct LiveOwners(Mutex<HashMap<String, Ownership>>);

impl LiveOwners {
    pub(crate) fn set(&self, ownership: &Ownership, is_owner: bool) {
        if is_owner {
            self.lock().insert(ownership.owner.clone(), ownership.clone());
        } else {
            self.lock().remove(&ownership.owner);
        }
    }

    pub(crate) fn get(&self, owner: &str) -> Option<Ownership> {
        self.lock().get(owner).cloned()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Ownership>> {
        self.0.lock()
    }
}

pub(crate) fn warn_of_revival(ownership: &Ownership) {
    tracing::warn!(
        target: LOG,
        queue = ownership.name(),
        "this consumer may have missed messages, because the lease on its exclusive queue expired before it was \
         renewed; the lease is now restored; to tolerate longer stalls, raise `lease_ms`"
    );
}
