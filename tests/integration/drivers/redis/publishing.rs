//! Many publishes at once, and the digests of scripts.

use windlass::ErrorKind;

use crate::support::{Direction, Proxy, until};
use crate::traffic::{assert_ordered, assert_pipelined, assert_waits_for_replicas, calls};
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

#[tokio::test]
async fn a_publish_waits_for_a_replica_while_the_server_has_one() {
    let primary = start(&["--repl-diskless-sync-delay", "0"]).await;
    let (network, redis) = (Proxy::start(primary.port()), plain(&primary).await);
    let replica = start(&["--replicaof", "127.0.0.1", &network.port().to_string()]).await;
    let shows = async |text| run::<String>(&redis, "INFO replication").await.contains(text);
    until("the replica is online", async || shows("state=online").await).await;
    let open = async |login: &str, query: &str| {
        let url = url(&primary).replace("://", &format!("://{login}"));
        windlass::open(&format!("{url}{query}")).await.unwrap()
    };
    let broker = open("", "").await;
    broker.create_queue("orders").await.unwrap();
    until("the replica confirms", async || broker.publish("orders", "lamp").await.is_ok()).await;
    assert_eq!(
        run::<u32>(&plain(&replica).await, "XLEN orders").await,
        run::<u32>(&redis, "XLEN orders").await
    );

    network.stall(Direction::ToClient, true);
    let error = broker.publish("orders", "lamp").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unconfirmed);
    assert!(error.to_string().contains("`wait_for_replicas=0`"), "{error}");
    open("", "?wait_for_replicas=0").await.publish("orders", "lamp").await.unwrap();
    for rule in ["-wait", "-info"] {
        run::<()>(&redis, &format!("ACL SETUSER limited reset on >secret ~* +@all {rule}")).await;
        open("limited:secret@", "").await.publish("orders", "lamp").await.unwrap();
    }
    // A new connection finds the replica by itself.
    run::<()>(&redis, "CLIENT KILL TYPE normal").await;
    until("the broker has reconnected", async || broker.stats("orders").await.is_ok()).await;
    let error = broker.publish("orders", "lamp").await.unwrap_err();
    assert!(error.to_string().contains("0 of 1 replicas"), "{error}");

    replica.kill();
    run::<()>(&redis, "CLIENT KILL TYPE replica").await;
    until("the replica is gone", async || shows("connected_slaves:0").await).await;
    broker.publish("orders", "lamp").await.unwrap();
    let waits = calls(&redis, "wait").await;
    broker.publish("orders", "lamp").await.unwrap();
    assert_eq!(calls(&redis, "wait").await, waits);
}
