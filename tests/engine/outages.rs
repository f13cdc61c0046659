//! Settlements while the broker is away for less than a lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use windlass::MessageSource;
use windlass::clock::ControlledClock;
use windlass::engine::Engine;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::{Health, Nack, Receipt};

use super::hooked::hooked;
use crate::support::receive;

const SECOND: Duration = Duration::from_secs(1);

/// A source that has received one message with a lease of 30 s, and whose broker is away.
struct Outage {
    clock: ControlledClock,
    queue: MemoryQueue,
    source: Arc<dyn MessageSource>,
    losses: Arc<AtomicUsize>,
}

impl Outage {
    async fn begin() -> (Self, Receipt) {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        queue.set_lease(30 * SECOND);
        queue.publish("first");
        let driver = hooked(&queue);
        let losses = Arc::clone(&driver.losses);
        let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
        let receipt = receive(&source).await.receipt;
        losses.store(usize::MAX, SeqCst);
        (Self { clock, queue, source, losses }, receipt)
    }

    async fn end_after(&self, time: Duration) {
        self.clock.advance(time).await;
        assert!(matches!(self.source.health(), Health::NotReady { .. }));
        self.losses.store(0, SeqCst);
    }
}

#[tokio::test]
async fn an_ack_is_repeated_while_its_lease_holds() {
    let (outage, receipt) = Outage::begin().await;
    drop(outage.source.ack(receipt));
    outage.end_after(20 * SECOND).await;
    outage.clock.advance(5 * SECOND).await;
    assert_eq!((outage.queue.acked(), outage.source.health()), (1, Health::Ready));
}

#[tokio::test]
async fn a_retry_keeps_its_delay_and_its_attempt() {
    let (outage, receipt) = Outage::begin().await;
    drop(outage.source.nack(receipt, Nack::retry_after(60 * SECOND, "test")));
    outage.end_after(20 * SECOND).await;
    outage.clock.advance(30 * SECOND).await;
    assert_eq!(outage.queue.stats().delayed, Some(1));
    outage.clock.advance(40 * SECOND).await;
    assert_eq!(receive(&outage.source).await.message.attempt(), 2);
}

#[tokio::test]
async fn closing_sends_an_ack_that_waits_for_its_next_try() {
    for millis in (6_000..20_000).step_by(500) {
        let (outage, receipt) = Outage::begin().await;
        drop(outage.source.ack(receipt));
        outage.end_after(Duration::from_millis(millis)).await;
        let source = Arc::clone(&outage.source);
        let closing = tokio::spawn(async move { source.close().await });
        outage.clock.advance(8 * SECOND).await;
        assert_eq!(outage.queue.acked(), 1, "after {millis} ms: {:?}", closing.await);
    }
}

#[tokio::test]
async fn an_ack_is_given_up_when_its_lease_has_ended() {
    let (outage, receipt) = Outage::begin().await;
    drop(outage.source.ack(receipt));
    outage.end_after(45 * SECOND).await;
    outage.clock.advance(10 * SECOND).await;
    assert_eq!((outage.queue.acked(), outage.queue.stats().ready), (0, 1));
}
