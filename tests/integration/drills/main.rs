//! Drills: an event hits a real broker while messages flow. Each drill checks its cell in README.md.
//!
//! `tests/run drills` also runs the ignored ones.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod bullmq;
mod drill;
mod kafka;
mod nats;
mod postgres;
mod rabbitmq;
mod redis;
mod replicas;
mod server;
mod sqlite;
mod sqs;
mod table;

use windlass_integration as support;
