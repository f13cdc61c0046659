//! Many publishes at once, and the digest of their script.

use crate::traffic::{assert_ordered, assert_pipelined, assert_waits_for_replicas, calls};
use crate::{counts, plain, run, url, with_queue};

#[tokio::test]
async fn concurrent_publishes_are_pipelined_up_to_a_size() {
    assert_pipelined(&with_queue().await.0, "bullmq").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_jobs_arrive_in_their_order() {
    let (_server, broker) = with_queue().await;
    assert_ordered(&broker).await;
}

#[tokio::test]
async fn the_script_is_sent_only_if_the_server_needs_it() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    for (command, texts) in
        [("PING", 1), ("PING", 0), ("SCRIPT FLUSH", 1), ("ACL SETUSER default -evalsha", 3)]
    {
        run::<()>(&redis, command).await;
        let before = calls(&redis, "eval:").await;
        for _ in 0..3 {
            broker.publish("orders", "{}").await.unwrap();
        }
        assert_eq!(calls(&redis, "eval:").await - before, texts, "{command}");
    }
    windlass::open(&url(&server)).await.unwrap().publish("orders", "{}").await.unwrap();
    assert_eq!(counts(&broker).await, (13, 0, 0));
}

#[tokio::test]
async fn a_publish_can_wait_for_replicas() {
    assert_waits_for_replicas("bullmq", "DEL bull:orders:wait", "LLEN bull:orders:wait").await;
}

#[test]
fn an_outbox_refuses_job_options() {
    let job = windlass::Message::new("{}").with_metadata(windlass::bullmq::JobOptions::default());
    let error = windlass::outbox::Outbox::new("outbox").row("parcels", job).unwrap_err();
    assert_eq!(error.kind(), windlass::ErrorKind::Unsupported);
}
