//! Time per message through `QueueConsumer` on the memory broker. Run it with `cargo bench --bench memory`.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, Message, QueueConsumer};

async fn time(workers: usize, messages: usize, is_keyed: bool) -> Duration {
    static HANDLED: AtomicUsize = AtomicUsize::new(0);
    async fn count(_: Bytes, _: Context) -> Result<(), HandlerError> {
        HANDLED.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
    HANDLED.store(0, Ordering::Relaxed);
    let queue = MemoryBroker::new().queue("bench");
    let distinct = Vec::from_iter((0..1_000).map(|_| Message::new(vec![0_u8; 200])));
    distinct.iter().cycle().take(messages).for_each(|message| queue.publish(message.clone()));
    let started = SystemClock.now();
    let consumer = QueueConsumer::with_codec(queue.source(), Raw, count).max_concurrent(workers);
    let consumer =
        if is_keyed { consumer.ordered_by(|message| Some(message.id().to_owned())) } else { consumer };
    let consumer = consumer.start().unwrap();
    while queue.acked() < messages as u64 {
        SystemClock.sleep(Duration::from_micros(200)).await;
    }
    let took = SystemClock.now() - started;
    consumer.stop().await;
    assert_eq!(HANDLED.load(Ordering::Relaxed), messages);
    took
}

#[tokio::main]
async fn main() {
    for messages in [10_000, 1_000_000] {
        for (workers, keys) in [(1, "no"), (16, "no"), (16, "1,000")] {
            let mut runs = Vec::new();
            for _ in 0..5 {
                runs.push(time(workers, messages, keys != "no").await.as_nanos() / messages as u128);
            }
            runs.sort();
            println!(
                "{messages:>9} messages, {workers:>2} workers, {keys} keys: {} ns per message, {} to {}",
                runs[2], runs[0], runs[4]
            );
        }
    }
}
