//! The test binary for consumers and all that runs in them. Only `cargo test` builds it, so a test that needs a further
//! feature belongs in a folder of `broker_side.rs`.

#![allow(clippy::unwrap_used, clippy::expect_used)]

#[path = "support/bench.rs"]
mod bench;
mod clock;
mod consumer;
mod engine;
mod handler;
mod schedule;
mod source;
mod support;
mod testing;
mod transaction;
#[path = "support/workload.rs"]
mod workload;
