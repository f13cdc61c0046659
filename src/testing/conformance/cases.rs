//! The cases that every source must pass, and the function that runs one.
//!
//! The name of a case is a sentence, and becomes the name of a test in users' crates. To add a case, write its function
//! here, and list it with its rule in `rules.rs`.

use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{join, join_all};
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use super::lease::Lease;
use super::partitions::{expect_partition_handover, hand_over, open_two};
use super::stale::{
    a_delivery_that_another_source_took_over_is_stale, a_delivery_that_arrived_again_is_stale,
};
use super::steps::{
    NO_CLOSE, NO_CUTS, Source, ack, arrives, close, cross_off, expect_all, expect_empty, expect_gone,
    expect_id, expect_lost, expect_nothing, expect_stale, explained, finish, has_close, has_engine,
    has_extend, ids, nack, next, only_dead_letter, open, pass_lease, publish, receive, receive_again,
    release, send, try_cut, with_timeout,
};
use super::{Case, Harness, Skips};
use crate::error::ErrorKind;
use crate::message::{HeaderValue, Headers, Message};
use crate::source::{DeadLetter, Delivery, Health, Nack, Prefetch};

const NO_LEASES: &str = "the broker does not use leases";

const NOT_COUNTED: &str = "the broker does not count unsettled deliveries";

#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_run {
    ($($case:ident: $rule:literal,)+) => {
        /// Runs one case. Panics if the source breaks the rule, or if a step of the harness fails.
        pub async fn run<H: Harness>(case: &'static str) {
            let harness = with_timeout("setting up", H::set_up(case)).await.expect("set up");
            let harness = Case { harness, skips: Skips::default() };
            let checks = async {
                match case {
                    $(stringify!($case) => explained($rule, Box::pin($case(&harness))).await,)+
                    _ => panic!("there is no case {case}"),
                }
            };
            Box::pin(checks).await;
            finish(case, harness).await;
        }
    };
}

crate::__conformance_cases!(__conformance_run);

async fn any_body_arrives_unchanged<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let bodies = [Vec::new(), (0..=255).collect(), vec![0x61; 200_000]];
    for body in bodies {
        send(harness, Message::new(body.clone()).with_id("a")).await;
        let delivery = next(&source, "a").await;
        assert!(delivery.message.body()[..] == body[..], "a body of {} bytes has changed", body.len());
        ack(&source, delivery).await;
    }
}

async fn every_type_of_header_arrives_unchanged<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let list = vec![HeaderValue::I32(1), HeaderValue::Text("a".into()), HeaderValue::Null];
    let table: Headers = [("inner", HeaderValue::I64(-1))].into_iter().collect();
    let headers: Headers = [
        ("null", HeaderValue::Null),
        ("bool", HeaderValue::Bool(true)),
        ("i8", HeaderValue::I8(-1)),
        ("u8", HeaderValue::U8(255)),
        ("i16", HeaderValue::I16(-1)),
        ("u16", HeaderValue::U16(65_535)),
        ("i32", HeaderValue::I32(-1)),
        ("u32", HeaderValue::U32(u32::MAX)),
        ("i64", HeaderValue::I64(i64::MIN)),
        ("f32", HeaderValue::F32(1.5)),
        ("f64", HeaderValue::F64(-1.5)),
        ("decimal", HeaderValue::Decimal { scale: 2, value: 12_345 }),
        ("timestamp", HeaderValue::Timestamp(1_700_000_000)),
        ("text", HeaderValue::Text("äöü".into())),
        ("raw text", HeaderValue::RawText(Bytes::from_static(b"\xff\xfe"))),
        ("bytes", HeaderValue::Bytes(Bytes::from_static(b"\x00\xff"))),
        ("list", HeaderValue::List(list)),
        ("table", HeaderValue::Table(table)),
    ]
    .into_iter()
    .collect();
    let changed: Vec<_> =
        headers.iter().filter(|(_, value)| !harness.carries(value)).map(|(name, _)| name).collect();
    if !changed.is_empty() {
        harness.skips.part(&format!("the broker may change these types: {}", changed.join(", ")));
    }
    send(harness, Message::new("").with_headers(headers.clone())).await;
    let check = |message: &Message| {
        for (name, value) in headers.iter() {
            let arrived = message.headers().get(name);
            assert!(arrived.is_some(), "the header `{name}` is missing");
            assert!(
                !harness.carries(value) || arrived == Some(value),
                "`{name}` is {arrived:?}, expected {value:?}"
            );
        }
    };
    let delivery = receive(&source).await;
    check(&delivery.message);
    check(&retry(harness, &source, delivery).await);
}

