//! One process of the service, as the drill controls it.

use std::process::ExitStatus;

use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::journal::SharedJournal;
use super::service;
use crate::support::child::Child;
use crate::support::processes::{is_frozen, signal};
use crate::support::{bounded, until};

/// Replicas are numbered in the order of their start.
pub(super) type ReplicaId = usize;

/// A running process. It is killed when it is dropped.
pub(super) struct Replica {
    pub(super) id: ReplicaId,
    pid: u32,
    stop: CancellationToken,
    reader: AbortOnDropHandle<ExitStatus>,
}

impl Replica {
    pub(super) fn start(id: ReplicaId, url: &str, journal: SharedJournal) -> Self {
        let child = Child::start(service::TEST, &[url]);
        let pid = child.id();
        let stop = CancellationToken::new();
        let reader = AbortOnDropHandle::new(tokio::spawn(read_reports(id, child, journal, stop.clone())));
        Self { id, pid, stop, reader }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.reader.is_finished()
    }

    async fn exit_status(self) -> ExitStatus {
        bounded("a replica ends", self.reader).await.unwrap()
    }

    /// Shuts the process down gracefully.
    pub(super) async fn stop(self) {
        self.stop.cancel();
        let status = self.exit_status().await;
        assert!(status.success(), "a replica has stopped with {status}");
    }

    pub(super) async fn kill(self) {
        signal(self.pid, "KILL");
        self.exit_status().await;
    }

    pub(super) async fn freeze(&self) {
        signal(self.pid, "STOP");
        until("the replica is frozen", async || is_frozen(self.pid)).await;
    }

    pub(super) fn thaw(&self) {
        signal(self.pid, "CONT");
    }
}

async fn read_reports(
    id: ReplicaId,
    mut child: Child,
    journal: SharedJournal,
    stop: CancellationToken,
) -> ExitStatus {
    while let Some(Some(report)) = stop.run_until_cancelled(child.receive()).await {
        journal.lock().unwrap().read(id, &report);
    }
    child.begin_stop();
    while let Some(report) = child.receive().await {
        journal.lock().unwrap().read(id, &report);
    }
    child.stop().await
}
