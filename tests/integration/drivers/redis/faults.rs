//! Deleted queues, lost connections, and servers without memory.

use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use futures::poll;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use windlass::clock::{Clock, SystemClock, within};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, Context, Error, ErrorKind, QueueConsumer};

use crate::support::{Direction, Proxy, Server, bounded, receive, until, until_some};
use crate::{ack_next, after, counts, group, plain, run, start, url, with_queue};

#[tokio::test]
async fn a_late_retry_does_not_create_a_deleted_queue() {
    let (server, broker) = with_queue().await;
    let source = broker.source("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    let held = receive(&source).await;
    broker.publish_after("orders", "b", Duration::from_secs(1)).await.unwrap();
    broker.delete_queue("orders").await.unwrap();
    let late = bounded("a late retry", source.nack(held.receipt, Nack::retry("test"))).await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Stale);
    let keys: Vec<String> = run(&plain(&server).await, "KEYS *").await;
    assert_eq!(keys, ["{orders}.dlq"]);
}

#[tokio::test]
async fn without_a_dead_letter_queue_a_message_is_kept() {
    let (_server, broker) = with_queue().await;
    broker.delete_queue("orders.dlq").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    let delivery = receive(&source).await;
    let refused = bounded("a dead letter", source.nack(delivery.receipt, Nack::dead_letter("test"))).await;
    let error = refused.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(error.to_string().contains("orders.dlq"), "{error}");
    // The engine tries again later.
    until("the message waits for its next attempt", async || {
        broker.stats("orders").await.unwrap().delayed == Some(1)
    })
    .await;
}

#[tokio::test]
async fn a_connection_that_was_closed_while_idle_costs_no_publish() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    for number in 1..=20 {
        run::<u32>(&redis, "CLIENT KILL TYPE normal").await;
        // The client reads the end of the connection.
        until("all other connections are closed", async || {
            run::<String>(&redis, "CLIENT LIST").await.lines().count() == 1
        })
        .await;
        tokio::task::yield_now().await;
        broker.publish("orders", "").await.unwrap();
        assert_eq!(broker.stats("orders").await.unwrap().ready, number);
    }
}

#[tokio::test]
async fn a_server_without_memory_can_still_be_emptied() {
    let (server, broker) = with_queue().await;
    for body in ["a", "b", "c"] {
        broker.publish("orders", body).await.unwrap();
    }
    run::<()>(&plain(&server).await, "CONFIG SET maxmemory 1").await;
    let refused = broker.publish("orders", "d").await.map_err(|error: Error| error.kind());
    assert_eq!(refused, Err(ErrorKind::Refused));
    let refused = broker.publish_after("orders", "d", Duration::from_secs(1)).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Refused);

    let source = broker.source("orders").await.unwrap();
    let (a, b, c) = (receive(&source).await, receive(&source).await, receive(&source).await);
    bounded("a retry", source.nack(a.receipt, Nack::retry_after(Duration::from_millis(50), "test")))
        .await
        .unwrap();
    bounded("a dead letter", source.nack(b.receipt, Nack::dead_letter("test"))).await.unwrap();
    bounded("a requeue", source.nack(c.receipt, Nack::requeue_now("test"))).await.unwrap();
    for _ in 0..2 {
        bounded("an ack", source.ack(receive(&source).await.receipt)).await.unwrap();
    }
    let stats = broker.stats("orders").await.unwrap();
    assert_eq!((stats.ready, stats.in_flight, stats.delayed), (0, Some(0), Some(0)));
}

#[tokio::test]
async fn a_login_that_is_refused_for_a_while_does_not_end_a_consumer() {
    let server = start(&[]).await;
    let redis = plain(&server).await;
    run::<()>(&redis, "ACL SETUSER worker on >secret ~* +@all").await;
    let url = format!("redis://worker:secret@127.0.0.1:{}?publish_timeout_ms=3600000", server.port());
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    run::<()>(&redis, "ACL SETUSER worker off").await;
    run::<u32>(&redis, "CLIENT KILL USER worker").await;
    let error = bounded("the error", source.receive()).await.map(drop).unwrap_err();
    assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Unauthorized, true), "{error}");
    broker.stats("orders").await.unwrap_err();
    let error = bounded("a publish does not wait", broker.publish("orders", "a")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{error}");
    run::<()>(&redis, "ACL SETUSER worker on").await;
    until("publishing works again", async || broker.publish("orders", "a").await.is_ok()).await;
    until("the message arrives", async || source.receive().await.is_ok()).await;
}

#[tokio::test]
async fn a_publish_waits_until_a_restarted_server_has_loaded_its_data() {
    let server = start(&["--key-load-delay", "10000", "--rdbcompression", "no"]).await;
    let broker = windlass::open(&format!("{}?publish_timeout_ms=60000", url(&server))).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let redis = plain(&server).await;
    // While it loads, the server answers after every 2 MB.
    for number in 0..100 {
        run::<()>(&redis, &format!("SETRANGE ballast-{number} 250000 a")).await;
    }
    run::<()>(&redis, "SAVE").await;
    server.kill();
    broker.stats("orders").await.unwrap_err();
    server.restart().await;
    bounded("the publish", broker.publish("orders", "a")).await.unwrap();
    assert_eq!(run::<u32>(&plain(&server).await, "XLEN orders").await, 1);
}

