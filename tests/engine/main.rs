//! Tests of the engine, on the memory broker and on drivers with faults.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod batches;
mod conformance;
mod crashes;
mod dead_letters;
mod discarding;
mod distance;
#[allow(clippy::disallowed_methods)] // some faults need real time
mod faults;
mod hooked;
mod leases;
mod looks;
mod order;
mod outages;
#[allow(clippy::disallowed_methods)] // the server of the manual has a clock of its own
mod outside;
mod own_source;
mod parallel;
mod poison;
mod prefetch;
mod refusals;
mod renewals;
mod rules;
#[path = "../support/mod.rs"]
mod support;
mod unconfirmed;
mod wrapper_mistakes;
mod wrappers;
