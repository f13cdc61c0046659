//! Tests of the examples that need no server.

mod jobs;
#[path = "../../../examples/on_result.rs"]
#[allow(dead_code)]
mod on_result;
mod orders;
mod partitions;
mod service;
#[path = "../../../examples/testing.rs"]
#[allow(dead_code)]
mod testing;
