//! The connections that quiet sources share, and those that a source with traffic opens for itself.
//!
//! A source that misses an entry fetches after 5 minutes, which is longer than the tests wait.

use std::sync::Arc;

use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use redis::cluster_routing::Slot;
use tokio::task::JoinHandle;
use windlass::source::Delivery;
use windlass::{Broker, ErrorKind, MessageSource, Result};

use crate::permissions::rules;
use crate::support::redis::cluster;
use crate::support::redis_host::{RedisHost, refuse};
use crate::support::{Server, bounded, until};
use crate::traffic::calls;
use crate::{ack_next, group, plain, run, start, url, with_queue};

/// A source with a `receive` that waits.
struct Waiting {
    source: Arc<dyn MessageSource>,
    receiving: JoinHandle<Result<Delivery>>,
}

impl Waiting {
    fn start(source: Arc<dyn MessageSource>) -> Self {
        let receiver = Arc::clone(&source);
        Self { source, receiving: tokio::spawn(async move { receiver.receive().await }) }
    }

    async fn open(broker: &Broker, queue: &str) -> Self {
        broker.create_queue(queue).await.unwrap();
        Self::start(broker.source(queue).await.unwrap())
    }

    /// Acks the next message, which must have this body, and waits again.
    async fn expect(self, body: &str) -> Self {
        let delivery = bounded(body, self.receiving).await.unwrap().unwrap();
        assert_eq!(delivery.message.body(), body);
        self.source.ack(delivery.receipt).await.unwrap();
        Self::start(self.source)
    }

    /// Checks that a new entry arrives.
    async fn check(self, redis: &MultiplexedConnection, queue: &str) -> Self {
        run::<()>(redis, &format!("XADD {queue} * body {queue}")).await;
        self.expect(queue).await
    }
}

async fn count(redis: &MultiplexedConnection, name: &str) -> usize {
    run::<redis::InfoDict>(redis, "INFO").await.get(name).unwrap()
}

/// Waits until blocked reads watch the three streams of this many queues.
async fn until_watched(redis: &MultiplexedConnection, queues: usize) {
    until("the sources wait", async || {
        // Redis 6 and 7.0 do not count the keys.
        let keys = run::<redis::InfoDict>(redis, "INFO").await.get::<usize>("total_blocking_keys");
        keys.is_none_or(|keys| keys == 3 * queues) && count(redis, "blocked_clients").await > 0
    })
    .await;
}

/// Connects as a user who may create and consume the queues with these key patterns.
async fn consumer(server: &Server, keys: &str) -> Broker {
    let commands = ["consume", "create and delete"].map(rules).join(" ");
    run::<()>(&plain(server).await, &format!("ACL SETUSER worker on >secret {keys} {commands}")).await;
    windlass::open(&url(server).replace("://", "://worker:secret@")).await.unwrap()
}

/// Handles messages of `orders` until the source acks on a connection of its own.
pub(crate) async fn make_busy(server: &Server, publisher: &Broker, source: &Arc<dyn MessageSource>) {
    let redis = plain(server).await;
    let newest: u64 = run(&redis, "CLIENT ID").await;
    until("the source has its own connections", async || {
        publisher.publish("orders", "traffic").await.unwrap();
        ack_next(source).await;
        let clients: String = run(&redis, "CLIENT LIST").await;
        let is_new = |client: &str| client.split([' ', '=']).nth(1).unwrap().parse::<u64>().unwrap() > newest;
        clients.lines().any(|client| is_new(client) && client.contains("cmd=eval"))
    })
    .await;
}

#[tokio::test]
async fn fifty_idle_queues_share_a_few_connections_and_each_gets_its_message() {
    let server = start(&[]).await;
    let (broker, redis) = (consumer(&server, "~*").await, plain(&server).await);
    let mut sources = Vec::new();
    for number in 0..50 {
        sources.push(Waiting::open(&broker, &format!("orders-{number}")).await);
        assert!(count(&redis, "connected_clients").await <= 10);
    }
    until_watched(&redis, 50).await;

    let mut checked = Vec::new();
    for (number, source) in sources.into_iter().enumerate() {
        checked.push(source.check(&redis, &format!("orders-{number}")).await);
    }
    until_watched(&redis, 50).await;
    assert!(count(&redis, "connected_clients").await <= 10);
}

#[tokio::test]
async fn a_source_that_closes_or_leaves_a_backlog_holds_up_no_other() {
    let server = start(&[]).await;
    let (broker, redis) = (windlass::open(&url(&server)).await.unwrap(), plain(&server).await);
    let closed = Waiting::open(&broker, "closed").await;
    let slow = Waiting::open(&broker, "slow").await;
    let good = Waiting::open(&broker, "good").await;
    until_watched(&redis, 3).await;

    closed.source.close().await.unwrap();
    let reads = calls(&redis, "xread:").await;
    for _ in 0..200 {
        run::<()>(&redis, "XADD slow * body lamp").await;
    }
    let _unsettled = bounded("the first message", slow.receiving).await.unwrap().unwrap();
    let good = good.check(&redis, "good").await;
    assert!(calls(&redis, "xread:").await < reads + 50, "the read has followed the backlog");

    good.source.close().await.unwrap();
    slow.source.close().await.unwrap();
    until("no read is left", async || count(&redis, "blocked_clients").await == 0).await;
}

