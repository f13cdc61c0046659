//! Tests of the driver for RabbitMQ over AMQP 1.0. `RABBITMQ_BIN` selects the release, which must be 4.3 or later.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
mod conformance;
mod faults;
mod ledger;
mod mixed;
mod shared;
mod stored;
#[path = "../support/mod.rs"]
mod support;

/// Returns the URL of a node for AMQP 1.0.
fn url(uri: &str) -> String {
    uri.replace("amqp:", "amqp10:")
}
