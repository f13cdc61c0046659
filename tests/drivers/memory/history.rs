//! The history of a memory queue, and its messages in flight.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::memory::{Ending, MemoryBroker, MemoryQueue, Operation};
use windlass::source::{Cause, Nack, Settlement};
use windlass::{Context, Error, ErrorKind, HandlerError, Message, MessageSource, QueueConsumer};

use crate::support::{receive, short_retries};

const SECOND: Duration = Duration::from_secs(1);

fn queue_with(ids: &[&str]) -> (ControlledClock, MemoryQueue) {
    let clock = ControlledClock::new();
    let orders = MemoryBroker::with_clock(clock.clone()).queue("orders");
    ids.iter().for_each(|id| orders.publish(Message::new("").with_id(*id)));
    (clock, orders)
}

fn lines(queue: &MemoryQueue) -> Vec<String> {
    queue.history().to_string().lines().map(str::to_owned).collect()
}

fn ids(messages: &[Message]) -> Vec<&str> {
    messages.iter().map(Message::id).collect()
}

async fn nack_next(source: &Arc<dyn MessageSource>, nack: Nack) -> windlass::Result<()> {
    source.nack(receive(source).await.receipt, nack).await
}

#[tokio::test]
async fn each_kind_of_settlement_shows_its_reason_and_its_time() {
    let (clock, orders) = queue_with(&["a"]);
    let (source, start) = (orders.source(), clock.now());
    let declined = Nack::dead_letter(Cause::new("terminal").with_detail("declined"));
    for nack in [
        Nack::retry("reset"),
        Nack::retry_after(SECOND, "busy"),
        Nack::requeue_now("shutdown"),
        Nack::requeue_after(SECOND, "too_early"),
        declined.clone(),
    ] {
        nack_next(&source, nack).await.unwrap();
        clock.advance(SECOND).await;
    }
    orders.publish(Message::new("").with_id("b"));
    source.ack(receive(&source).await.receipt).await.unwrap();
    let expected = [
        "a attempt 1: retry (reset)",
        "a attempt 2: retry in 1s (busy)",
        "a attempt 3: requeue (shutdown)",
        "a attempt 3: requeue in 1s (too_early)",
        "a attempt 3: dead-letter (terminal: declined)",
        "b attempt 1: ack",
    ];
    assert_eq!(lines(&orders), expected);
    let entries = orders.history().entries;
    assert_eq!(
        entries.iter().map(|entry| (entry.at - start).as_secs()).collect::<Vec<_>>(),
        [0, 1, 2, 3, 4, 5]
    );
    assert_eq!((&*entries[4].id, entries[4].attempt), ("a", 3));
    assert_eq!(entries[4].ending, Ending::Settled(declined.into()));
}

#[tokio::test]
async fn the_settlements_of_a_consumer_are_shown() {
    let (clock, orders) = queue_with(&["a"]);
    let fail_once = |_: Bytes, context: Context| {
        std::future::ready(if context.attempt() == 1 { Err(HandlerError::failed("reset")) } else { Ok(()) })
    };
    let consumer = QueueConsumer::with_codec(orders.source(), Raw, fail_once)
        .retry_policy(short_retries())
        .start()
        .unwrap();
    clock.advance(SECOND).await;
    consumer.stop().await;
    assert_eq!(lines(&orders), ["a attempt 1: retry in 1s (handler_error: reset)", "a attempt 2: ack"]);
}

#[tokio::test]
async fn prefetched_messages_are_not_in_flight_and_return_without_an_entry() {
    let (clock, orders) = queue_with(&[]);
    (0..100).for_each(|number| orders.publish(Message::new("").with_id(number.to_string())));
    let source = orders.source();
    for _ in 0..20 {
        source.ack(receive(&source).await.receipt).await.unwrap();
    }
    let _held = (receive(&source).await, receive(&source).await);
    clock.advance(Duration::ZERO).await;
    assert_eq!(ids(&orders.in_flight()), ["20", "21"]);
    assert_eq!(orders.prefetched()[0].id(), "22");
    assert_eq!(orders.stats().in_flight, Some(2 + orders.prefetched().len() as u64));

    source.close().await.unwrap();
    assert_eq!(lines(&orders)[20..], [20, 21].map(|id| format!("{id} attempt 1: returned by its source")));
    assert_eq!((orders.in_flight().len(), orders.prefetched().len(), orders.messages().len()), (0, 0, 80));
}

#[tokio::test]
async fn until_notices_that_a_prefetched_message_is_received() {
    let (clock, orders) = queue_with(&["a"; 20]);
    let source = orders.source();
    for _ in 0..19 {
        source.ack(receive(&source).await.receipt).await.unwrap();
    }
    clock.advance(Duration::ZERO).await;
    assert_eq!(orders.prefetched().len(), 1);
    let mut waiting = Box::pin(orders.until(|orders| orders.in_flight().len() == 1));
    assert!((&mut waiting).now_or_never().is_none());
    let _held = receive(&source).await;
    waiting.await.unwrap();
}

