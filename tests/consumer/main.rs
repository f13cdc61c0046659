//! Tests of consumers, their handlers and payloads, in memory.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod backoff;
mod batches;
mod bench;
mod circuit_breaker;
mod clock;
mod clock_stops;
mod consumer;
mod crash_test;
mod decisions;
mod decoding;
mod determinism;
mod errors;
mod events;
mod exits;
mod expiry;
mod exporters;
mod failing_keys;
mod first_program;
mod forward;
mod forward_ids;
mod forward_overlap;
mod giving_up;
mod http;
mod idle;
mod inbox;
mod jitter;
mod keys;
mod kinds;
mod limits;
mod logger;
mod logs;
mod long_retries;
mod losses;
mod ordered_queues;
mod ordered_streams;
mod outages;
mod outbox;
mod panics;
mod payloads;
mod policies;
mod private_payloads;
mod producers;
mod quick_calls;
mod quiet_and_loud;
mod quotas;
mod restarts;
mod retries_in_place;
mod route_limits;
mod route_policies;
mod router;
mod schedules;
mod service;
mod settling;
mod shared_limit;
mod sharing;
mod sizes;
mod slow_jobs;
mod stalls;
mod stopping;
mod stored;
mod stored_lz4;
mod stream;
#[path = "../support/mod.rs"]
mod support;
mod telemetry;
mod trace;
mod warnings;
mod workload;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use windlass::clock::ControlledClock;
use windlass::handler::Handler;
use windlass::{Context, HandlerError, Message};

/// Calls a handler on the clock of a test.
struct OnClock<H>(H, ControlledClock);

impl<H> OnClock<H> {
    async fn call<T>(&self, payload: T) -> Result<H::Output, HandlerError>
    where
        H: Handler<T>,
    {
        let context = Context::new(Message::new(""), CancellationToken::new());
        self.0.handle(payload, context.with_clock(Arc::new(self.1.clone()))).await
    }
}