async fn id_and_properties_arrive<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let sent = Message::new("{}")
        .with_id("order-7")
        .with_content_type("application/json")
        .with_content_encoding("identity")
        .with_correlation_id("request-3");
    send(harness, sent).await;
    let message = next(&source, "order-7").await.message;
    assert_eq!(message.content_type(), Some("application/json"));
    assert_eq!(message.content_encoding(), Some("identity"));
    assert_eq!(message.conversation_id(), "request-3");
}

async fn the_capabilities_are_as_declared<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let (actual, mut declared) = (source.capabilities(), harness.capabilities());
    // Harnesses that are older than this field cannot declare it.
    if actual.retries_overtake && !declared.retries_overtake {
        harness.skips.part("the harness does not declare `retries_overtake`");
        declared.retries_overtake = true;
    }
    assert_eq!(actual, declared);
    assert!(!source.queue_name().is_empty(), "the queue has no name");
    assert_eq!(source.health(), Health::Ready);
}

async fn an_empty_queue_delivers_nothing<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    expect_nothing(harness, &source).await;
    expect_empty(harness, &source).await;
}

async fn a_new_message_is_the_first_attempt<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    // Publishing a received message again resets its counts.
    send(harness, Message::new("").with_id("a").with_attempt(5).with_unsettled_deliveries(3)).await;
    let before = source.clock().wall();
    let message = next(&source, "a").await.message;
    assert_eq!((message.attempt(), message.unsettled_deliveries()), (1, 0));
    let (second, received_at) = (Duration::from_secs(1), message.received_at());
    assert!(
        before - second <= received_at && received_at <= source.clock().wall() + second,
        "{received_at:?}"
    );
}

async fn a_waiting_receive_gets_a_later_message<H: Harness>(harness: &Case<H>) {
    let (source, other) = open_two(harness).await;
    let waiting = tokio::spawn({
        let source = Arc::clone(&source);
        async move { receive(&source).await.message }
    });
    expect_nothing(harness, &other).await;
    drop(other);
    publish(harness, ["a"]).await;
    harness.pass(harness.delay_unit()).await;
    assert_eq!(waiting.await.expect("receive").id(), "a");
}

async fn messages_arrive_in_order<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let ids = ids("m", 50);
    publish(harness, &ids).await;
    for id in &ids {
        ack(&source, next(&source, id).await).await;
    }
}

async fn batches_have_their_size_and_the_order_of_the_queue<H: Harness>(harness: &Case<H>) {
    let (source, sent) = (open(harness).await, ids("m", 20));
    publish(harness, &sent).await;
    let mut received = Vec::new();
    while received.len() < sent.len() {
        let batch =
            with_timeout("receiving a batch", source.receive_batch(7)).await.expect("receive a batch");
        assert!((1..=7).contains(&batch.len()), "a batch has {} messages, expected 1 to 7", batch.len());
        for delivery in batch {
            received.push(delivery.message.id().to_owned());
            ack(&source, delivery).await;
        }
    }
    assert_eq!(received, sent);
}

async fn a_message_in_flight_is_not_delivered_again<H: Harness>(harness: &Case<H>) {
    let (source, other) = open_two(harness).await;
    publish(harness, ["a"]).await;
    let delivery = next(&source, "a").await;
    release(&source).await;
    let (receiver, idle) =
        if harness.capabilities().partitioned { (&source, &other) } else { (&other, &source) };
    expect_empty(harness, receiver).await;
    expect_nothing(harness, idle).await;
    ack(&source, delivery).await;
}

async fn a_message_that_is_not_in_use_stays_in_flight<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    publish(harness, ["a"]).await;
    let delivery = next(&source, "a").await;
    assert!(
        source.set_in_use(&delivery.receipt, false),
        "`set_in_use(false)` returned false for a message in flight"
    );
    expect_empty(harness, &source).await;
    assert!(
        source.set_in_use(&delivery.receipt, true),
        "`set_in_use(true)` returned false for a message in flight"
    );
    ack(&source, delivery).await;
    close(&source).await;
    expect_empty(harness, &open(harness).await).await;
}

