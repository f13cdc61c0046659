//! Tests of the driver for NATS JetStream. `NATS_SERVER` has the command of a server.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod acks;
mod broker;
#[cfg(feature = "all")]
mod cli;
mod cluster;
mod conformance;
mod copies;
mod counts;
mod dead_letters;
mod delays;
mod distance;
mod edits;
mod exclusive;
mod existing;
mod faults;
mod idle;
mod ledger;
mod messages;
mod mixed;
mod once;
mod permissions;
mod refusals;
mod replays;
mod replicas;
mod retry_limits;
mod security;
mod settings;
mod sharing;
mod steps;
mod stored;

use windlass_integration as support;
