//! Brokers that forbid retries, or are too busy for a settlement.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use windlass::clock::{Clock, ControlledClock};
use windlass::engine::{Action, Driver, Engine, Fetch, SourceFacts};
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::{Health, Nack, Prefetch};
use windlass::{Error, ErrorKind, Message, MessageSource, Result};

use crate::support::{Logs, log_to, receive};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a queue with the message `first`, on which these operations are forbidden once each.
fn forbidding(operations: &[Operation]) -> (ControlledClock, MemoryQueue) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    queue.publish("first");
    for operation in operations {
        queue.fail_next(*operation, Error::new(ErrorKind::Refused, "simulate").with_transient(false));
    }
    (clock, queue)
}

#[tokio::test]
async fn a_forbidden_retry_waits_in_the_process_with_one_warning() {
    for lease in [None, Some(MINUTE / 10)] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let (clock, queue) = forbidding(&[Operation::Retry; 2]);
        lease.into_iter().for_each(|lease| queue.set_lease(lease));
        let source = queue.source();
        let mut failing = receive(&source).await;
        for attempt in [2, 3] {
            source.nack(failing.receipt, Nack::retry_after(MINUTE, "test")).await.unwrap();
            clock.advance(MINUTE / 2).await;
            queue.publish("healthy");
            let healthy = receive(&source).await;
            assert_eq!(healthy.message.body(), "healthy");
            source.ack(healthy.receipt).await.unwrap();
            clock.advance(MINUTE / 2).await;
            failing = receive(&source).await;
            assert_eq!((failing.message.attempt(), source.health()), (attempt, Health::Ready));
        }
        source.ack(failing.receipt).await.unwrap();
        assert_eq!((queue.acked(), logs.text().matches("waiting in this process").count()), (3, 1));
    }
}

#[tokio::test]
async fn a_waiting_retry_that_the_broker_has_taken_back_is_left_to_the_broker() {
    let (clock, queue) = forbidding(&[Operation::Retry]);
    queue.set_lease(MINUTE);
    queue.fail_next(Operation::Extend, Error::new(ErrorKind::Stale, "simulate"));
    let source = queue.source();
    source.nack(receive(&source).await.receipt, Nack::retry_after(MINUTE / 60, "test")).await.unwrap();
    clock.advance(MINUTE * 3 / 4).await;
    assert!(source.receive().now_or_never().is_none());
    clock.advance(MINUTE / 2).await;
    source.ack(receive(&source).await.receipt).await.unwrap();
    assert_eq!((queue.messages().len(), queue.stats().in_flight), (0, Some(0)));
}

#[tokio::test]
async fn a_retry_that_a_full_broker_refuses_keeps_its_delay_and_moves_there_when_it_has_room() {
    for (refusals, is_stored) in [(2, true), (100, false)] {
        let (clock, queue) = forbidding(&[]);
        (0..refusals).for_each(|_| queue.fail_next(Operation::Retry, Error::new(ErrorKind::Refused, "fill")));
        let source = queue.source();
        source.nack(receive(&source).await.receipt, Nack::retry_after(MINUTE * 5, "test")).await.unwrap();
        clock.advance(MINUTE * 5 - Duration::from_secs(1)).await;
        assert_eq!(queue.stats().delayed, Some(is_stored.into()));
        queue.publish("healthy");
        assert_eq!(receive(&source).await.message.body(), "healthy");
        clock.advance(Duration::from_secs(1)).await;
        assert_eq!(receive(&source).await.message.attempt(), 2);
    }
}

#[tokio::test]
async fn a_retry_that_waits_in_the_process_returns_to_the_queue_at_the_end() {
    let (_clock, queue) = forbidding(&[Operation::Retry]);
    let source = queue.source();
    source.nack(receive(&source).await.receipt, Nack::retry_after(MINUTE, "test")).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(queue.messages()[0].unsettled_deliveries(), 0);
}

