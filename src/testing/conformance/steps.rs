//! The steps that the cases share. Each has a timeout, and panics if it fails.
//!
//! The `has_…` and `try_…` functions find out what a source and its harness implement, so that a case tests only that.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::{Case, Harness};
use crate::clock::{SystemClock, within};
use crate::error::{Error, ErrorKind, Result, panic_text};
use crate::message::Message;
use crate::source::{Delivery, Health, MessageSource, Nack, adapt, engine_state};

/// The timeout for one step. It is long, because only tests that fail wait for it.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const NO_CLOSE: &str = "the source does not report `Health::Closed` after `close`";

pub(super) const NO_CUTS: &str = "the harness does not implement `cut_connections`";

pub(super) type Source = Arc<dyn MessageSource>;

/// Awaits a step. `what` names it in the panic if it times out.
pub(super) async fn with_timeout<R>(what: &str, work: impl Future<Output = R>) -> R {
    within(&SystemClock, STEP_TIMEOUT, work)
        .await
        .unwrap_or_else(|| panic!("{what} timed out after {STEP_TIMEOUT:?}"))
}

/// Opens a source as a consumer or a stream sees it.
pub(super) async fn open<H: Harness>(harness: &Case<H>) -> Source {
    let source = with_timeout("opening a source", harness.source()).await.expect("open a source");
    adapt(source)
}

/// Publishes a message for each id, with the id as its body.
pub(super) async fn publish<H: Harness>(harness: &Case<H>, ids: impl IntoIterator<Item = impl Into<String>>) {
    for id in ids {
        let id = id.into();
        send(harness, Message::new(id.clone()).with_id(id)).await;
    }
}

pub(super) async fn send<H: Harness>(harness: &Case<H>, message: Message) {
    with_timeout("publishing", harness.publish(message)).await.expect("publish");
}

pub(super) async fn receive(source: &Source) -> Delivery {
    with_timeout("receiving", source.receive()).await.expect("receive a message")
}

/// Receives the message with this id.
pub(super) async fn next(source: &Source, id: &str) -> Delivery {
    expect_id(receive(source).await, id)
}

pub(super) fn expect_id(delivery: Delivery, id: &str) -> Delivery {
    assert_eq!(delivery.message.id(), id, "the wrong message was received");
    delivery
}

/// Receives the message with this id, and does not settle it.
pub(super) async fn arrives(source: &Source, id: &str) {
    let _ = next(source, id).await;
}

pub(super) async fn ack(source: &Source, delivery: Delivery) {
    with_timeout("an ack", source.ack(delivery.receipt)).await.expect("ack");
}

pub(super) async fn nack(source: &Source, delivery: Delivery, nack: Nack) {
    with_timeout("a nack", source.nack(delivery.receipt, nack)).await.expect("nack");
}

pub(super) async fn release(source: &Source) {
    with_timeout("releasing", source.release()).await.expect("release");
}

pub(super) async fn close(source: &Source) {
    with_timeout("closing", source.close()).await.expect("close");
}

/// Checks that no message arrives for a while.
pub(super) async fn expect_nothing<H: Harness>(harness: &Case<H>, source: &Source) {
    tokio::select! {
        biased;
        received = source.receive() => panic!("received {received:?}, expected nothing"),
        () = harness.pass(harness.delay_unit() / 4) => {}
    }
}

/// Waits until the broker delivers unsettled messages of lost sources again.
pub(super) async fn pass_lease<H: Harness>(harness: &Case<H>) {
    if let Some(lease) = harness.capabilities().lease {
        harness.pass(lease + harness.delay_unit()).await;
    }
}

pub(super) async fn expect_stale(what: &str, settled: impl Future<Output = Result<()>>) {
    let Err(error) = with_timeout(what, settled).await else {
        panic!("{what} of a stale delivery succeeded")
    };
    assert_eq!(error.kind(), ErrorKind::Stale, "{error}");
}

/// Returns ids such as `m000`, which sort in their order.
pub(super) fn ids(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|index| format!("{prefix}{index:03}")).collect()
}

/// Checks that the queue has no message for `source`, which must be the only one that fetches.
///
/// A source that is still connecting also receives nothing. So it first has to receive a new message.
pub(super) async fn expect_empty<H: Harness>(harness: &Case<H>, source: &Source) {
    publish(harness, ["last"]).await;
    ack(source, next(source, "last").await).await;
    expect_nothing(harness, source).await;
}

