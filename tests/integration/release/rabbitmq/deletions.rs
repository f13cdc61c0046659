//! The new version deletes queues that the release has used, and the virtual host still starts.
//!
//! The release leaves auto-delete exchanges. If one is bound while it is being deleted, RabbitMQ 4.3.6 stores a record
//! with which the virtual host cannot start: <https://github.com/rabbitmq/rabbitmq-server/issues/18393>

use std::cell::Cell;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use windlass::clock::{Clock, SystemClock, within};
use windlass::{Broker, Result};

use crate::peer::{LONG_DELAY, QUEUE, Request};
use crate::support::rabbit::{Node, Options};
use crate::support::{bounded, receive};
use crate::{Process, Version};

/// The time for which a consumer runs, and the pause between two calls.
const MOMENT: Duration = Duration::from_millis(10);

/// Deletes 15 queues, while four replicas repeat a call on each. The calls of a replica fail once the queue is gone.
async fn delete_beside(call: impl AsyncFn(&Broker, &str) -> Result<()>) {
    let node = Node::start(Options::new()).await;
    let url = node.uri();
    let released = Process::start(Version::Released, &url).await;
    released.ask(Request::CreateQueue).await;
    released.ask(Request::PublishNumbers(0..100)).await;
    let deleter = windlass::open(&url).await.unwrap();
    let replicas = try_join_all([&*url; 4].map(windlass::open)).await.unwrap();
    node.slow_down_metadata().await;
    let mut random = fastrand::Rng::with_seed(0);
    for round in 0..15 {
        let (queue, is_deleted) = (format!("exports-{round:02}"), Cell::new(false));
        released.ask(Request::UseQueue(queue.clone())).await;
        let calls = join_all(replicas.iter().map(async |replica| {
            while !is_deleted.get() {
                _ = call(replica, &queue).await;
                SystemClock.sleep(MOMENT).await;
            }
        }));
        let deletion = async {
            SystemClock.sleep(Duration::from_millis(random.u64(..200))).await;
            deleter.delete_queue(&queue).await.unwrap();
            is_deleted.set(true);
        };
        bounded("the queue is deleted", async { tokio::join!(calls, deletion) }).await;
    }

    node.ctl(&["shutdown"]).await;
    node.restart().await;
    let host = node.management().try_get("/api/vhosts/%2F").await.unwrap();
    assert_eq!(host["cluster_state"][node.name()], "running", "the virtual host does not start");
    let source = windlass::open(&url).await.unwrap().source(QUEUE).await.unwrap();
    for number in 0..100 {
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.body(), &number.to_string());
        source.ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_virtual_host_starts_after_deletions_beside_starting_consumers() {
    delete_beside(async |broker, queue| {
        let source = broker.source(queue).await?;
        let received = within(&SystemClock, MOMENT, source.receive()).await;
        source.close().await.and(received.transpose().map(drop))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_virtual_host_starts_after_deletions_beside_delayed_publishes() {
    delete_beside(async |broker, queue| broker.publish_after(queue, "late", LONG_DELAY).await).await;
}
