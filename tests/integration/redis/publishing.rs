//! Many publishes at once, and the digests of scripts.

use crate::traffic::{assert_ordered, assert_pipelined, assert_waits_for_replicas, calls};
use crate::{ack_next, plain, run, with_queue};

#[tokio::test]
async fn concurrent_publishes_are_pipelined_up_to_a_size() {
    assert_pipelined(&with_queue().await.0, "redis").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_messages_arrive_in_their_order() {
    let (_server, broker) = with_queue().await;
    assert_ordered(&broker).await;
}

#[tokio::test]
async fn a_source_sends_digests_and_outlives_their_scripts_and_their_permission() {
    let (server, broker) = with_queue().await;
    let (source, redis) = (broker.source("orders").await.unwrap(), plain(&server).await);
    for (command, uses_digests) in
        [("PING", true), ("SCRIPT FLUSH", true), ("ACL SETUSER default -evalsha", false)]
    {
        run::<()>(&redis, command).await;
        let before = calls(&redis, "evalsha").await;
        for _ in 0..3 {
            broker.publish("orders", "lamp").await.unwrap();
            ack_next(&source).await;
        }
        assert_eq!(calls(&redis, "evalsha").await > before + 1, uses_digests, "{command}");
    }
}

#[tokio::test]
async fn a_publish_can_wait_for_replicas() {
    assert_waits_for_replicas("redis", "XTRIM orders MAXLEN 0", "XLEN orders").await;
}
