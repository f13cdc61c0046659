//! Tests of the controlled clock.

mod controlled;
mod determinism;
mod stops;
