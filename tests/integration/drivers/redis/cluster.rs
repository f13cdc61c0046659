//! Clusters. These tests need Redis 7 or later, for the option `cluster-port`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::permissions::rules;
use crate::support::redis::{add_slots, cluster, meet};
use crate::support::{Direction, Logs, Ports, Proxy, Server, bounded, log_to, until};
use crate::traffic::assert_ordered;
use crate::{ack_next, fail_in_each_way, group, plain, run, start, url};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_and_dead_letters_work_in_a_cluster() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&url(&servers[0])).await.unwrap();
    let (acked, mut consumers) = (Arc::new(AtomicU32::new(0)), Vec::new());
    let queues: Vec<_> = (0..6).map(|number| format!("orders-{number}")).collect();
    for queue in &queues {
        broker.create_queue(queue).await.unwrap();
        for body in ["good", "retry", "bad"] {
            broker.publish(queue, body).await.unwrap();
        }
        broker.publish_after(queue, "later", Duration::from_millis(50)).await.unwrap();
        let count = Arc::clone(&acked);
        let handle = move |body: bytes::Bytes, context: Context| {
            std::future::ready(match &body[..] {
                b"bad" => Err(HandlerError::terminal("test")),
                b"retry" if context.attempt() < 3 => Err(HandlerError::failed("test")),
                _ => {
                    count.fetch_add(1, Ordering::Relaxed);
                    Ok(())
                }
            })
        };
        let consumer = QueueConsumer::with_codec(broker.source(queue).await.unwrap(), Raw, handle);
        let retries = RetryPolicy::delays([Duration::from_millis(50); 5]);
        consumers.push(consumer.retry_policy(retries).start().unwrap());
    }
    until("all messages are handled", async || acked.load(Ordering::Relaxed) == 18).await;
    for queue in &queues {
        until("the dead letter arrives", async || {
            broker.stats(&format!("{queue}.dlq")).await.unwrap().ready == 1
        })
        .await;
        until("the queue is empty", async || {
            let stats = broker.stats(queue).await.unwrap();
            (stats.ready, stats.in_flight, stats.delayed) == (0, Some(0), Some(0))
        })
        .await;
    }
    join_all(consumers.iter().map(|consumer| consumer.stop())).await;
    for server in &servers {
        let keys: u32 = run(&plain(server).await, "DBSIZE").await;
        assert!(keys > 0, "a server has no queue");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_connection_to_a_cluster_duplicates_no_message() {
    let ports = Ports::claim().unwrap();
    let options = ["--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1", "--cluster-port"];
    let server = start(&[&options[..], &[&ports.plain.to_string()]].concat()).await;
    let (redis, proxy) = (plain(&server).await, Proxy::start(server.port()));
    run::<()>(&redis, &format!("CONFIG SET cluster-announce-port {}", proxy.port())).await;
    add_slots(&redis, 0..=16383).await;
    until("the cluster is ready", async || {
        run::<String>(&redis, "CLUSTER INFO").await.contains("cluster_state:ok")
    })
    .await;
    let broker = windlass::open(&format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    broker.create_queue("orders").await.unwrap();

    proxy.stall(Direction::ToClient, true);
    let publishing = tokio::spawn(async move { broker.publish("orders", "lamp").await });
    until("the message is in the stream", async || run::<u32>(&redis, "XLEN orders").await == 1).await;
    proxy.cut().await;
    proxy.stall(Direction::ToClient, false);
    bounded("publishing", publishing).await.unwrap().unwrap();
    assert_eq!(run::<u32>(&redis, "XLEN orders").await, 1);
}

/// The URL names one server. When it fails, the others still know the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_reached_without_the_server_in_the_url() {
    let ports = Ports::claim().unwrap();
    let buses = [ports.plain, ports.tls].map(|port| port.to_string());
    let start = |bus| async move { start(&["--cluster-enabled", "yes", "--cluster-port", bus]).await };
    let (named, other) = (start(&buses[0]).await, start(&buses[1]).await);
    // Only this server has slots, so the cluster goes on without the first one.
    add_slots(&plain(&other).await, 0..=16383).await;
    meet(&plain(&other).await, &named, named.port()).await;
    for server in [&named, &other] {
        let redis = plain(server).await;
        until("the cluster is ready", async || {
            run::<String>(&redis, "CLUSTER INFO").await.contains("cluster_state:ok")
        })
        .await;
    }
    let broker = windlass::open(&url(&named)).await.unwrap();
    broker.create_queue("orders").await.unwrap();

    named.kill();
    // After a time-out, the broker connects again.
    other.freeze();
    broker.publish("orders", "a").await.unwrap_err();
    other.thaw();
    until("publishing works again", async || broker.publish("orders", "b").await.is_ok()).await;
}

#[tokio::test]
async fn groups_and_dead_letter_queues_of_any_name_work_in_a_cluster_with_the_documented_rules() {
    let (_ports, servers) = cluster().await;
    let rules = ["consume", "publish", "inspect", "cluster"].map(rules).join(" ");
    for server in &servers {
        let redis = plain(server).await;
        run::<()>(&redis, &format!("ACL SETUSER worker on >secret ~* {rules}")).await;
        run::<()>(&redis, "ACL SETUSER default >unknown").await;
    }
    let broker =
        windlass::open(&format!("redis://worker:secret@127.0.0.1:{}", servers[0].port())).await.unwrap();
    broker.create_queue("failed").await.unwrap();
    for queue in ["orders", "events", "{shop}:orders"] {
        broker.create_queue(queue).await.unwrap();
        broker.publish(queue, "lamp").await.unwrap();
        for options in
            [group("billing"), group("shipping").with_dead_letter_queue("failed"), group("windlass")]
        {
            assert_eq!(fail_in_each_way(&broker, queue, &options).await.body(), "lamp");
        }
    }
    let error = broker.create_queue("a}b").await.unwrap_err();
    assert!(error.to_string().contains("braces"), "{error}");
}

/// Moves the keys of `orders` from the first server to the second. Returns the command that ends the move on each.
async fn start_moving(servers: &[Server]) -> String {
    let (old, new) = (plain(&servers[0]).await, plain(&servers[1]).await);
    let slot: u16 = run(&old, "CLUSTER KEYSLOT orders").await;
    let (old_id, new_id): (String, String) =
        (run(&old, "CLUSTER MYID").await, run(&new, "CLUSTER MYID").await);
    run::<()>(&new, &format!("CLUSTER SETSLOT {slot} IMPORTING {old_id}")).await;
    run::<()>(&old, &format!("CLUSTER SETSLOT {slot} MIGRATING {new_id}")).await;
    for key in run::<Vec<String>>(&old, "KEYS *").await {
        run::<()>(&old, &format!("MIGRATE 127.0.0.1 {} {key} 0 60000", servers[1].port())).await;
    }
    format!("CLUSTER SETSLOT {slot} NODE {new_id}")
}

#[tokio::test]
async fn a_queue_is_followed_to_another_server() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&url(&servers[2])).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "before").await.unwrap();
    let source = broker.source("orders").await.unwrap();

    let (old, new) = (plain(&servers[0]).await, plain(&servers[1]).await);
    let end = start_moving(&servers).await;
    broker.publish("orders", "during").await.unwrap();
    for redis in [&new, &old] {
        run::<()>(redis, &end).await;
    }
    for body in ["before", "during"] {
        assert_eq!(ack_next(&source).await.body(), body);
    }
}

