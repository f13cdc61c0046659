//! Tests of the driver for Kafka. `KAFKA_SERVER` has the command of a broker.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
#[cfg(feature = "all")]
mod cli;
mod commits;
mod conformance;
mod connections;
mod coordinators;
mod copies;
mod corruption;
mod dead_letters;
mod deletion;
mod exit;
mod faults;
mod foreign;
mod gate;
mod hosted;
mod java;
mod keyed;
mod late_broker;
mod ledger;
mod live_groups;
mod mixed;
mod offsets;
mod origins;
mod ownership;
mod permissions;
mod policies;
mod producers;
mod publishing;
mod read_only;
mod rebalances;
mod replicas;
mod restarts;
mod retries;
mod scaling;
mod secured;
mod security;
mod sessions;
mod settings;
mod shares;
mod sharing;
mod static_members;
mod steps;
mod stored;
mod topics;
mod waiting_groups;

use std::sync::Arc;

use windlass::{Message, MessageSource};
use windlass_integration as support;

use support::receive;

async fn ack_next(source: &Arc<dyn MessageSource>) -> Message {
    let delivery = receive(source).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message
}

/// Returns the number in the body.
fn number(message: &Message) -> u64 {
    str::from_utf8(message.body()).unwrap().parse().unwrap()
}

/// Checks that exactly these numbers arrive next, and acks them.
async fn ack_numbers(source: &Arc<dyn MessageSource>, numbers: impl IntoIterator<Item = u64>) {
    for expected in numbers {
        assert_eq!(number(&ack_next(source).await), expected);
    }
}
