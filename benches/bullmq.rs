//! windlass on BullMQ, compared with a worker for Node. Needs `REDIS_SERVER` and `BULLMQ_NODE`.
//!
//! Run it with `cargo bench --features bullmq --bench bullmq`. Node adds all jobs. Each side handles them with 16 workers
//! and an empty handler. The time ends with the last completion, and lacks connecting. `WINDLASS_LEDGER` sets the
//! number of messages for measuring the memory.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, missing_docs)]

#[path = "support/meter.rs"]
mod meter;
#[path = "../tests/support/mod.rs"]
mod support;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use windlass::codec::Raw;
use windlass::{Broker, Context, HandlerError, QueueConsumer};

use meter::{Meter, peak_megabytes, print};
use support::bullmq::Node;
use support::outages::{survive_a_freeze, survive_kills};
use support::redis::start;
use support::{Direction, Proxy};

const TURNS: usize = 5;

async fn fill(node: &mut Node, jobs: usize) {
    let add = "await redis.flushall();
        const queue = await open('orders');
        const job = { name: 'ship', data: { text: 'x'.repeat(189) }, opts: { removeOnComplete: true } };";
    node.run(&format!("{add} await queue.addBulk(Array({jobs}).fill(job)); await queue.close();")).await;
}

async fn work_in_node(node: &mut Node, port: u16, jobs: usize) -> (f64, f64) {
    let work = format!(
        "let start, cpu, left = {jobs};
        const first = async () => {{ start ??= performance.now(); cpu ??= process.cpuUsage(); }};
        const worker = work('orders', first, {{ concurrency: 16, connection: {{ ...connection, port: {port} }} }});
        await new Promise((done) => worker.on('completed', () => --left || done()));
        const [time, {{ user, system }}] = [performance.now() - start, process.cpuUsage(cpu)];
        await worker.close();
        return [{jobs} / time * 1000, (user + system) / {jobs}];"
    );
    serde_json::from_value(node.run(&work).await).unwrap()
}

async fn consume(broker: &Broker, jobs: usize) -> (f64, f64) {
    let (handled, done) = (AtomicUsize::new(0), Arc::new(Notify::new()));
    let all = Arc::clone(&done);
    let count = move |_: Bytes, _: Context| {
        if handled.fetch_add(1, Ordering::Relaxed) + 1 == jobs {
            all.notify_one();
        }
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let (source, meter) = (broker.source("orders").await.unwrap(), Meter::start());
    let consumer = QueueConsumer::with_codec(source, Raw, count).max_concurrent(16).start().unwrap();
    done.notified().await;
    assert_eq!(consumer.stop().await.stats.acked, jobs as u64); // waits for all acks
    meter.stop(jobs)
}

/// Runs the ledgers of the tests in this process, which is their publisher and their consumer.
async fn measure_memory() {
    let (killed, frozen) = (start(&[]).await, start(&[]).await);
    let open =
        async |port| windlass::open(&format!("bullmq://127.0.0.1:{port}?lease_ms=5000")).await.unwrap();
    survive_kills(&killed, open(killed.port()).await).await;
    survive_a_freeze(&frozen, open(frozen.port()).await).await;
    println!("{:.0} MB at most", peak_megabytes());
}

#[tokio::main]
async fn main() {
    let server = start(&[]).await;
    let (mut node, proxy) = (Node::start(6, server.port()), Proxy::start(server.port()));
    proxy.delay(Direction::ToBroker, Duration::from_millis(20));
    for (place, port, jobs) in [("near", server.port(), 20_000), ("20 ms away", proxy.port(), 5_000)] {
        let broker = windlass::open(&format!("bullmq://127.0.0.1:{port}")).await.unwrap();
        let (mut of_node, mut ours) = (Vec::new(), Vec::new());
        for _ in 0..TURNS {
            fill(&mut node, jobs).await;
            of_node.push(work_in_node(&mut node, port, jobs).await);
            fill(&mut node, jobs).await;
            ours.push(consume(&broker, jobs).await);
        }
        print(&format!("Node, {place}"), of_node);
        print(&format!("windlass, {place}"), ours);
    }
    measure_memory().await;
}