/// Closes the source, and checks that no message returns, even after a lease.
pub(super) async fn expect_gone<H: Harness>(harness: &Case<H>, source: &Source) {
    close(source).await;
    let returns_unsettled =
        harness.capabilities().lease.is_some() || has_close(harness, source).await || try_cut(harness).await;
    if !returns_unsettled {
        harness.skips.part(NO_CUTS);
    }
    pass_lease(harness).await;
    expect_empty(harness, &open(harness).await).await;
}

/// Receives and acks messages until each of `ids` has arrived once.
pub(super) async fn expect_all(source: &Source, ids: &[String]) {
    let mut missing = ids.to_vec();
    while !missing.is_empty() {
        let delivery =
            with_timeout(&format!("receiving {missing:?}"), source.receive()).await.expect("receive");
        cross_off(&mut missing, &delivery);
        ack(source, delivery).await;
    }
}

/// Removes the id of a delivery from `missing`. Panics if it is not there.
pub(super) fn cross_off(missing: &mut Vec<String>, delivery: &Delivery) {
    let id = delivery.message.id();
    let index = missing.iter().position(|missing| missing == id);
    missing.remove(index.unwrap_or_else(|| panic!("{id} arrived twice, or was never sent")));
}

/// Receives a message from a source that may report a lost connection while it reconnects.
pub(super) async fn receive_again<H: Harness>(harness: &Case<H>, source: &Source) -> Delivery {
    let mut errors = 0;
    loop {
        match with_timeout("receiving", source.receive()).await {
            Ok(delivery) => return delivery,
            Err(error) => assert!(error.is_transient() && errors < 100, "a message did not arrive: {error}"),
        }
        errors += 1;
        harness.pass(Duration::from_millis(10)).await;
    }
}

/// Checks that a lost connection explains the error of a settlement.
pub(super) fn expect_lost(error: &Error) {
    assert!(error.kind() == ErrorKind::Stale || error.is_transient(), "expected a lost connection: {error}");
}

pub(super) async fn only_dead_letter<H: Harness>(harness: &Case<H>) -> Message {
    let mut letters =
        with_timeout("listing dead letters", harness.dead_letters()).await.expect("list dead letters");
    assert!(letters.len() == 1, "there are {} dead letters, expected 1", letters.len());
    letters.remove(0)
}

pub(super) fn has_engine(source: &Source) -> bool {
    engine_state(&**source).is_some()
}

/// Returns true if a source of this kind reports that it is closed. Unless it is an engine, only closing another one
/// shows that.
pub(super) async fn has_close<H: Harness>(harness: &Case<H>, source: &Source) -> bool {
    if has_engine(source) {
        return true;
    }
    let other = with_timeout("opening a source", harness.source()).await.expect("open a source");
    with_timeout("closing", other.close()).await.expect("close");
    other.health() == Health::Closed
}

/// Returns true if `extend` must notice a stale delivery. Without leases, its default may succeed.
pub(super) fn has_extend(source: &Source) -> bool {
    has_engine(source) || source.capabilities().lease.is_some()
}

/// Cuts the connections. Returns false if the harness cannot do that.
pub(super) async fn try_cut<H: Harness>(harness: &Case<H>) -> bool {
    match with_timeout("cutting the connections", harness.cut_connections()).await {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::Unsupported => false,
        Err(error) => panic!("cannot cut the connections: {error}"),
    }
}

/// Lets the broker return all messages in flight to the queue. Returns false if the harness cannot do that.
pub(super) async fn force_redelivery<H: Harness>(harness: &Case<H>) -> bool {
    if harness.capabilities().lease.is_none() {
        return try_cut(harness).await;
    }
    match with_timeout("ending the leases", harness.end_leases()).await {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::Unsupported => false,
        Err(error) => panic!("cannot end the leases: {error}"),
    }
}

/// Reports the skips of a case that has passed, and deletes its queue.
pub(super) async fn finish<H: Harness>(case: &str, Case { harness, skips }: Case<H>) {
    skips.report::<H>(case);
    with_timeout("tearing down", harness.tear_down()).await.expect("tear down");
}

/// Adds the rule to the panic of a case.
pub(super) async fn explained(rule: &str, checks: impl Future<Output = ()>) {
    if let Err(panic) = AssertUnwindSafe(checks).catch_unwind().await {
        panic!("The rule: {rule}\nThe finding: {}", panic_text(panic));
    }
}
