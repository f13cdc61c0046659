//! Drills: an event hits a real broker while messages flow. Each drill checks its cell in the guide `drills`.
//!
//! `tests/run drills` also runs the ignored ones.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod bullmq;
mod drill;
mod postgres;
mod redis;
mod server;
#[path = "../support/mod.rs"]
mod support;
mod table;