#[tokio::test]
async fn an_idle_source_follows_its_slot_to_another_server() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&url(&servers[2])).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    // A receive can fail while the slot moves.
    let receiving =
        tokio::spawn(
            async move { until("the entry arrives", async || source.receive().await.is_ok()).await },
        );
    let (old, new) = (plain(&servers[0]).await, plain(&servers[1]).await);
    until("the source waits", async || {
        run::<String>(&old, "INFO clients").await.contains("blocked_clients:1")
    })
    .await;

    let end = start_moving(&servers).await;
    for redis in [&new, &old] {
        run::<()>(redis, &end).await;
    }
    run::<()>(&new, "XADD orders * body lamp").await;
    receiving.await.unwrap();
}

#[tokio::test]
async fn a_source_follows_a_failover_in_a_cluster() {
    let ports = Ports::claim().unwrap();
    let buses = [ports.plain, ports.tls].map(|port| port.to_string());
    let start = async |bus| {
        start(&["--cluster-enabled", "yes", "--repl-diskless-sync-delay", "0", "--cluster-port", bus]).await
    };
    let (primary, replica) = (start(&buses[0]).await, start(&buses[1]).await);
    let (old, new) = (plain(&primary).await, plain(&replica).await);
    add_slots(&old, 0..=16383).await;
    meet(&new, &primary, primary.port()).await;
    for redis in [&old, &new] {
        let is_ready = async || run::<String>(redis, "CLUSTER INFO").await.contains("cluster_state:ok");
        until("the cluster is ready", is_ready).await;
    }
    let broker = windlass::open(&url(&replica)).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "lamp").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    run::<()>(&new, &format!("CLUSTER REPLICATE {}", run::<String>(&old, "CLUSTER MYID").await)).await;
    until("the replica is ready", async || run::<String>(&new, "INFO").await.contains("link_status:up"))
        .await;
    let only_replicas = format!("{},127.0.0.1:{}", url(&replica), replica.port());
    assert_eq!(windlass::open(&only_replicas).await.unwrap().stats("orders").await.unwrap().ready, 1);

    primary.kill();
    run::<()>(&new, "CLUSTER FAILOVER TAKEOVER").await;
    until("the message arrives", async || source.receive().await.is_ok()).await;
}

