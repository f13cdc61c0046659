//! Many publishes at once, and the digests of scripts.

use windlass::ErrorKind;

use crate::support::until;
use crate::traffic::{assert_ordered, assert_pipelined, calls};
use crate::{ack_next, plain, run, start, url, with_queue};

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
    for command in ["PING", "SCRIPT FLUSH", "ACL SETUSER default -evalsha"] {
        run::<()>(&redis, command).await;
        for _ in 0..3 {
            broker.publish("orders", "lamp").await.unwrap();
            ack_next(&source).await;
        }
        assert!(calls(&redis, "evalsha").await > 1);
    }
}

#[tokio::test]
async fn a_publish_can_wait_for_replicas() {
    let primary = start(&["--repl-diskless-sync-delay", "0"]).await;
    let open = async |count| windlass::open(&format!("{}?wait_for_replicas={count}", url(&primary))).await;
    let (broker, redis) = (open("1").await.unwrap(), plain(&primary).await);
    broker.create_queue("orders").await.unwrap();
    let error = broker.publish("orders", "lamp").await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Unconfirmed && error.to_string().contains("0 of 1 replicas"),
        "{error}"
    );

    let replica = start(&["--replicaof", "127.0.0.1", &primary.port().to_string()]).await;
    until("the replica confirms", async || broker.publish("orders", "lamp").await.is_ok()).await;
    run::<()>(&redis, "XTRIM orders MAXLEN 0").await;
    assert_ordered(&open("1&publish_timeout_ms=180000").await.unwrap()).await;
    assert_eq!(run::<u32>(&plain(&replica).await, "XLEN orders").await, 6_000);
    assert!(calls(&redis, "wait").await < 3_000, "concurrent publishes share their waits");

    assert_eq!(open("all").await.unwrap_err().kind(), ErrorKind::Invalid);
    run::<()>(&redis, "ACL SETUSER default -wait").await;
    let error = open("1").await.unwrap_err();
    assert!(error.to_string().contains("+wait"), "{error}");
}