async fn receivers_of_one_source_share_the_messages<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    share(harness, vec![source; 8]).await;
}

async fn two_sources_share_the_messages<H: Harness>(harness: &Case<H>) {
    let (source, other) = open_two(harness).await;
    if harness.capabilities().partitioned {
        expect_partition_handover(harness, &source, &other).await;
    } else {
        share(harness, vec![source, other]).await;
    }
}

/// Checks that each message is received once, and that each of `sources` receives some.
async fn share<H: Harness>(harness: &Case<H>, sources: Vec<Source>) {
    let ids = ids("m", 200);
    publish(harness, &ids).await;
    let (received, mut arrived) = tokio::sync::mpsc::channel(ids.len());
    let mut receivers = JoinSet::new();
    let all_have_one = Arc::new(Barrier::new(sources.len()));
    for source in sources {
        let (received, mut all_have_one) = (received.clone(), Some(Arc::clone(&all_have_one)));
        receivers.spawn(async move {
            loop {
                let delivery = source.receive().await.expect("receive");
                let id = delivery.message.id().to_owned();
                ack(&source, delivery).await;
                received.send(id).await.expect("the case outlives its receivers");
                if let Some(barrier) = all_have_one.take() {
                    barrier.wait().await;
                }
            }
        });
    }
    let mut seen = Vec::new();
    while seen.len() < ids.len() {
        tokio::select! {
            biased;
            Some(Err(error)) = receivers.join_next() => panic!("a receiver failed: {error}"),
            id = with_timeout("sharing 200 messages", arrived.recv()) => seen.extend(id),
        }
    }
    seen.sort();
    assert_eq!(seen, ids);
    receivers.shutdown().await;
}

async fn a_slow_consumer_leaves_messages_to_a_fast_one<H: Harness>(harness: &Case<H>) {
    let slow = open(harness).await;
    // Only the receivers of one source can share a partition.
    let fast = if harness.capabilities().partitioned { Arc::clone(&slow) } else { open(harness).await };
    let mut missing = ids("m", 50);
    publish(harness, &missing).await;
    // By default, the engine requeues unused prefetched messages after a while, which would hide that the driver took too many.
    slow.set_prefetch(Prefetch::default().with_ordered(true));
    let held = receive(&slow).await;
    cross_off(&mut missing, &held);
    while missing.len() > 25 {
        let delivery =
            with_timeout("receiving beside a slow consumer", fast.receive()).await.expect("receive");
        cross_off(&mut missing, &delivery);
        ack(&fast, delivery).await;
    }
    slow.set_prefetch(Prefetch::default());
    expect_all(&fast, &missing).await;
}

async fn dropping_a_receive_loses_no_message<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let lease = Lease::from_now(harness, &source);
    let mut missing = Vec::new();
    for (round, id) in ids("m", 20).into_iter().enumerate() {
        publish(harness, [&id]).await;
        missing.push(id);
        if let Some(received) = poll_and_drop(source.receive(), 1 + round % 4).await {
            let delivery = received.expect("receive");
            cross_off(&mut missing, &delivery);
            ack(&source, delivery).await;
        }
    }
    // The source stays open, because closing it would also return the messages that it has lost.
    lease.expect_all(&source, &missing).await;
}

/// Polls a future at most `polls` times, so that it is dropped at one of its first waits.
async fn poll_and_drop<F: Future + Unpin>(mut future: F, polls: usize) -> Option<F::Output> {
    for round in 0..polls {
        if round > 0 {
            tokio::task::yield_now().await;
        }
        if let Poll::Ready(output) = futures::poll!(&mut future) {
            return Some(output);
        }
    }
    None
}

async fn an_acked_message_never_returns<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    publish(harness, ["a"]).await;
    ack(&source, next(&source, "a").await).await;
    expect_gone(harness, &source).await;
}

async fn closing_after_an_ack_does_not_undo_it<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    publish(harness, ["a"]).await;
    drop(source.ack(next(&source, "a").await.receipt));
    expect_gone(harness, &source).await;
}