#[tokio::test]
async fn a_server_that_is_cut_off_from_its_cluster_is_left() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&url(&servers[2])).await.unwrap();
    for server in &servers {
        run::<()>(&plain(server).await, "CONFIG SET cluster-require-full-coverage no").await;
    }
    run::<()>(&plain(&servers[2]).await, "CLUSTER RESET HARD").await;
    until("another server is asked", async || broker.create_queue("orders").await.is_ok()).await;
}

/// Connects without windlass, for commands that wait behind thousands of publishes.
async fn patient(server: &Server) -> MultiplexedConnection {
    let mut redis = plain(server).await;
    redis.set_response_timeout(Duration::from_secs(180));
    redis
}

#[tokio::test]
async fn publishing_works_in_order_while_a_slot_moves_and_leaves_few_keys() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&format!("{}?publish_timeout_ms=180000", url(&servers[0]))).await.unwrap();
    let (old, new) = (patient(&servers[0]).await, patient(&servers[1]).await);
    broker.create_queue("orders").await.unwrap();
    for _ in 0..200 {
        broker.publish("orders", "before").await.unwrap();
    }
    assert!(run::<u32>(&old, "DBSIZE").await < 10);
    run::<()>(&old, "XTRIM orders MAXLEN 0").await;

    let slot: u16 = run(&old, "CLUSTER KEYSLOT orders").await;
    let (old_id, new_id): (String, String) =
        (run(&old, "CLUSTER MYID").await, run(&new, "CLUSTER MYID").await);
    let move_key = async |key: &str| {
        run::<()>(&old, &format!("MIGRATE 127.0.0.1 {} {key} 0 60000", servers[1].port())).await;
    };
    run::<()>(&new, &format!("CLUSTER SETSLOT {slot} IMPORTING {old_id}")).await;
    run::<()>(&old, &format!("CLUSTER SETSLOT {slot} MIGRATING {new_id}")).await;
    broker.publish("orders", "to the old server").await.unwrap();
    let hour = Duration::from_secs(3_600);
    broker.publish_after("orders", "later", hour).await.unwrap();
    move_key("orders").await;
    broker.publish_after("orders", "later", hour).await.unwrap();
    broker.publish("orders", "to the new server").await.unwrap();
    // This fails for a key that both servers have.
    for key in run::<Vec<String>>(&old, "KEYS *").await {
        move_key(&key).await;
    }
    for redis in [&new, &old] {
        run::<()>(redis, &format!("CLUSTER SETSLOT {slot} NODE {new_id}")).await;
    }
    assert_eq!(run::<u32>(&new, "XTRIM orders MAXLEN 0").await, 2);
    assert_eq!(broker.stats("orders").await.unwrap().delayed, Some(2));

    let open_and_close = async {
        until("publishing starts", async || run::<u32>(&new, "XLEN orders").await > 0).await;
        run::<()>(&new, &format!("CLUSTER SETSLOT {slot} MIGRATING {old_id}")).await;
        until("publishing goes on", async || run::<u32>(&new, "XLEN orders").await >= 5_000).await;
        run::<()>(&new, &format!("CLUSTER SETSLOT {slot} STABLE")).await;
    };
    tokio::join!(assert_ordered(&broker), open_and_close);
}

