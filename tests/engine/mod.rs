//! Tests of the engine, on the memory broker and on drivers with faults.

mod batches;
mod crashes;
mod dead_letters;
mod discarding;
mod distance;
#[allow(clippy::disallowed_methods)] // some faults need real time
mod faults;
mod hooked;
mod leases;
mod order;
mod outages;
#[allow(clippy::disallowed_methods)] // the server of the manual has a clock of its own
mod outside;
mod parallel;
mod periodic_checks;
mod poison;
mod prefetch;
mod refusals;
mod renewals;
mod rules;
mod unconfirmed;