#[tokio::test]
async fn two_groups_of_one_stream_both_get_its_entries() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    let open = async |name| Waiting::start(broker.source_with("orders", &group(name)).await.unwrap());
    let sources = [open("windlass").await, open("billing").await];
    until("the sources wait", async || count(&redis, "blocked_clients").await > 0).await;
    broker.publish("orders", "lamp").await.unwrap();
    join_all(sources.map(|source| source.expect("lamp"))).await;
}

#[tokio::test]
async fn a_broken_queue_does_not_end_the_read_of_the_others() {
    let faults = [
        ("DEL bad", Some(ErrorKind::NotFound)),
        ("SET bad text", Some(ErrorKind::Refused)),
        ("ACL SETUSER worker resetkeys ~good ~{good}.*", Some(ErrorKind::Refused)),
        // This source can still fetch, so it polls.
        ("SET {bad}.delayed.signal text", None),
    ];
    join_all(faults.map(async |(fault, kind)| {
        let server = start(&[]).await;
        let (broker, redis) = (consumer(&server, "~*").await, plain(&server).await);
        let (bad, good) = (Waiting::open(&broker, "bad").await, Waiting::open(&broker, "good").await);
        until_watched(&redis, 2).await;

        run::<()>(&redis, fault).await;
        // The next round has the broken queue.
        let good = good.check(&redis, "good").await;
        match kind {
            Some(kind) => {
                assert_eq!(bounded(fault, bad.receiving).await.unwrap().unwrap_err().kind(), kind, "{fault}");
            }
            None => {
                until_watched(&redis, 1).await;
                bad.check(&redis, "bad").await;
            }
        }
        until("the good queue is watched", async || count(&redis, "blocked_clients").await > 0).await;
        good.check(&redis, "good").await;
    }))
    .await;
}

#[tokio::test]
async fn idle_sources_in_a_cluster_share_their_connections_for_commands() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&url(&servers[0])).await.unwrap();
    let clients = join_all(servers.iter().map(plain)).await;
    let total = async |name| {
        join_all(clients.iter().map(|redis| count(redis, name))).await.into_iter().sum::<usize>()
    };
    let tagged = (0..4).map(|number| format!("{{shop}}:{number}"));
    let queues = Vec::from_iter((0..8).map(|number| format!("orders-{number}")).chain(tagged));
    let sources = join_all(queues.iter().map(|queue| Waiting::open(&broker, queue))).await;
    // Each server also has this test, the publisher and the commands, and the first one has a further route.
    until("each slot has one connection", async || {
        total("blocked_clients").await == 9 && total("connected_clients").await <= 9 + 3 * 3 + 2
    })
    .await;

    for (queue, source) in queues.iter().zip(sources) {
        broker.publish(queue, "lamp").await.unwrap();
        source.expect("lamp").await;
    }
}

#[tokio::test]
async fn behind_a_proxy_that_hides_a_cluster_each_slot_gets_its_own_read() {
    fn refuse_several_slots(command: &mut Vec<Vec<u8>>) {
        if command[0] == b"XREAD" {
            let start = command.iter().position(|word| word == b"STREAMS").unwrap() + 1;
            let keys = &command[start..][..(command.len() - start) / 2];
            if keys.iter().any(|key| Slot::for_key(key) != Slot::for_key(&keys[0])) {
                refuse(command, "ERR CROSSSLOT Keys in request don't hash to the same slot");
            }
        }
    }
    let server = start(&[]).await;
    let (host, redis) = (RedisHost::start(&server, refuse_several_slots).await, plain(&server).await);
    let broker = windlass::open(&format!("redis://127.0.0.1:{}", host.port())).await.unwrap();
    let (orders, mails) = (Waiting::open(&broker, "orders").await, Waiting::open(&broker, "mails").await);
    until("both sources block", async || count(&redis, "blocked_clients").await == 2).await;
    orders.check(&redis, "orders").await;
    mails.check(&redis, "mails").await;
}

#[tokio::test]
async fn a_busy_source_uses_the_shared_connections_if_the_server_allows_no_more() {
    let (server, broker) = with_queue().await;
    let (mut orders, redis) = (Waiting::open(&broker, "orders").await, plain(&server).await);
    until_watched(&redis, 1).await;
    let limit = format!("CONFIG SET maxclients {}", count(&redis, "connected_clients").await);
    run::<()>(&redis, &limit).await;
    while count(&redis, "rejected_connections").await == 0 {
        orders = orders.check(&redis, "orders").await;
    }
    for _ in 0..5 {
        orders = orders.check(&redis, "orders").await;
    }
}

#[tokio::test]
#[ignore = "waits for 30 s"]
async fn a_source_closes_its_own_connections_after_a_rest() {
    let (server, broker) = with_queue().await;
    let (mails, redis) = (Waiting::open(&broker, "mails").await, plain(&server).await);
    let source = broker.source("orders").await.unwrap();
    make_busy(&server, &broker, &source).await;
    let orders = Waiting::start(source);
    until("each source has its own read", async || count(&redis, "blocked_clients").await == 2).await;

    // This test, the publisher, the commands and the read.
    until("the sources share again", async || count(&redis, "connected_clients").await == 4).await;
    until_watched(&redis, 2).await;
    orders.check(&redis, "orders").await;
    mails.check(&redis, "mails").await;
}