#[tokio::test]
async fn a_failed_ack_is_shown_with_the_return_of_its_message() {
    let (clock, orders) = queue_with(&["a"]);
    orders.fail_next(Operation::Ack, Error::new(ErrorKind::Timeout, "ack"));
    let source = orders.source();
    source.ack(receive(&source).await.receipt).await.unwrap_err();
    clock.advance(SECOND * 60).await;
    assert_eq!(
        lines(&orders),
        ["a attempt 1: ack, not settled: timed out", "a attempt 1: returned by its source"]
    );
    let ending = &orders.history().entries[0].ending;
    assert!(matches!(ending, Ending::Failed { settlement: Settlement::Ack, kind: ErrorKind::Timeout, .. }));
}

#[tokio::test]
async fn a_refused_dead_letter_keeps_its_reason_until_it_is_accepted() {
    let (clock, orders) = queue_with(&["a"]);
    orders.fail_next(Operation::DeadLetter, Error::new(ErrorKind::Refused, "dead-letter"));
    let source = orders.source();
    nack_next(&source, Nack::dead_letter("terminal")).await.unwrap_err();
    let _receiving = tokio::spawn(async move { source.receive().await });
    clock.advance(SECOND * 60).await;
    let expected = [
        "a attempt 1: dead-letter (terminal), not settled: refused by the broker",
        "a attempt 1: requeue in 30s (terminal)",
        "a attempt 1: dead-letter (terminal)",
    ];
    assert_eq!(lines(&orders), expected);
}

#[tokio::test]
async fn a_retry_that_waits_in_the_process_counts_its_attempt() {
    let (clock, orders) = queue_with(&["a"]);
    orders.fail_next(Operation::Retry, Error::new(ErrorKind::Refused, "retry").with_transient(false));
    let source = orders.source();
    nack_next(&source, Nack::retry_after(SECOND, "busy")).await.unwrap();
    clock.advance(SECOND).await;
    source.ack(receive(&source).await.receipt).await.unwrap();
    let refused = "a attempt 1: retry in 1s (busy), not settled: refused by the broker";
    assert_eq!(lines(&orders), [refused, "a attempt 2: ack"]);
}

#[tokio::test]
async fn an_expired_lease_and_a_lost_connection_are_shown_instead_of_the_late_ack() {
    let (clock, orders) = queue_with(&["a"]);
    orders.set_lease(SECOND * 30);
    let (source, start) = (orders.source(), clock.now());
    let late = receive(&source).await;
    clock.advance(SECOND * 10).await;
    source.extend(&late.receipt).await.unwrap();
    clock.advance(SECOND * 50).await;
    assert_eq!(source.ack(late.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    let lost = receive(&source).await;
    orders.cut_connections();
    assert_eq!(source.ack(lost.receipt).await.unwrap_err().kind(), ErrorKind::Stale);

    assert_eq!(lines(&orders), ["a attempt 1: lease expired", "a attempt 1: connection lost"]);
    let times: Vec<_> = orders.history().entries.iter().map(|entry| (entry.at - start).as_secs()).collect();
    assert_eq!(times, [40, 60]);
    assert!(orders.in_flight().is_empty());
}

#[tokio::test]
async fn control_characters_are_escaped() {
    let (_, orders) = queue_with(&["a\nb"]);
    nack_next(&orders.source(), Nack::dead_letter("\u{1b}[2J")).await.unwrap();
    assert_eq!(lines(&orders), [r"a\nb attempt 1: dead-letter (\u{1b}[2J)"]);
}

#[tokio::test]
async fn only_the_last_entries_are_kept() {
    let (_, orders) = queue_with(&[]);
    (0..10_003).for_each(|number| orders.publish(Message::new("").with_id(number.to_string())));
    let source = orders.source();
    for _ in 0..10_003 {
        source.ack(receive(&source).await.receipt).await.unwrap();
    }
    let history = orders.history();
    assert_eq!((history.entries.len(), history.dropped), (10_000, 3));
    assert_eq!(lines(&orders)[..2], ["older entries dropped: 3", "3 attempt 1: ack"]);
    assert_eq!(history.entries[9_999].id, "10002");
}

#[tokio::test]
async fn an_entry_keeps_no_body_and_no_long_id() {
    let (_, orders) = queue_with(&[]);
    let body = Bytes::from(vec![0; 1 << 20]);
    orders.publish(Message::new(body.clone()).with_id(format!("x{}", "é".repeat(100_000))));
    let source = orders.source();
    nack_next(&source, Nack::retry("reset")).await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    source.close().await.unwrap();
    assert!(body.is_unique());
    assert_eq!(orders.history().entries.iter().map(|entry| entry.id.len()).collect::<Vec<_>>(), [255, 255]);
}
