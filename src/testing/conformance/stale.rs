//! The cases in which only the driver can know that a delivery is stale.
//!
//! The engine itself refuses a receipt that it does not know, or whose lease is over by its clock. So here the broker
//! takes messages back early, and their source settles them after they were delivered again.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::lease::Lease;
use super::partitions::take_over;
use super::steps::{
    NO_CUTS, Source, cross_off, expect_all, expect_empty, expect_lost, expect_stale, force_redelivery,
    has_extend, ids, nack, next, only_dead_letter, open, publish, receive_again, release, with_timeout,
};
use super::{Case, Harness};
use crate::error::Result;
use crate::source::{Nack, Receipt};

type Act = fn(&Source, Receipt) -> BoxFuture<'static, Result<()>>;

/// Each action of a driver needs its own check. The last one is optional.
const ACTIONS: [(&str, Act); 5] = [
    ("an ack", |source, receipt| source.ack(receipt)),
    ("a requeue", |source, receipt| source.nack(receipt, Nack::requeue_now("test"))),
    ("a retry", |source, receipt| source.nack(receipt, Nack::retry("test"))),
    ("a dead-lettering", |source, receipt| source.nack(receipt, Nack::dead_letter("test"))),
    ("an extension", |source, receipt| source.extend(&receipt)),
];

pub(super) async fn a_delivery_that_arrived_again_is_stale<H: Harness>(harness: &Case<H>) {
    settle_late(harness, Successor::SameSource).await;
}

pub(super) async fn a_delivery_that_another_source_took_over_is_stale<H: Harness>(harness: &Case<H>) {
    settle_late(harness, Successor::OtherSource).await;
}

/// The source that receives the messages again.
enum Successor {
    SameSource,
    OtherSource,
}

async fn settle_late<H: Harness>(harness: &Case<H>, successor: Successor) {
    let source = open(harness).await;
    let (lease, ids) = (Lease::from_now(harness, &source), ids("m", ACTIONS.len()));
    publish(harness, &ids).await;
    let mut stale = Vec::new();
    for id in &ids {
        stale.push(next(&source, id).await.receipt);
    }
    let can_extend = has_extend(&source);
    release(&source).await;
    if !force_redelivery(harness).await {
        return harness.skips.all(if harness.capabilities().lease.is_some() {
            "the harness does not implement `end_leases`"
        } else {
            NO_CUTS
        });
    }
    let successor = match successor {
        Successor::SameSource => Arc::clone(&source),
        Successor::OtherSource => take_over(harness, &source).await,
    };
    let (mut missing, mut current) = (ids.clone(), Vec::new());
    while !missing.is_empty() {
        let delivery = receive_again(harness, &successor).await;
        cross_off(&mut missing, &delivery);
        current.push(delivery);
    }

    let implemented = ACTIONS.len() - usize::from(!can_extend);
    for (receipt, action) in stale.into_iter().zip(ACTIONS).take(implemented) {
        expect_refused(&source, receipt, action).await;
    }
    lease.report_if_over(&source);

    // The successor still has each message.
    for delivery in current {
        nack(&successor, delivery, Nack::requeue_now("test")).await;
    }
    expect_all(&successor, &ids).await;
    expect_no_copies(harness, &successor).await;
}

async fn expect_refused(source: &Source, receipt: Receipt, (what, act): (&str, Act)) {
    if source.capabilities().lease.is_some() {
        return expect_stale(what, act(source, receipt)).await;
    }
    // The source may notice the lost connection only now.
    match with_timeout(what, act(source, receipt)).await {
        Ok(()) => panic!("{what} of a stale delivery succeeded"),
        Err(error) => expect_lost(&error),
    }
}

/// Checks that the queue and its dead-letter queue are empty.
async fn expect_no_copies<H: Harness>(harness: &Case<H>, source: &Source) {
    expect_empty(harness, source).await;
    // A broker may move dead letters in the background, so an empty list would prove nothing.
    publish(harness, ["dead"]).await;
    nack(source, next(source, "dead").await, Nack::dead_letter("test")).await;
    assert_eq!(only_dead_letter(harness).await.id(), "dead");
}
