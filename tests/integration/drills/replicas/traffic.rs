//! Publishes healthy messages to both queues.

use std::time::Duration;

use futures::TryStreamExt;
use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use windlass::clock::{Clock, SystemClock};
use windlass::{Broker, Message, kafka};

use super::journal::SharedJournal;
use super::service::QUEUES;
use crate::support::bounded;

/// A burst is more than three replicas can start at once, so each gets a part. Yet one replica alone keeps up.
const BURST: usize = 8;
const INTERVAL: Duration = Duration::from_millis(400);

/// A task that publishes in bursts.
pub(super) struct Traffic {
    task: AbortOnDropHandle<()>,
    stop: CancellationToken,
}

impl Traffic {
    pub(super) fn start(broker: Broker, journal: SharedJournal) -> Self {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            while stopped.run_until_cancelled(SystemClock.sleep(INTERVAL)).await.is_some() {
                publish(&broker, &journal, BURST).await;
            }
        });
        Self { task: AbortOnDropHandle::new(task), stop }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.task.is_finished()
    }

    pub(super) async fn stop(self) {
        self.stop.cancel();
        bounded("the traffic ends", self.task).await.unwrap();
    }
}

/// Publishes `count` messages to each queue.
pub(super) async fn publish(broker: &Broker, journal: &SharedJournal, count: usize) {
    join_all(QUEUES.map(async |queue| {
        let messages = Vec::from_iter((0..count).map(|_| message(journal.lock().unwrap().add(queue))));
        broker.publish_all(queue, messages).try_collect::<()>().await.unwrap();
    }))
    .await;
}

/// The key spreads a burst over the partitions of a Kafka topic.
fn message(id: String) -> Message {
    Message::new("null").with_header(kafka::KEY, id.clone()).with_id(id)
}
