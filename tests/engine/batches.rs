//! Work that many messages share: one call for their acks, and one task for their waits.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use tokio::runtime::Handle;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::Engine;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::{Nack, Receipt};
use windlass::{BatchConsumer, BatchContext, Error, ErrorKind, HandlerError, MessageSource};

use super::hooked::hooked;
use crate::support::{drive, receive, sized};

const LEASE: Duration = Duration::from_secs(30);

fn leased_backlog(messages: usize) -> (ControlledClock, MemoryQueue) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    queue.set_lease(LEASE);
    (0..messages).for_each(|_| queue.publish("work"));
    (clock, queue)
}

fn assert_few_tasks_and_timers(clock: &ControlledClock) {
    let counts = (Handle::current().metrics().num_alive_tasks(), clock.sleepers());
    assert!(counts.0 < 10 && counts.1 < 10, "{counts:?}");
}

#[tokio::test]
async fn a_batch_of_acks_is_one_call_and_each_has_its_own_result() {
    let (clock, queue) = leased_backlog(3);
    let (mut driver, calls) = (hooked(&queue), Arc::new(Mutex::new(Vec::new())));
    let sizes = Arc::clone(&calls);
    driver.settle = Box::new(move |batch| {
        sizes.lock().unwrap().push(batch.len());
        std::future::ready(()).boxed()
    });
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(clock)));
    let mut receipts = vec![Receipt::new()];
    for _ in 0..3 {
        receipts.push(receive(&source).await.receipt);
    }
    receipts.insert(3, Receipt::new());
    queue.fail_next(Operation::Ack, Error::new(ErrorKind::Refused, "simulate"));
    let results = source.ack_batch(receipts).await;
    let kinds = Vec::from_iter(results.into_iter().map(|result| result.err().map(|error| error.kind())));
    assert_eq!(kinds, [Some(ErrorKind::Stale), Some(ErrorKind::Refused), None, Some(ErrorKind::Stale), None]);
    assert!(source.ack_batch(Vec::new()).await.is_empty());
    assert_eq!(*calls.lock().unwrap(), [3]);
}

#[tokio::test]
async fn a_batch_of_acks_gets_all_its_results_when_a_slow_broker_splits_it() {
    let (clock, queue) = leased_backlog(7);
    let (mut driver, calls) = (hooked(&queue), Arc::new(Mutex::new(Vec::new())));
    let (sizes, time) = (Arc::clone(&calls), clock.clone());
    driver.settle = Box::new(move |batch| {
        sizes.lock().unwrap().push(batch.len());
        time.sleep(Duration::from_secs(5))
    });
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    for count in [4, 3] {
        let mut receipts = Vec::new();
        for _ in 0..count {
            receipts.push(receive(&source).await.receipt);
        }
        let results = drive(&clock, source.ack_batch(receipts)).await;
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), count);
    }
    assert_eq!(*calls.lock().unwrap(), [4, 2, 1]);
}

#[tokio::test]
async fn the_leases_of_a_large_batch_need_no_task_each() {
    let size = sized(1_000, 10_000);
    let (clock, queue) = leased_backlog(size);
    let slow = |_: Vec<Bytes>, batch: BatchContext| {
        batch.contexts()[0].clock().sleep(LEASE * 2).map(Ok::<_, HandlerError>)
    };
    let consumer = BatchConsumer::with_codec(queue.source(), Raw, slow).max_batch_size(size).start().unwrap();
    clock.advance(LEASE).await;
    assert_eq!(consumer.in_flight(), size);
    assert_few_tasks_and_timers(&clock);
    clock.advance(LEASE * 2).await;
    assert_eq!((queue.acked(), consumer.stats().not_settled), (size as u64, 0));
}

#[tokio::test]
async fn the_leases_of_a_stream_need_no_task_each() {
    let (clock, queue) = leased_backlog(1_000);
    let held: Vec<_> = queue.source().deliveries().take(1_000).collect().await;
    clock.advance(LEASE * 2).await;
    assert_few_tasks_and_timers(&clock);
    for delivery in held {
        delivery.unwrap().ack().await.unwrap();
    }
}

#[tokio::test]
async fn forbidden_retries_need_no_task_each() {
    let (clock, queue) = leased_backlog(1_000);
    let source = queue.source();
    for number in 0..1_000 {
        queue.fail_next(Operation::Retry, Error::new(ErrorKind::Refused, "simulate").with_transient(false));
        let delay = LEASE * 2 + Duration::from_secs(number % 10);
        source.nack(receive(&source).await.receipt, Nack::retry_after(delay, "test")).await.unwrap();
    }
    assert_few_tasks_and_timers(&clock);
    clock.advance(LEASE * 2).await;
    assert_eq!(queue.stats().in_flight, Some(1_000));
    assert_eq!(receive(&source).await.message.attempt(), 2);
}
