//! Ledgers of all messages, while connections, the server and consumers fail.

use std::time::Duration;

use bytes::Bytes;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::child::arguments;
use crate::support::ledger::{Ledger, handle_as_child, publish, size};
use crate::support::{Direction, Proxy, Server, until};
use crate::{broker, new_queue, shared_server};

/// The time for which a server is away. The engine gives up a request after 10 s.
const OUTAGE: Duration = Duration::from_secs(12);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_network_loses_no_message() {
    let (port, count, ledger) = (shared_server().await, size(1_000), Ledger::default());
    let (direct, proxy) = (broker(port), Proxy::start(port));
    let queue = new_queue(&direct, "network").await;
    let broker = broker(proxy.port());
    let consumer = ledger.consume(&broker, &queue).await;
    let publishing = tokio::spawn(publish(broker.clone(), queue.clone(), 0..count));
    for fault in 1..=7 {
        ledger.until(count * fault / 10).await;
        match fault {
            3 => {
                proxy.refuse(true).await;
                proxy.cut().await;
                SystemClock.sleep(OUTAGE).await;
                proxy.refuse(false).await;
            }
            5 | 7 => {
                let direction = if fault == 5 { Direction::ToBroker } else { Direction::ToClient };
                proxy.stall(direction, true);
                SystemClock.sleep(OUTAGE / 3).await;
                proxy.stall(direction, false);
            }
            _ => proxy.cut().await,
        }
    }
    let confirmed = publishing.await.unwrap();
    ledger.check("a broken network", &direct, &queue, &confirmed).await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_server_loses_no_message() {
    let (count, ledger) = (size(1_000), Ledger::default());
    let server = Server::start("SQS_SERVER", &[]).await;
    let broker = broker(server.port());
    let queue = new_queue(&broker, "frozen").await;
    let consumer = ledger.consume(&broker, &queue).await;
    let publishing = tokio::spawn(publish(broker.clone(), queue.clone(), 0..count));
    ledger.until(count / 2).await;
    server.freeze();
    SystemClock.sleep(if count < 20_000 { OUTAGE } else { Duration::from_secs(30) }).await;
    server.thaw();
    let confirmed = publishing.await.unwrap();
    ledger.check("a frozen server", &broker, &queue, &confirmed).await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next test"]
async fn child_that_consumes() {
    let [port, queue, count] = arguments().try_into().unwrap();
    handle_as_child(broker(port.parse().unwrap()), &queue, count.parse().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_consumer_loses_no_message() {
    let (port, count, ledger) = (shared_server().await, size(1_000), Ledger::default());
    let broker = broker(port);
    let queue = new_queue(&broker, "killed").await;
    let confirmed = publish(broker.clone(), queue.clone(), 0..count).await;
    for _ in 0..3 {
        ledger.kill_consumer("ledger::child_that_consumes", &port.to_string(), &queue, count / 4).await;
    }
    let consumer = ledger.consume(&broker, &queue).await;
    ledger.check("3 killed consumers", &broker, &queue, &confirmed).await;
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_consumer_needs_few_requests() {
    let port = shared_server().await;
    let direct = broker(port);
    for workers in [1, 16] {
        // A busy machine may hold up the server, and requests are repeated then.
        let mut rounds = Vec::new();
        while rounds.len() < 3 && rounds.iter().all(|per_message| *per_message >= 0.3) {
            let queue = new_queue(&direct, "busy").await;
            publish(direct.clone(), queue.clone(), 0..1_000).await;
            let proxy = Proxy::start(port);
            // As in a region of AWS.
            proxy.delay(Direction::ToBroker, Duration::from_millis(10));
            let source = broker(proxy.port()).source(&queue).await.unwrap();
            let handle = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
            let consumer =
                QueueConsumer::with_codec(source, Raw, handle).max_concurrent(workers).start().unwrap();
            until("all messages are acked", async || consumer.stats().acked >= 1_000).await;
            rounds.push(proxy.counts().requests as f64 / 1_000.0);
            consumer.stop().await;
        }
        println!("{workers} workers: {rounds:.2?} requests per message");
        assert!(rounds.iter().any(|per_message| *per_message < 0.3), "{workers} workers: {rounds:?}");
    }
}