async fn settling_one_message_leaves_the_others<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let lease = Lease::from_now(harness, &source);
    publish(harness, ["a", "b", "c"]).await;
    let (a, b, c) = (next(&source, "a").await, next(&source, "b").await, next(&source, "c").await);
    ack(&source, b).await;
    if !has_close(harness, &source).await {
        nack(&source, a, Nack::requeue_now("test")).await;
        nack(&source, c, Nack::requeue_now("test")).await;
    }
    close(&source).await;
    let other = open(harness).await;
    lease.expect_all(&other, &["a".into(), "c".into()]).await;
    expect_empty(harness, &other).await;
}

async fn a_dropped_settlement_is_carried_out<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let lease = Lease::from_now(harness, &source);
    publish(harness, ["a", "b"]).await;
    let (a, b) = (next(&source, "a").await, next(&source, "b").await);
    drop(source.ack(a.receipt));
    drop(source.nack(b.receipt, Nack::requeue_now("test")));
    ack(&source, lease.next(&source, "b").await).await;
    // Without its ack, `a` would be in flight until now.
    close(&source).await;
    expect_empty(harness, &open(harness).await).await;
}

async fn a_receipt_of_another_source_is_stale<H: Harness>(harness: &Case<H>) {
    let (source, other) = open_two(harness).await;
    let lease = Lease::from_now(harness, &source);
    publish(harness, ["a"]).await;
    let a = next(&source, "a").await;
    if a.receipt.has_token() || !has_engine(&source) {
        return harness.skips.all("the source is not required to recognize its own receipts");
    }
    release(&source).await;
    if harness.capabilities().partitioned {
        expect_stale("an extension", other.extend(&a.receipt)).await;
        close(&source).await;
        // Both deliveries have the same place in the partition.
        let again = lease.next(&other, "a").await;
        expect_stale("an ack", other.ack(a.receipt)).await;
        return ack(&other, again).await;
    }
    // Both are first deliveries, so the broker may have given them the same number.
    publish(harness, ["b"]).await;
    let b = next(&other, "b").await;
    expect_stale("an extension", other.extend(&a.receipt)).await;
    expect_stale("an ack", other.ack(a.receipt)).await;
    ack(&other, b).await;
    close(&source).await;
    ack(&other, lease.next(&other, "a").await).await;
}

async fn a_requeued_message_returns_as_the_same_attempt<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let lease = Lease::from_now(harness, &source);
    publish(harness, ["a"]).await;
    nack(&source, next(&source, "a").await, Nack::requeue_now("test")).await;
    let delivery = lease.next(&source, "a").await;
    expect_first_attempt(harness, &delivery);
}

async fn settlements_of_all_kinds_at_once_keep_their_effects<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    publish(harness, ["acked", "acked again", "dead", "requeued", "retried", "postponed"]).await;
    let acked = next(&source, "acked").await;
    let first = next(&source, "acked again").await;
    let mut nacks = Vec::new();
    for (id, nack) in [
        ("dead", Nack::dead_letter("test")),
        ("requeued", Nack::requeue_now("test")),
        ("retried", Nack::retry_after(Duration::ZERO, "test")),
        ("postponed", Nack::requeue_after(Duration::ZERO, "test")),
    ] {
        nacks.push((next(&source, id).await.receipt, nack));
    }
    // A broker may keep a retry in another place, so its ack can take another path.
    nack(&source, first, Nack::retry("test")).await;
    let second = next(&source, "acked again").await;

    let acks = source.ack_batch(vec![acked.receipt, second.receipt]);
    let nacks = join_all(nacks.into_iter().map(|(receipt, nack)| source.nack(receipt, nack)));
    let (acks, nacks) = with_timeout("settling", join(acks, nacks)).await;
    assert_eq!(acks.len(), 2, "`ack_batch` must return a result for each receipt");
    acks.into_iter().chain(nacks).for_each(|result| result.expect("settle"));
    expect_all(&source, &["requeued", "retried", "postponed"].map(String::from)).await;
    expect_gone(harness, &source).await;
    assert_eq!(only_dead_letter(harness).await.id(), "dead");
}

