//! Tests of the driver for RabbitMQ over AMQP 1.0. `RABBITMQ_BIN` selects the release, which must be 4.3 or later.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod alarms;
mod broker;
mod changes;
mod conformance;
mod connection;
mod copies;
mod dead_letters;
mod events;
mod exclusive;
mod existing;
mod expiry;
mod faults;
mod foreign;
mod ledger;
mod mixed;
#[path = "../outage_log.rs"]
mod outage_log;
mod permissions;
mod priorities;
mod producers;
mod restarts;
mod restoring;
mod routing;
mod shared;
mod stored;

use windlass_integration as support;

/// Returns the URL of a node for AMQP 1.0.
fn url(uri: &str) -> String {
    uri.replace("amqp:", "amqp10:")
}
