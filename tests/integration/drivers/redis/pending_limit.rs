//! A server that allows 1,000 pending entries for each consumer name, which all replicas share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt;
use redis::aio::MultiplexedConnection;
use tokio::sync::watch;
use windlass::consumer::header_key;
use windlass::source::Nack;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Message, QueueConsumer};

use crate::support::redis_host::RedisHost;
use crate::support::{Direction, Logs, Proxy, Server, log_to, receive, until};
use crate::{ack_next, plain, run, start};

/// The settings that the manual recommends for this limit.
const WORKERS: usize = 16;
const MAX_PREFETCH: usize = 200;

const BACKLOG: usize = 4_000;

#[allow(clippy::ptr_arg)] // The signature of a `Rewrite`.
fn limit_pending(command: &mut Vec<Vec<u8>>) {
    if command[0] == b"EVAL" {
        command[1].splice(..0, *include_bytes!("pending_limit.lua"));
    }
}

struct Limited {
    broker: Broker,
    redis: MultiplexedConnection,
    /// The handled numbers of each key.
    handled: Arc<Mutex<BTreeMap<usize, Vec<usize>>>>,
    /// Handlers wait until this is true.
    gate: watch::Sender<bool>,
    network: Proxy,
    _host: RedisHost,
    _server: Server,
}

impl Limited {
    const KEYS: usize = 8;

    async fn start() -> Self {
        let server = start(&[]).await;
        let host = RedisHost::start(&server, limit_pending).await;
        let network = Proxy::start(host.port());
        Self {
            broker: open(&network).await,
            redis: plain(&server).await,
            handled: Arc::default(),
            gate: watch::Sender::new(false),
            network,
            _host: host,
            _server: server,
        }
    }

    async fn fill(&self, count: usize) {
        let messages = (0..count)
            .map(|number| Message::new(number.to_string()).with_key((number % Self::KEYS).to_string()));
        self.broker.publish_all("orders", messages).try_collect::<()>().await.unwrap();
    }

    async fn start_replicas(
        &self,
        count: usize,
        max_prefetch: usize,
        is_ordered: bool,
    ) -> Vec<ConsumerHandle> {
        let mut replicas = Vec::new();
        for _ in 0..count {
            let handled = Arc::clone(&self.handled);
            let gate = self.gate.subscribe();
            let source = open(&self.network).await.source("orders").await.unwrap();
            let consumer = QueueConsumer::new(source, move |number: usize, _: Context| {
                let handled = Arc::clone(&handled);
                let mut gate = gate.clone();
                async move {
                    gate.wait_for(|is_open| *is_open).await.unwrap();
                    handled.lock().unwrap().entry(number % Self::KEYS).or_default().push(number);
                    Ok::<_, HandlerError>(())
                }
            });
            let consumer = consumer.max_concurrent(WORKERS).max_prefetch(max_prefetch);
            // While its keys are busy, a consumer reads ahead as far as it may.
            let consumer =
                if is_ordered { consumer.ordered_by(header_key("windlass-key")) } else { consumer };
            replicas.push(consumer.start().unwrap());
        }
        replicas
    }

    /// Lets the handlers run, and checks that each message of the backlog is handled once.
    async fn drain(&self) {
        self.gate.send_replace(true);
        until("the queue is empty", async || run::<usize>(&self.redis, "XLEN orders").await == 0).await;
        let mut numbers = Vec::from_iter(self.handled.lock().unwrap().values().flatten().copied());
        numbers.sort_unstable();
        assert!(numbers.into_iter().eq(0..BACKLOG));
    }

    async fn pending(&self) -> usize {
        run::<Vec<redis::Value>>(&self.redis, "XPENDING orders windlass - + 10000").await.len()
    }

    async fn refusals(&self) -> usize {
        run::<Option<usize>>(&self.redis, "GET test:refusals").await.unwrap_or(0)
    }

    async fn peak(&self) -> usize {
        run(&self.redis, "ZSCORE test:peak pending").await
    }
}

/// No lease ends during a test, so a stranded message fails it.
async fn open(network: &Proxy) -> Broker {
    windlass::open(&format!("redis://127.0.0.1:{}?lease_ms=3600000", network.port())).await.unwrap()
}

/// Three replicas are four during a rolling deploy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_prefetch_of_the_manual_keeps_four_replicas_under_the_limit() {
    assert!(
        include_str!("../../../../docs/reference/redis.md")
            .contains(&format!("max_prefetch({MAX_PREFETCH})"))
    );
    // On a distant server, a source prefetches more, and its acks take longer.
    for (is_ordered, delay_ms) in [(false, 0), (true, 0), (false, 20), (true, 20)] {
        let limited = Limited::start().await;
        limited.network.delay(Direction::ToBroker, Duration::from_millis(delay_ms));
        limited.broker.create_queue("orders").await.unwrap();
        limited.fill(BACKLOG).await;
        let _replicas = limited.start_replicas(4, MAX_PREFETCH, is_ordered).await;
        let held = 4 * if is_ordered { MAX_PREFETCH } else { WORKERS };
        until("the replicas are full", async || limited.pending().await >= held).await;
        limited.drain().await;
        assert_eq!(limited.refusals().await, 0, "peak: {}", limited.peak().await);
    }
}

#[tokio::test]
async fn a_retry_that_waits_in_redis_is_not_pending() {
    let limited = Limited::start().await;
    limited.broker.create_queue("orders").await.unwrap();
    limited.fill(1_101).await;
    let source = limited.broker.source("orders").await.unwrap();
    for _ in 0..1_100 {
        let retry = Nack::retry_after(Duration::from_secs(3_600), "test");
        source.nack(receive(&source).await.receipt, retry).await.unwrap();
    }
    ack_next(&source).await;
    assert_eq!(limited.pending().await, 0);
}

#[tokio::test]
async fn a_fetch_that_reaches_the_limit_strands_no_message_and_the_warning_names_the_fix() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let limited = Limited::start().await;
    limited.broker.create_queue("orders").await.unwrap();
    limited.fill(BACKLOG).await;
    let _replicas = limited.start_replicas(3, 2_000, true).await;
    until("a read is refused", async || logs.count("Pending Entries List limit") > 0).await;
    limited.drain().await;
    assert!(logs.count("lower `max_prefetch`") > 0, "{}", logs.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyed_queue_with_a_backlog_above_the_limit_is_drained_in_order() {
    let limited = Limited::start().await;
    limited.broker.create_keyed_queue("orders", 1).await.unwrap();
    limited.fill(BACKLOG).await;
    let _replicas = limited.start_replicas(3, MAX_PREFETCH, false).await;
    until("a read is refused", async || limited.refusals().await > 0).await;
    limited.drain().await;
    assert!(limited.handled.lock().unwrap().values().all(|numbers| numbers.is_sorted()));
}