fn expect_first_attempt<H: Harness>(harness: &Case<H>, delivery: &Delivery) {
    if harness.capabilities().exact_attempts {
        assert_eq!(delivery.message.attempt(), 1, "the attempt has changed");
    } else {
        harness.skips.part("the broker counts each delivery as an attempt");
    }
}

async fn a_retry_is_the_next_attempt<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let mut lease = Lease::from_now(harness, &source);
    publish(harness, ["a"]).await;
    let mut delivery = next(&source, "a").await;
    for attempt in 2..=5 {
        let next_lease = Lease::from_now(harness, &source);
        nack(&source, delivery, Nack::retry("test")).await;
        (delivery, lease) = (lease.next(&source, "a").await, next_lease);
        assert_eq!(delivery.message.attempt(), attempt, "the retry has the wrong attempt");
    }
}

async fn a_delayed_retry_returns_after_its_delay<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let mut lease = Lease::from_now(harness, &source);
    publish(harness, ["a"]).await;
    let mut delivery = next(&source, "a").await;
    for attempt in 2..=3 {
        let due = source.clock().now() + harness.delay_unit();
        nack(&source, delivery, Nack::retry_after(harness.delay_unit(), "test")).await;
        delivery = next_at(harness, &source, lease, due).await;
        lease = Lease::from_now(harness, &source);
        assert_eq!(delivery.message.attempt(), attempt, "the retry has the wrong attempt");
    }
}

/// Receives the message `a`, whose delay ends at `due`, and checks that it does not arrive much earlier.
async fn next_at<H: Harness>(harness: &Case<H>, source: &Source, lease: Lease<'_>, due: Instant) -> Delivery {
    let arrival = async {
        // An exact attempt shows that the retry returned the message, and not the end of its lease.
        let is_exact = harness.capabilities().exact_attempts;
        let delivery = if is_exact { receive(source).await } else { lease.receive_at(source, due).await };
        (expect_id(delivery, "a"), source.clock().now())
    };
    let ((delivery, at), ()) = tokio::join!(arrival, harness.pass(harness.delay_unit()));
    assert!(at + harness.delay_unit() / 2 >= due, "the message arrived {:?} early", due - at);
    delivery
}

async fn a_long_delay_does_not_hold_up_a_short_one<H: Harness>(harness: &Case<H>) {
    let (source, unit) = (open(harness).await, harness.delay_unit());
    publish(harness, ["long", "short", "other"]).await;
    let (long, short) = (next(&source, "long").await, next(&source, "short").await);
    nack(&source, long, Nack::retry_after(unit * 30, "test")).await;
    nack(&source, short, Nack::retry_after(unit, "test")).await;
    ack(&source, next(&source, "other").await).await;
    harness.pass(unit).await;
    ack(&source, next(&source, "short").await).await;
    // If `short` had waited for `long`, both would be due now.
    expect_nothing(harness, &source).await;
}

async fn a_delay_outlives_its_source<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let lease = Lease::from_now(harness, &source);
    publish(harness, ["a"]).await;
    let delivery = next(&source, "a").await;
    let due = source.clock().now() + harness.delay_unit();
    nack(&source, delivery, Nack::retry_after(harness.delay_unit(), "test")).await;
    close(&source).await;
    let source = open(harness).await;
    assert_eq!(next_at(harness, &source, lease, due).await.message.attempt(), 2);
}

async fn a_retried_message_is_unchanged<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    send(harness, sample()).await;
    expect_sample(&retry(harness, &source, next(&source, "a").await).await);
}

async fn a_postponed_message_returns_after_its_delay_as_the_same_attempt<H: Harness>(harness: &Case<H>) {
    let mut source = open(harness).await;
    let mut lease = Lease::from_now(harness, &source);
    send(harness, sample()).await;
    let mut delivery = next(&source, "a").await;
    for changes_source in [false, true] {
        let due = source.clock().now() + harness.delay_unit();
        nack(&source, delivery, Nack::requeue_after(harness.delay_unit(), "test")).await;
        if changes_source {
            close(&source).await;
            source = open(harness).await;
        }
        delivery = next_at(harness, &source, lease, due).await;
        lease = Lease::from_now(harness, &source);
        expect_sample(&delivery.message);
        expect_first_attempt(harness, &delivery);
        assert_eq!(
            delivery.message.unsettled_deliveries(),
            0,
            "the redelivery was counted as an unsettled delivery, as after a crash"
        );
    }
}

