//! Watches the commands that a server gets. The tests of BullMQ include this file, too.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::try_join_all;
use redis::aio::MultiplexedConnection;
use tokio::task::JoinHandle;
use windlass::clock::{Clock, SystemClock};
use windlass::source::Delivery;
use windlass::{Broker, ErrorKind, Message, MessageSource};

use crate::support::redis::{plain, run, start};
use crate::support::{Direction, Logs, Proxy, Server, log_to, receive, until, until_some};

/// Returns the number of calls of the commands whose names start with `prefix`, apart from those that count.
pub(crate) async fn calls(redis: &MultiplexedConnection, prefix: &str) -> u64 {
    let stats: String = run(redis, "INFO commandstats").await;
    let counts =
        stats.lines().filter_map(|line| line.strip_prefix("cmdstat_")?.split_once(",")?.0.rsplit_once('='));
    let counts = counts.filter(|(name, _)| {
        name.starts_with(prefix) && !name.starts_with("info") && !name.starts_with("config")
    });
    counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum()
}

/// Starts a `receive`, and waits until the server has a blocked client.
pub(crate) async fn start_waiting(server: &Server, source: &Arc<dyn MessageSource>) -> JoinHandle<Delivery> {
    let (source, redis) = (Arc::clone(source), plain(server).await);
    let receiving = tokio::spawn(async move { receive(&source).await });
    until("the source waits", async || {
        !run::<String>(&redis, "INFO clients").await.contains("blocked_clients:0")
    })
    .await;
    receiving
}

/// Waits until a source is idle. Checks that it costs at most one command per second, for at least one whole read.
pub(crate) async fn assert_cheap(what: &str, server: &Server, source: &Arc<dyn MessageSource>) {
    let (receiving, redis) = (start_waiting(server, source).await, plain(server).await);
    // Earlier messages can still cause a fetch, which starts the count again.
    let (commands, time) = until_some(what, async || {
        let start = SystemClock.now();
        run::<()>(&redis, "CONFIG RESETSTAT").await;
        until(what, async || calls(&redis, "xread:").await >= 2 || calls(&redis, "eval").await > 0).await;
        let commands = calls(&redis, "").await;
        (calls(&redis, "eval").await == 0).then(|| (commands, SystemClock.now() - start))
    })
    .await;
    // Two reads that follow the reset closely have two checks in little more than 5 s.
    assert!(commands <= time.as_secs().max(8), "{what}: {commands} commands in {time:?}");
    assert!(!receiving.is_finished(), "{what}");
    receiving.abort();
}

/// Closes all connections of an idle source but the blocked one. Checks that it looks again before its minute is over.
pub(crate) async fn assert_looks_after_a_lost_connection(server: &Server, source: &Arc<dyn MessageSource>) {
    let (logs, start) = (Logs::default(), SystemClock.now());
    let _guard = log_to(logs.clone());
    let (receiving, redis) = (start_waiting(server, source).await, plain(server).await);
    run::<()>(&redis, "CONFIG SET maxmemory 100mb").await;
    run::<()>(&redis, "CONFIG SET maxmemory-policy allkeys-lru").await;
    let clients: String = run(&redis, "CLIENT LIST").await;
    for client in clients.lines().filter(|client| !client.contains("flags=b ")) {
        let id = client.split([' ', '=']).nth(1).unwrap();
        run::<()>(&redis, &format!("CLIENT KILL ID {id}")).await;
    }
    until("the source has looked", async || logs.count("noeviction") == 1).await;
    assert!(SystemClock.now() - start < Duration::from_secs(50));
    receiving.abort();
}

/// Lets `schedule` delay a message while a new source is idle. Returns true if the message arrives on time.
///
/// A busy machine may need several tries. The periodic check alone would be seconds late in each.
pub(crate) async fn is_punctual(
    server: &Server,
    source: Arc<dyn MessageSource>,
    schedule: impl AsyncFnOnce(Duration),
) -> bool {
    const DELAY: Duration = Duration::from_millis(200);
    let (receiving, start) = (start_waiting(server, &source).await, SystemClock.now());
    schedule(DELAY).await;
    let (delivery, time) = (receiving.await.unwrap(), SystemClock.now() - start);
    source.ack(delivery.receipt).await.unwrap();
    source.close().await.unwrap();
    // The server rounds its time down.
    assert!(time + Duration::from_millis(2) >= DELAY, "{time:?}");
    time < DELAY + Duration::from_millis(100)
}

/// Checks that thousands of small messages, but only a few large ones, are sent before the first confirmation.
pub(crate) async fn assert_pipelined(server: &Server, scheme: &str) {
    let proxy = Proxy::start(server.port());
    let url = |port| format!("{scheme}://127.0.0.1:{port}?publish_timeout_ms=180000");
    let near = windlass::open(&url(server.port())).await.unwrap();
    let far = windlass::open(&url(proxy.port())).await.unwrap();
    let ready = async || near.stats("orders").await.unwrap().ready;
    for (count, size, window) in [(4_096, 200, 4_096), (40, 500_000, 16)] {
        let (before, body) = (ready().await, format!("\"{}\"", "x".repeat(size)));
        proxy.stall(Direction::ToClient, true);
        let publishing = try_join_all((0..count).map(|_| far.publish("orders", body.clone())));
        let watch = async {
            until("a whole window arrives", async || ready().await >= before + window).await;
            assert_eq!(ready().await, before + window);
            proxy.stall(Direction::ToClient, false);
        };
        tokio::join!(publishing, watch).0.unwrap();
    }
}

/// Checks that `publish_all` keeps the order of more messages than the window has room for.
pub(crate) async fn assert_ordered(broker: &Broker) {
    let ids: Vec<_> = (0..6_000).map(|number| number.to_string()).collect();
    let messages = ids.iter().map(|id| Message::new("{}").with_id(id));
    broker.publish_all("orders", messages).try_collect::<()>().await.unwrap();
    let found = broker.browse("orders", ids.len()).await.unwrap();
    assert_eq!(found.len(), ids.len());
    assert_eq!(found.iter().zip(&ids).position(|(message, id)| message.id() != id), None);
}

/// Checks the option `wait_for_replicas`. The commands `empty` and `length` delete and count the messages of `orders`.
pub(crate) async fn assert_waits_for_replicas(scheme: &str, empty: &str, length: &str) {
    let primary = start(&["--repl-diskless-sync-delay", "0"]).await;
    let open = async |count| {
        windlass::open(&format!("{scheme}://127.0.0.1:{}?wait_for_replicas={count}", primary.port())).await
    };
    let (broker, redis) = (open("1").await.unwrap(), plain(&primary).await);
    broker.create_queue("orders").await.unwrap();
    let error = broker.publish("orders", "lamp").await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Unconfirmed && error.to_string().contains("0 of 1 replicas"),
        "{error}"
    );

    let replica = start(&["--replicaof", "127.0.0.1", &primary.port().to_string()]).await;
    until("the replica confirms", async || broker.publish("orders", "lamp").await.is_ok()).await;
    run::<()>(&redis, empty).await;
    assert_ordered(&open("1&publish_timeout_ms=180000").await.unwrap()).await;
    assert_eq!(run::<u32>(&plain(&replica).await, length).await, 6_000);
    assert!(calls(&redis, "wait").await < 3_000, "concurrent publishes share their waits");

    assert_eq!(open("all").await.unwrap_err().kind(), ErrorKind::Invalid);
    run::<()>(&redis, "ACL SETUSER default -wait").await;
    let error = open("1").await.unwrap_err();
    assert!(error.to_string().contains("+wait"), "{error}");
}
