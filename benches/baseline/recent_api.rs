//! Stubs for `benches/brokers/recent_api.rs`, with which the bench compiles against windlass 0.1.2.

use windlass::{Broker, Message, QueueConsumer};

pub(crate) fn with_key(_: Message, _: String) -> Message {
    unreachable!("the baseline runs no workload with keyed queues")
}

pub(crate) async fn create_keyed_queue(_: &Broker, _: &str, _: usize) {
    unreachable!("the baseline runs no workload with keyed queues")
}

pub(crate) async fn with_shared_limit<H, T: 'static>(
    _: QueueConsumer<H, T>,
    _: &Broker,
    _: &str,
    _: u32,
) -> QueueConsumer<H, T> {
    unreachable!("the baseline runs no workload with shared limits")
}