/// Retries a first attempt after a delay, and returns the second one.
async fn retry<H: Harness>(harness: &Case<H>, source: &Source, delivery: Delivery) -> Message {
    nack(source, delivery, Nack::retry_after(harness.delay_unit(), "test")).await;
    harness.pass(harness.delay_unit()).await;
    let message = receive(source).await.message;
    assert_eq!(message.attempt(), 2, "the original arrived instead of its retry");
    message
}

/// Returns a message in which no property has its default.
fn sample() -> Message {
    Message::new(vec![0, 0xff, 0x80])
        .with_id("a")
        .with_header("tenant", "acme")
        .with_content_type("application/octet-stream")
        .with_content_encoding("identity")
        .with_correlation_id("request-3")
}

fn expect_sample(message: &Message) {
    let sent = sample();
    assert_eq!(message.id(), sent.id());
    assert_eq!(message.body(), sent.body());
    assert_eq!(message.headers().get("tenant"), sent.headers().get("tenant"));
    assert_eq!(message.content_type(), sent.content_type());
    assert_eq!(message.content_encoding(), sent.content_encoding());
    assert_eq!(message.conversation_id(), sent.conversation_id());
}

async fn a_dead_letter_never_returns<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    publish(harness, ["a", "b"]).await;
    nack(&source, next(&source, "a").await, Nack::dead_letter("test")).await;
    ack(&source, next(&source, "b").await).await;
    expect_gone(harness, &source).await;
}

async fn a_dead_letter_has_its_message_and_its_cause<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    send(harness, sample()).await;
    nack(&source, next(&source, "a").await, Nack::retry("first")).await;
    let delivery = next(&source, "a").await;
    let cause = crate::source::Cause::new("terminal").with_detail("card declined");
    nack(&source, delivery, Nack::dead_letter(cause.clone())).await;
    let letter = only_dead_letter(harness).await;
    expect_sample(&letter);
    let record = DeadLetter::of(&letter).expect("a dead letter has a record");
    assert_eq!((record.cause, record.attempts), (cause, 2));
    if source.queue_name() != "unnamed" {
        assert_eq!(record.queue, source.queue_name());
    }
}

async fn a_message_returns_when_its_lease_ends<H: Harness>(harness: &Case<H>) {
    let Some(lease) = harness.capabilities().lease else { return harness.skips.all(NO_LEASES) };
    let source = open(harness).await;
    publish(harness, ["a"]).await;
    let _held = next(&source, "a").await;
    harness.pass(lease / 2).await;
    expect_nothing(harness, &source).await;
    harness.pass(lease).await;
    let delivery = next(&source, "a").await;
    expect_first_attempt(harness, &delivery);
}

async fn extending_a_lease_keeps_the_message<H: Harness>(harness: &Case<H>) {
    if harness.capabilities().lease.is_none() {
        harness.skips.part(NO_LEASES);
    }
    let source = open(harness).await;
    publish(harness, ["a"]).await;
    let delivery = next(&source, "a").await;
    for _ in 0..4 {
        harness.pass(harness.capabilities().lease.map_or(harness.delay_unit(), |lease| lease / 2)).await;
        with_timeout("an extension", source.extend(&delivery.receipt)).await.expect("extend");
    }
    expect_empty(harness, &source).await;
    ack(&source, delivery).await;
}

/// The source knows from its clock that the lease is over. In the cases of [`super::stale`], only the driver knows.
async fn a_delivery_is_stale_after_its_lease_and_arrives_again<H: Harness>(harness: &Case<H>) {
    if harness.capabilities().lease.is_none() {
        return harness.skips.all(NO_LEASES);
    }
    let source = open(harness).await;
    publish(harness, ["a", "b"]).await;
    let (a, b) = (next(&source, "a").await, next(&source, "b").await);
    pass_lease(harness).await;
    expect_stale("an extension", source.extend(&a.receipt)).await;
    expect_stale("an ack", source.ack(a.receipt)).await;
    expect_stale("a nack", source.nack(b.receipt, Nack::retry("test"))).await;
    expect_all(&source, &["a".into(), "b".into()]).await;
}