#[tokio::test]
async fn a_forbidden_dead_letter_waits_in_the_process_until_it_is_allowed() {
    let (clock, queue) = forbidding(&[Operation::DeadLetter, Operation::Retry].repeat(2));
    let source = queue.source();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("terminal")).await.unwrap_err();
    clock.advance(MINUTE / 2).await;
    assert!(source.receive().now_or_never().is_none() && queue.dead_letters().is_empty());
    clock.advance(MINUTE / 2).await;
    assert_eq!((queue.dead_letters().len(), queue.stats().in_flight), (1, Some(0)));
}

#[tokio::test]
async fn a_retry_in_the_process_keeps_its_attempt_while_the_workers_are_busy() {
    let (clock, queue) = forbidding(&[Operation::Retry]);
    let source = queue.source();
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    clock.advance(MINUTE).await;
    assert_eq!(receive(&source).await.message.attempt(), 2);
}

#[tokio::test]
async fn retries_in_the_process_stay_within_the_limit_in_bytes() {
    let (clock, queue) = forbidding(&[Operation::Retry; 100]);
    (0..99).for_each(|_| queue.publish(vec![0; 100_000]));
    let source = queue.source();
    source.set_prefetch(Prefetch::default().with_bytes(1_000_000));
    let _failing = tokio::spawn(async move {
        while let Ok(delivery) = source.receive().await {
            match delivery.message.attempt() {
                1 => source.nack(delivery.receipt, Nack::retry_after(MINUTE, "test")).await.unwrap(),
                _ => source.ack(delivery.receipt).await.unwrap(),
            }
        }
    });
    clock.advance(MINUTE / 2).await;
    assert!((10..=12).contains(&queue.stats().in_flight.unwrap()), "{queue:?}");
    clock.advance(MINUTE * 15).await;
    assert_eq!(queue.acked(), 100);
}

/// A driver whose refusals mean that the broker is busy.
struct Throttled<D>(D);

impl<D: Driver> Driver for Throttled<D> {
    type Token = D::Token;

    fn queue_name(&self) -> &str {
        self.0.queue_name()
    }

    fn facts(&self) -> SourceFacts {
        let mut facts = SourceFacts::new("throttled", self.0.facts().capabilities);
        facts.is_worth_repeating =
            |error| matches!(error.kind(), ErrorKind::Refused | ErrorKind::Disconnected);
        facts
    }

    async fn fetch(&self, request: Fetch) -> Result<Vec<(Message, D::Token)>> {
        self.0.fetch(request).await
    }

    async fn settle(&self, batch: &[(D::Token, Action)]) -> Result<Vec<Result<()>>> {
        self.0.settle(batch).await
    }
}

#[tokio::test]
async fn an_ack_that_an_earlier_call_may_have_carried_out_is_not_waited_for() {
    let (clock, queue) = forbidding(&[]);
    for kind in [ErrorKind::Refused, ErrorKind::Stale] {
        queue.fail_next(Operation::Ack, Error::new(kind, "simulate"));
    }
    let source = Engine::new(Throttled(queue.driver()), Arc::new(clock.clone()) as Arc<dyn Clock>);
    let acked = source.ack(source.receive().await.unwrap().receipt);
    clock.advance(Duration::from_millis(60)).await;
    assert_eq!(acked.now_or_never().unwrap().map_err(|error| error.kind()), Err(ErrorKind::Disconnected));
}

#[tokio::test]
async fn a_throttled_ack_is_repeated_for_some_seconds_and_keeps_its_kind() {
    for (refusals, expected) in [(7, Ok(())), (100, Err(ErrorKind::Refused))] {
        let (clock, queue) = forbidding(&[]);
        (0..refusals)
            .for_each(|_| queue.fail_next(Operation::Ack, Error::new(ErrorKind::Refused, "simulate")));
        let source = Engine::new(Throttled(queue.driver()), Arc::new(clock.clone()) as Arc<dyn Clock>);
        let acked = source.ack(source.receive().await.unwrap().receipt);
        clock.advance(Duration::from_secs(7)).await;
        assert_eq!(acked.now_or_never().unwrap().map_err(|error| error.kind()), expected);
    }
}