#[tokio::test]
async fn a_source_that_opens_while_its_broker_closes_is_refused() {
    let (server, broker) = with_queue().await;
    server.freeze();
    let mut opening = pin!(broker.source("orders"));
    assert!(poll!(&mut opening).is_pending(), "the server does not answer");
    bounded("close", broker.close()).await.unwrap();
    server.thaw();
    assert_eq!(bounded("open", opening).await.err().unwrap().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn an_ack_waits_until_its_server_accepts_writes_again() {
    let (server, broker) = with_queue().await;
    let (source, redis) = (broker.source("orders").await.unwrap(), plain(&server).await);
    broker.publish("orders", "a").await.unwrap();
    let delivery = receive(&source).await;
    run::<()>(&redis, "REPLICAOF 127.0.0.1 1").await;
    assert_eq!(broker.publish("orders", "b").await.unwrap_err().kind(), ErrorKind::Disconnected);
    let mut acked = pin!(source.ack(delivery.receipt));
    assert!(within(&SystemClock, Duration::from_millis(100), &mut acked).await.is_none());
    run::<()>(&redis, "REPLICAOF NO ONE").await;
    bounded("the ack", acked).await.unwrap();
}

/// The name of a primary can lead to another server after a failover.
#[tokio::test]
async fn a_consumer_connects_again_when_its_server_becomes_a_replica() {
    let (server, _) = with_queue().await;
    let proxy = Proxy::start(server.port());
    let broker = windlass::open(&format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    run::<()>(&plain(&server).await, "REPLICAOF 127.0.0.1 1").await;
    let connections = proxy.counts().accepted;
    let consume = async {
        loop {
            let _ = source.receive().await;
        }
    };
    tokio::select! {
        // The source opens one more connection to wait for messages.
        _ = proxy.until(|counts| counts.accepted > connections + 1) => {}
        () = consume => {}
    }
}

/// The scripts of the driver must not leave copies.
#[tokio::test]
async fn a_consumer_that_may_not_ack_does_not_multiply_messages() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    run::<()>(&redis, "ACL SETUSER worker on >secret ~* +@all").await;
    broker.publish("orders", "a").await.unwrap();
    let worker = windlass::open(&format!("redis://worker:secret@127.0.0.1:{}", server.port())).await.unwrap();
    let source = worker.source("orders").await.unwrap();
    run::<()>(&redis, "ACL SETUSER worker -xack").await;
    let error = bounded("receive", source.receive()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
    assert_eq!(run::<u32>(&redis, "XLEN orders").await, 1);
}

/// A script cannot pass on more than about 4,000 fields.
#[tokio::test]
async fn an_entry_with_many_fields_does_not_block_its_queue() {
    let (server, broker) = with_queue().await;
    let fields: String = (0..5_000).map(|number| format!(" field-{number} a")).collect();
    run::<String>(&plain(&server).await, &format!("XADD orders * body many{fields}")).await;
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    let retry = Nack::retry_after(Duration::from_millis(1), "test");
    bounded("a retry", source.nack(delivery.receipt, retry)).await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "many");
}

/// Forwards 10 MB a second from clients to a server. Returns its port.
async fn slow_network(server: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(("127.0.0.1", server)).await.unwrap();
            let ((mut requests, mut to_client), (mut answers, mut to_server)) =
                (client.into_split(), server.into_split());
            tokio::spawn(async move { tokio::io::copy(&mut answers, &mut to_client).await });
            tokio::spawn(async move {
                let mut chunk = vec![0; 100_000];
                while let Ok(length @ 1..) = requests.read(&mut chunk).await {
                    to_server.write_all(&chunk[..length]).await.unwrap();
                    SystemClock.sleep(Duration::from_micros(length as u64 / 10)).await;
                }
            });
        }
    });
    port
}

/// 100 messages of 1 MB take 10 s, and an answer may take 5 s.
#[tokio::test]
async fn a_burst_that_takes_longer_than_the_time_limit_is_published() {
    let (server, _) = with_queue().await;
    let url = format!("redis://127.0.0.1:{}", slow_network(server.port()).await);
    let broker = windlass::open(&url).await.unwrap();
    let published = join_all((0..100).map(|_| broker.publish("orders", vec![0; 1_000_000]))).await;
    assert_eq!(published.into_iter().filter_map(Result::err).count(), 0);
}

/// Like [`with_queue`], for a test of `min-replicas-to-write`. Says so if the test does not apply to the server.
async fn with_replica_check() -> Option<(Server, Broker)> {
    let (server, broker) = with_queue().await;
    if run::<String>(&plain(&server).await, "INFO server").await.contains("redis_version:6.") {
        crate::support::skip("Redis 6 ignores `min-replicas-to-write` in scripts");
        return None;
    }
    Some((server, broker))
}