async fn a_lost_connection_loses_no_message<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    let ids = ids("m", 20);
    publish(harness, &ids).await;
    let _held = (receive(&source).await, receive(&source).await);
    if !try_cut(harness).await {
        return harness.skips.all(NO_CUTS);
    }
    pass_lease(harness).await;
    publish(harness, ["later"]).await;
    let mut missing: Vec<_> = ids.into_iter().chain(["later".to_owned()]).collect();
    let (mut received, mut acked) = (0, 0);
    while !missing.is_empty() {
        assert!(received < 1_000, "{missing:?} did not arrive, while other messages kept being redelivered");
        let delivery = receive_again(harness, &source).await;
        received += 1;
        missing.retain(|id| id != delivery.message.id());
        match with_timeout("an ack", source.ack(delivery.receipt)).await {
            Ok(()) => acked += 1,
            // The message may have been prefetched before the cut.
            Err(error) => expect_lost(&error),
        }
        harness.pass(Duration::from_millis(10)).await;
    }
    assert!(acked > 0, "no ack succeeded after the connection was lost");
}

async fn a_stale_ack_deletes_nothing<H: Harness>(harness: &Case<H>) {
    if harness.capabilities().lease.is_some() {
        return harness.skips.all("a delivery with a lease can outlive its connection");
    }
    let source = open(harness).await;
    publish(harness, ["a"]).await;
    let delivery = next(&source, "a").await;
    if !try_cut(harness).await {
        return harness.skips.all(NO_CUTS);
    }
    if harness.capabilities().partitioned {
        assert!(
            !source.set_in_use(&delivery.receipt, true),
            "`set_in_use(true)` returned true for a message from a lost partition"
        );
    }
    let settled = with_timeout("an ack", source.ack(delivery.receipt)).await;
    expect_lost(&settled.expect_err("an ack over a lost connection must fail"));
    hand_over(&source).await;
    arrives(&open(harness).await, "a").await;
}

/// By default, RabbitMQ deletes a message after 20 unsettled deliveries, so its queues need a higher limit.
async fn unsettled_deliveries_are_counted_and_lose_no_message<H: Harness>(harness: &Case<H>) {
    if !harness.counts_unsettled() {
        harness.skips.part(NOT_COUNTED);
    }
    publish(harness, ["a"]).await;
    for round in 0..25 {
        let source = open(harness).await;
        let delivery = next(&source, "a").await;
        if round > 0 && delivery.message.unsettled_deliveries() == 0 && !has_engine(&source) {
            harness.skips.part(NOT_COUNTED);
        } else if harness.counts_unsettled() {
            assert_eq!(delivery.message.unsettled_deliveries(), round);
        }
        if harness.capabilities().exact_attempts {
            assert_eq!(delivery.message.attempt(), 1);
        } else {
            // A requeue counts like any other delivery here, so there is no need to wait for the lease.
            nack(&source, delivery, Nack::requeue_now("test")).await;
            continue;
        }
        if !try_cut(harness).await {
            return harness.skips.all(NO_CUTS);
        }
        pass_lease(harness).await;
        hand_over(&source).await;
    }
}

async fn release_returns_prefetched_messages<H: Harness>(harness: &Case<H>) {
    // Only the release can return the messages of an ordered source. Others also return after a while.
    for ordered in [false, true] {
        let (source, other) = open_two(harness).await;
        source.set_prefetch(Prefetch::default().with_ordered(ordered));
        let ids = ids(if ordered { "b" } else { "a" }, 100);
        publish(harness, &ids).await;
        let lease = Lease::from_now(harness, &source);
        // A fast consumer prefetches.
        for id in &ids[..50] {
            drop(source.ack(next(&source, id).await.receipt));
        }
        release(&source).await;
        let (stay, leave) = ids[50..].split_at(if harness.capabilities().partitioned { 25 } else { 0 });
        for id in stay {
            ack(&source, lease.next(&source, id).await).await;
        }
        hand_over(&source).await;
        lease.expect_all(&other, leave).await;
        close(&other).await;
    }
}

async fn a_release_leaves_received_messages_alone<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    publish(harness, ["a", "b"]).await;
    let delivery = next(&source, "a").await;
    release(&source).await;
    ack(&source, delivery).await;
    ack(&source, next(&source, "b").await).await;
    expect_empty(harness, &source).await;
}