#[tokio::test]
async fn a_publish_waits_for_its_server_and_holds_up_no_queue_of_another() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&format!("{}?publish_timeout_ms=60000", url(&servers[0]))).await.unwrap();
    // Their slots are on the first and on the last server.
    for queue in ["b", "a"] {
        broker.create_queue(queue).await.unwrap();
        broker.publish(queue, "before").await.unwrap();
    }
    let last = servers.last().unwrap();
    run::<()>(&plain(last).await, "SAVE").await;
    last.kill();
    broker.stats("a").await.unwrap_err();
    let restart = async {
        broker.publish("b", "during").await.unwrap();
        last.restart().await;
    };
    tokio::join!(broker.publish("a", "during"), restart).0.unwrap();
    assert_eq!(run::<u32>(&plain(last).await, "XLEN a").await, 2);
}

#[tokio::test]
async fn publishes_to_a_cluster_that_is_down_share_a_few_connections() {
    let (ports, logs) = (Ports::claim().unwrap(), Logs::default());
    let server = start(&["--cluster-enabled", "yes", "--cluster-port", &ports.plain.to_string()]).await;
    let proxy = Proxy::start(server.port());
    let url = format!("redis://127.0.0.1:{}?publish_timeout_ms=2000", proxy.port());
    let broker = windlass::open(&url).await.unwrap();
    let _guard = log_to(logs.clone());
    let first = broker.publish("orders", "lamp").await;
    for result in
        join_all((0..500).map(|_| broker.publish("orders", "lamp"))).await.into_iter().chain([first])
    {
        let error = result.unwrap_err();
        assert!(error.is_transient() && format!("{error:?}").contains("CLUSTERDOWN"), "{error:?}");
    }
    assert!(logs.count("WARN") < 20 && proxy.counts().accepted < 20, "{}", logs.count("WARN"));
}

#[tokio::test]
async fn publishes_keep_their_order_when_their_queue_changes_its_server() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&format!("{}?publish_timeout_ms=180000", url(&servers[0]))).await.unwrap();
    let (old, new) = (patient(&servers[0]).await, patient(&servers[1]).await);
    broker.create_queue("orders").await.unwrap();
    let slot: u16 = run(&old, "CLUSTER KEYSLOT orders").await;
    let (old_id, new_id): (String, String) =
        (run(&old, "CLUSTER MYID").await, run(&new, "CLUSTER MYID").await);
    let move_slot = async {
        until("publishing starts", async || run::<u32>(&old, "XLEN orders").await > 0).await;
        run::<()>(&new, &format!("CLUSTER SETSLOT {slot} IMPORTING {old_id}")).await;
        run::<()>(&old, &format!("CLUSTER SETSLOT {slot} MIGRATING {new_id}")).await;
        let keys = run::<Vec<String>>(&old, "KEYS *").await;
        let mut migrate = redis::cmd("MIGRATE");
        migrate.arg("127.0.0.1").arg(servers[1].port()).arg(&["", "0", "60000", "KEYS"]).arg(keys);
        migrate.exec_async(&mut old.clone()).await.unwrap();
        for redis in [&new, &old] {
            run::<()>(redis, &format!("CLUSTER SETSLOT {slot} NODE {new_id}")).await;
        }
    };
    tokio::join!(assert_ordered(&broker), move_slot);
}
