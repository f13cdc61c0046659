//! Messages whose handler hangs or aborts its process, until the drill repairs them.
//!
//! The body of such a message names a file, and the fault lasts while that file exists. So a repair reaches all replicas at once.

use std::fs;
use std::path::PathBuf;

use uuid::Uuid;
use windlass::Message;

use super::fleet::Fleet;
use super::replica::ReplicaId;
use super::service::QUEUES;

/// The id of the message that aborts its process. Other faulty messages hang.
pub(super) const POISON: &str = "poison-pill";

pub(super) const QUEUE: &str = QUEUES[0];

pub(super) struct Fault(PathBuf);

impl Fault {
    async fn publish(fleet: &Fleet, id: &'static str) -> Self {
        let file = std::env::temp_dir().join(format!("windlass-fault-{}", Uuid::new_v4()));
        fs::write(&file, "").unwrap();
        let fault = Self(file);
        let message = Message::new(serde_json::to_vec(&fault.0).unwrap()).with_id(id);
        fleet.broker.publish(QUEUE, message).await.unwrap();
        fault
    }

    pub(super) async fn poison(fleet: &Fleet) -> Self {
        Self::publish(fleet, POISON).await
    }

    /// Publishes a message that hangs, and returns the replica that has begun to handle it.
    pub(super) async fn hang(fleet: &mut Fleet, id: &'static str) -> (Self, ReplicaId) {
        let fault = Self::publish(fleet, id).await;
        fleet.until("a handler hangs", |journal| journal.hanging.contains_key(id)).await;
        (fault, fleet.journal().hanging[id])
    }

    pub(super) fn repair(self) {
        drop(self);
    }
}

impl Drop for Fault {
    fn drop(&mut self) {
        fs::remove_file(&self.0).unwrap();
    }
}