async fn releasing_during_a_fetch_returns_its_message<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    for id in ids("m", 10) {
        let lease = Lease::from_now(harness, &source);
        let receive = tokio::spawn({
            let source = Arc::clone(&source);
            async move {
                source
                    .receive()
                    .await
                    .map(|delivery| drop(source.nack(delivery.receipt, Nack::requeue_now(""))))
            }
        });
        tokio::task::yield_now().await;
        publish(harness, [&id]).await;
        receive.abort();
        match receive.await {
            Ok(received) => received.expect("receive"),
            Err(error) => assert!(error.is_cancelled(), "{error}"),
        }
        release(&source).await;
        if harness.capabilities().partitioned {
            ack(&source, lease.next(&source, &id).await).await;
        } else {
            expect_returned(harness, lease, &id).await;
        }
    }
}

/// Receives a message with a new source. Then closes that source, so that it does not prefetch the next message.
async fn expect_returned<H: Harness>(harness: &Case<H>, lease: Lease<'_>, id: &str) {
    let other = open(harness).await;
    ack(&other, lease.next(&other, id).await).await;
    close(&other).await;
}

async fn closing_during_a_fetch_returns_its_message<H: Harness>(harness: &Case<H>) {
    end_during_a_fetch(harness, async |source| close(&source).await).await;
}

async fn dropping_a_source_during_a_fetch_returns_its_message<H: Harness>(harness: &Case<H>) {
    end_during_a_fetch(harness, async |source| drop(source)).await;
}

/// Ends a source while it fetches, and checks that another one gets the message without waiting for a lease.
async fn end_during_a_fetch<H: Harness>(harness: &Case<H>, end: impl AsyncFn(Source)) {
    for round in 0..10 {
        let source = open(harness).await;
        if !has_close(harness, &source).await {
            return harness.skips.all(NO_CLOSE);
        }
        let lease = Lease::from_now(harness, &source);
        let id = format!("m{round}");
        let fetching = async {
            if let Poll::Ready(Err(error)) = futures::poll!(source.receive()) {
                panic!("cannot receive: {error}");
            }
            for _ in 0..round {
                tokio::task::yield_now().await;
            }
        };
        if round % 2 == 0 {
            tokio::join!(fetching, publish(harness, [&id]));
        } else {
            // In a race, the fetch might always come first and find nothing.
            publish(harness, [&id]).await;
            fetching.await;
        }
        end(source).await;
        expect_returned(harness, lease, &id).await;
    }
}

async fn a_closed_source_refuses_everything<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    if !has_close(harness, &source).await {
        return harness.skips.all(NO_CLOSE);
    }
    let lease = Lease::from_now(harness, &source);
    publish(harness, ["a", "b"]).await;
    let (a, b) = (next(&source, "a").await, next(&source, "b").await);
    let waiting = tokio::spawn({
        let source = Arc::clone(&source);
        async move { source.receive().await.map(|delivery| delivery.message) }
    });
    tokio::task::yield_now().await;
    close(&source).await;
    let waited = with_timeout("a receive on a closed source", waiting).await.expect("join");
    assert_eq!(waited.expect_err("the source is closed").kind(), ErrorKind::Closed);
    let error = with_timeout("a receive on a closed source", source.receive())
        .await
        .expect_err("the source is closed");
    assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Closed, false));
    if has_extend(&source) {
        expect_stale("an extension", source.extend(&a.receipt)).await;
    }
    expect_stale("an ack", source.ack(a.receipt)).await;
    expect_stale("a nack", source.nack(b.receipt, Nack::dead_letter("test"))).await;
    assert_eq!(source.health(), Health::Closed);
    lease.expect_all(&open(harness).await, &["a".into(), "b".into()]).await;
}

async fn a_source_can_be_closed_several_times<H: Harness>(harness: &Case<H>) {
    let source = open(harness).await;
    if !has_close(harness, &source).await {
        return harness.skips.all(NO_CLOSE);
    }
    let lease = Lease::from_now(harness, &source);
    publish(harness, ["a"]).await;
    let _held = next(&source, "a").await;
    tokio::join!(close(&source), close(&source));
    close(&source).await;
    expect_returned(harness, lease, "a").await;
    let unused = open(harness).await;
    close(&unused).await;
}
