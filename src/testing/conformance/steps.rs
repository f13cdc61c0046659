//! The steps that the cases share. Each has a time limit, and panics if it fails.

use std::sync::Arc;
use std::time::Duration;

use super::{Harness, Case};
use crate::clock::{SystemClock, within};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Delivery, MessageSource, Nack, adapt, Health, engine_state};


pub(super) type Source = Arc<dyn MessageSource>;

/// The time limit for one step. It is long, because only tests that fail wait for it.
const LIMIT: Duration = Duration::from_secs(60);

pub(super) async fn soon<R>(what: &str, work: impl Future<Output = R>) -> R {
    within(&SystemClock, LIMIT, work).await.unwrap_or_else(|| panic!("{what} timed out after {LIMIT:?}"))
}

/// Opens a source as a consumer or a stream sees it.
pub(super) async fn open<H: Harness>(harness: &Case<H>) -> Source {
    let source = soon("opening a source", harness.source()).await.expect("open a source");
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
    soon("publishing", harness.publish(message)).await.expect("publish");
}

pub(super) async fn receive(source: &Source) -> Delivery {
    soon("receiving", source.receive()).await.expect("receive a message")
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
    soon("an ack", source.ack(delivery.receipt)).await.expect("ack");
}

pub(super) async fn nack(source: &Source, delivery: Delivery, nack: Nack) {
    soon("a nack", source.nack(delivery.receipt, nack)).await.expect("nack");
}

pub(super) async fn release(source: &Source) {
    soon("releasing", source.release()).await.expect("release");
}

pub(super) async fn close(source: &Source) {
    soon("closing", source.close()).await.expect("close");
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
    let Err(error) = soon(what, settled).await else { panic!("{what} of a stale delivery succeeded") };
    assert_eq!(error.kind(), ErrorKind::Stale, "{error}");
}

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
        let delivery = soon(&format!("receiving {missing:?}"), source.receive()).await.expect("receive");
        cross_off(&mut missing, &delivery);
        ack(source, delivery).await;
    }
}

pub(super) fn cross_off(missing: &mut Vec<String>, delivery: &Delivery) {
    let id = delivery.message.id();
    let index = missing.iter().position(|missing| missing == id);
    missing.remove(index.unwrap_or_else(|| panic!("{id} arrived twice, or was never sent")));
}

/// Receives a message from a source that may report a lost connection while it reconnects.
pub(super) async fn receive_again<H: Harness>(harness: &Case<H>, source: &Source) -> Delivery {
    let mut errors = 0;
    loop {
        match soon("receiving", source.receive()).await {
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
    let mut letters = soon("listing dead letters", harness.dead_letters()).await.expect("list dead letters");
    assert!(letters.len() == 1, "there are {} dead letters, expected 1", letters.len());
    letters.remove(0)
}

// JOINED: Finds out what a source and its harness implement, so that a case tests only that.

pub(super) const NO_CLOSE: &str = "the source does not report `Health::Closed` after `close`";
pub(super) const NO_CUTS: &str = "the harness does not implement `cut_connections`";

pub(super) fn has_engine(source: &Source) -> bool {
    engine_state(&**source).is_some()
}

/// Returns true if a source of this kind reports that it is closed. Unless it is an engine, only closing another one shows that.
pub(super) async fn has_close<H: Harness>(harness: &Case<H>, source: &Source) -> bool {
    if has_engine(source) {
        return true;
    }
    let other = soon("opening a source", harness.source()).await.expect("open a source");
    soon("closing", other.close()).await.expect("close");
    other.health() == Health::Closed
}

/// Returns true if `extend` must notice a stale delivery. Without leases, its default may succeed.
pub(super) fn has_extend(source: &Source) -> bool {
    has_engine(source) || source.capabilities().lease.is_some()
}

/// Cuts the connections. Returns false if the harness cannot do that.
pub(super) async fn try_cut<H: Harness>(harness: &Case<H>) -> bool {
    match soon("cutting the connections", harness.cut_connections()).await {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::Unsupported => false,
        Err(error) => panic!("cannot cut the connections: {error}"),
    }
}



