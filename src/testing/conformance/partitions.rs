//! The steps for brokers on which one source owns the only partition of the queue.

use std::sync::Arc;

use super::steps::{
    NO_CUTS, Source, ack, close, expect_empty, expect_id, expect_nothing, ids, nack, next, open, publish,
    receive_again, try_cut,
};
use super::{Case, Harness};
use crate::source::{Delivery, Nack};

/// Opens two sources for an empty queue. If the queue has a partition, the first source owns it.
pub(super) async fn open_two<H: Harness>(harness: &Case<H>) -> (Source, Source) {
    let (first, second) = (open(harness).await, open(harness).await);
    if !harness.capabilities().partitioned {
        return (first, second);
    }
    publish(harness, ["probe"]).await;
    let (owner, probe) = receive_from_owner(harness, [&first, &second]).await;
    ack(owner, expect_id(probe, "probe")).await;
    if Arc::ptr_eq(owner, &first) { (first, second) } else { (second, first) }
}

async fn receive_from_owner<'a, H: Harness>(
    harness: &Case<H>,
    [a, b]: [&'a Source; 2],
) -> (&'a Source, Delivery) {
    tokio::select! {
        delivery = receive_again(harness, a) => (a, delivery),
        delivery = receive_again(harness, b) => (b, delivery),
    }
}

/// Lets another source have the partition. Does nothing on a broker without partitions.
pub(super) async fn hand_over(owner: &Source) {
    if owner.capabilities().partitioned {
        close(owner).await;
    }
}

/// Opens a source that gets the messages of the queue, while `owner` stays open. The queue must not be empty.
///
/// Returns `owner` if the broker never moves its partition.
pub(super) async fn take_over<H: Harness>(harness: &Case<H>, owner: &Source) -> Source {
    let other = open(harness).await;
    if !harness.capabilities().partitioned {
        return other;
    }
    // After each cut, the broker may give the partition to either source.
    for _ in 0..10 {
        assert!(try_cut(harness).await, "{NO_CUTS}, which is required for a partitioned broker");
        let (receiver, delivery) = receive_from_owner(harness, [owner, &other]).await;
        nack(receiver, delivery, Nack::requeue_now("test")).await;
        if Arc::ptr_eq(receiver, &other) {
            return other;
        }
    }
    harness.skips.part(
        "could not test a takeover, because the broker kept assigning the partition to the same source",
    );
    close(&other).await;
    Arc::clone(owner)
}

/// Checks that only the owner receives messages, and that the next owner gets exactly the unsettled ones, in order.
pub(super) async fn expect_partition_handover<H: Harness>(harness: &Case<H>, owner: &Source, other: &Source) {
    let ids = ids("m", 100);
    publish(harness, &ids).await;
    expect_nothing(harness, other).await;
    let mut held = Vec::new();
    for pair in ids[..50].chunks(2) {
        held.push(next(owner, &pair[0]).await);
        ack(owner, next(owner, &pair[1]).await).await;
    }
    close(owner).await;
    for id in ids[..50].iter().step_by(2).chain(&ids[50..]) {
        ack(other, next(other, id).await).await;
    }
    expect_empty(harness, other).await;
}
