//! The calls that windlass 0.1.2 lacks. For the baseline, `benches/compare` replaces this file with the one in
//! `benches/baseline`, so keep their signatures the same.

use std::time::Duration;

use windlass::{Broker, Message, QueueConsumer};

pub(crate) fn with_key(message: Message, key: String) -> Message {
    message.with_key(key)
}

pub(crate) async fn create_keyed_queue(broker: &Broker, queue: &str, max_per_key: usize) {
    broker.create_keyed_queue(queue, max_per_key).await.unwrap();
}

pub(crate) async fn with_shared_limit<H, T: 'static>(
    consumer: QueueConsumer<H, T>,
    store: &Broker,
    name: &str,
    calls_per_second: u32,
) -> QueueConsumer<H, T> {
    consumer.shared_limit(store.shared_limit(name, calls_per_second, Duration::from_secs(1)).await.unwrap())
}
