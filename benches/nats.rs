//! The cost of windlass on NATS JetStream, compared with the crate `async-nats`. Starts the server in `NATS_SERVER`.
//!
//! Run it with `cargo bench --features nats --bench nats`. Rates vary on a busy machine, CPU times less.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, missing_docs)]

#[path = "support/meter.rs"]
mod meter;
#[path = "../tests/support/mod.rs"]
mod support;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_nats::jetstream::consumer::PullConsumer;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::Notify;
use windlass::codec::Raw;
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer};

use meter::{Meter, print};
use support::nats::{Nats, Plain};

const MESSAGES: usize = 50_000;
const TURNS: usize = 7;

async fn fill(broker: &Broker) -> (f64, f64) {
    let meter = Meter::start();
    let publishes = stream::iter(0..MESSAGES).map(|_| broker.publish("orders", Message::new(vec![0; 200])));
    publishes.buffer_unordered(500).for_each(|published| async { published.unwrap() }).await;
    meter.stop(MESSAGES)
}

/// Fetches batches of 100. Sends the acks of a batch together, and waits until the server has confirmed each.
async fn consume_with_client(plain: &Plain) -> (f64, f64) {
    let consumer: PullConsumer =
        plain.jetstream.get_consumer_from_stream("windlass", "orders").await.unwrap();
    let (meter, mut handled) = (Meter::start(), 0);
    while handled < MESSAGES {
        let batch = consumer.fetch().max_messages(100).messages().await.unwrap();
        let batch: Vec<_> = batch.try_collect().await.unwrap();
        handled += try_join_all(batch.iter().map(|message| message.double_ack())).await.unwrap().len();
    }
    meter.stop(MESSAGES)
}

async fn consume(broker: &Broker, workers: usize) -> (f64, f64) {
    let (handled, done) = (AtomicUsize::new(0), Arc::new(Notify::new()));
    let all = Arc::clone(&done);
    let count = move |_: Bytes, _: Context| {
        if handled.fetch_add(1, Ordering::Relaxed) + 1 == MESSAGES {
            all.notify_one();
        }
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let source = broker.source("orders").await.unwrap();
    let meter = Meter::start();
    let consumer = QueueConsumer::with_codec(source, Raw, count).max_concurrent(workers).start().unwrap();
    done.notified().await;
    consumer.stop().await; // waits for all acks, and for the last fetch
    let result = meter.stop(MESSAGES);
    assert_eq!(broker.stats("orders").await.unwrap().in_flight, Some(0));
    result
}

#[tokio::main]
async fn main() {
    let nats = Nats::start().await;
    let (plain, broker) = (nats.plain().await, nats.broker().await);
    broker.create_queue("orders").await.unwrap();
    let mut results = [const { Vec::new() }; 4];
    for _ in 0..TURNS {
        results[3].push(fill(&broker).await);
        results[0].push(consume_with_client(&plain).await);
        for (index, workers) in [(1, 1), (2, 16)] {
            fill(&broker).await;
            results[index].push(consume(&broker, workers).await);
        }
    }
    let names =
        ["async-nats, batches of 100", "windlass, 1 worker", "windlass, 16 workers", "windlass, publishing"];
    for (name, results) in names.into_iter().zip(results) {
        print(name, results);
    }
}