#[tokio::test]
async fn an_ack_waits_until_enough_replicas_are_connected() {
    let Some((server, broker)) = with_replica_check().await else { return };
    let (source, redis) = (broker.source("orders").await.unwrap(), plain(&server).await);
    broker.publish("orders", "a").await.unwrap();
    let delivery = receive(&source).await;
    run::<()>(&redis, "CONFIG SET min-replicas-to-write 1").await;
    let mut acked = pin!(source.ack(delivery.receipt));
    assert!(within(&SystemClock, Duration::from_millis(100), &mut acked).await.is_none());
    run::<()>(&redis, "CONFIG SET min-replicas-to-write 0").await;
    bounded("the ack", acked).await.unwrap();
}

#[tokio::test]
async fn a_settlement_that_the_server_keeps_refusing_is_reported_as_refused() {
    let Some((server, broker)) = with_replica_check().await else { return };
    let source = broker.source("orders").await.unwrap();
    broker.publish("orders", "a").await.unwrap();
    let delivery = receive(&source).await;
    run::<()>(&plain(&server).await, "CONFIG SET min-replicas-to-write 1").await;
    assert_eq!(source.ack(delivery.receipt).await.unwrap_err().kind(), ErrorKind::Refused);
}

#[tokio::test]
async fn consuming_resumes_when_another_program_fills_a_server_that_restarted_empty() {
    for (name, creates_group, kept) in [("windlass", false, 0), ("billing", false, 1), ("billing", true, 1)] {
        let server = start(&["--appendonly", "no"]).await;
        let broker = windlass::open(&url(&server)).await.unwrap();
        broker.create_queue("orders").await.unwrap();
        let source = broker.source_with("orders", &group(name)).await.unwrap();
        server.kill();
        server.restart().await;
        let redis = plain(&server).await;
        if creates_group {
            run::<()>(&redis, "XGROUP CREATE orders billing 0 MKSTREAM").await;
        }
        run::<()>(&redis, "XADD orders * body lamp").await;
        let delivery = until_some("the entry arrives", async || source.receive().await.ok()).await;
        source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
        assert_eq!(DeadLetters::new(&broker, "orders").options(group(name)).count().await.unwrap(), 1);
        // If the stream had other groups, they may return later.
        assert_eq!(run::<u32>(&redis, "XLEN orders").await, kept);
    }
}

#[tokio::test]
async fn a_message_that_is_trimmed_in_flight_is_settled_from_its_copy() {
    for (is_own, renewals) in [(true, 0), (true, 2), (false, 0), (false, 2)] {
        let (_server, redis, broker) = after(&[]).await;
        if is_own {
            broker.create_queue("orders").await.unwrap();
        }
        for id in 1..=4 {
            run::<()>(&redis, &format!("XADD orders {id} body lamp tenant acme")).await;
        }
        let (source, mut held) = (broker.source("orders").await.unwrap(), Vec::new());
        for _ in 0..4 {
            held.push(receive(&source).await.receipt);
        }
        run::<()>(&redis, "XTRIM orders MAXLEN 0").await;
        for receipt in held.iter().cycle().take(4 * renewals) {
            source.extend(receipt).await.unwrap();
        }
        for nack in [Nack::requeue_now("test"), Nack::retry("test"), Nack::dead_letter("test")] {
            source.nack(held.remove(0), nack).await.unwrap();
        }
        source.ack(held.remove(0)).await.unwrap();

        let letter = broker.browse("orders.dlq", 1).await.unwrap().remove(0);
        let found = [ack_next(&source).await, ack_next(&source).await, letter];
        for (message, (id, attempt)) in found.iter().zip([("1-0", 1), ("2-0", 2), ("3-0", 1)]) {
            assert_eq!((message.id(), message.attempt(), message.unsettled_deliveries()), (id, attempt, 0));
            assert_eq!(message.body(), "lamp");
            assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
        }
        assert_eq!(counts(&broker, &group("windlass")).await, (0, 0, 0));
    }
}

#[tokio::test]
async fn a_job_that_stops_when_idle_handles_the_messages_of_a_lost_reply() {
    let (server, direct) = with_queue().await;
    let proxy = Proxy::start(server.port());
    let broker = windlass::open(&format!("redis://127.0.0.1:{}?lease_ms=3000", proxy.port())).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    // Loads the scripts, so that the next command is the fetch itself.
    direct.publish("orders", "0").await.unwrap();
    ack_next(&source).await;
    source.release().await.unwrap();
    direct.publish("orders", "1").await.unwrap();

    proxy.stall(Direction::ToClient, true);
    let job = QueueConsumer::new(source, async |_: u32, _: Context| Ok::<_, Error>(()));
    let job = job.stop_when_idle(Duration::from_millis(100)).start().unwrap();
    until("the message is leased", async || counts(&direct, &group("windlass")).await == (0, 1, 0)).await;
    proxy.cut().await;
    proxy.stall(Direction::ToClient, false);
    let report = bounded("the job ends", job.wait()).await;
    assert_eq!((report.stats.acked, report.remaining.unwrap().in_flight), (1, Some(0)));
}
