//! Tests of the driver for Kafka. `KAFKA_SERVER` has the command of a broker.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
#[path = "../support/mod.rs"]
mod support;

use std::sync::Arc;

use windlass::{Message, MessageSource};

use support::receive;

async fn ack_next(source: &Arc<dyn MessageSource>) -> Message {
    let delivery = receive(source).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message
}
