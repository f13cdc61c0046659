//! Distinguishes a message that a source has requeued from one whose lease has ended.
//!
//! Every unsettled message returns after its lease, so a source that never requeues would pass a case that simply waits.

use std::time::{Duration, Instant};

use super::steps::{Source, ack, cross_off, expect_id, receive};
use super::{Case, Skips};
use crate::clock::{LONGEST_WAIT, after, within};
use crate::source::Delivery;

/// The time in which no lease can end. Its methods receive messages that must arrive within that time.
#[derive(Clone, Copy)]
pub(super) struct Lease<'a> {
    skips: &'a Skips,
    start: Instant,
    length: Duration,
}

impl<'a> Lease<'a> {
    /// Covers the messages that are fetched from now on.
    pub(super) fn from_now<H>(harness: &'a Case<H>, source: &Source) -> Self {
        Self {
            skips: &harness.skips,
            start: source.clock().now(),
            length: source.capabilities().lease.unwrap_or(LONGEST_WAIT),
        }
    }

    /// Returns the time until shortly before the end, because the broker may round a lease down.
    fn left(self, source: &Source) -> Duration {
        after(self.start, self.length / 10 * 9).saturating_duration_since(source.clock().now())
    }

    /// Reports a skip if the end of the lease could explain what the case has seen.
    pub(super) fn report_if_over(self, source: &Source) {
        if self.left(source).is_zero() {
            self.skips.part("the lease expired during the case; configure a longer lease in the harness");
        }
    }

    /// Receives a message that is available from `due` on.
    pub(super) async fn receive_at(self, source: &Source, due: Instant) -> Delivery {
        // With so little time left, even a correct source may be late.
        if due > after(self.start, self.length / 2) {
            let delivery = receive(source).await;
            self.report_if_over(source);
            return delivery;
        }
        let received = within(&*source.clock(), self.left(source), receive(source)).await;
        received
            .unwrap_or_else(|| panic!("a message was not redelivered within its lease of {:?}", self.length))
    }

    /// Receives the message with this id.
    pub(super) async fn next(self, source: &Source, id: &str) -> Delivery {
        expect_id(self.receive_at(source, source.clock().now()).await, id)
    }

    /// Receives and acks messages until each of `ids` has arrived once.
    pub(super) async fn expect_all(self, source: &Source, ids: &[String]) {
        let mut missing = ids.to_vec();
        while !missing.is_empty() {
            let delivery = self.receive_at(source, source.clock().now()).await;
            cross_off(&mut missing, &delivery);
            ack(source, delivery).await;
        }
    }
}
