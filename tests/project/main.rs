//! Tests of the CLI in memory, the examples, the manual and the layers of the modules.

#![allow(clippy::unwrap_used, clippy::expect_used)]

#[cfg(feature = "cli")]
mod cli;
mod jobs;
mod layers;
mod logs;
mod manual;
mod markdown;
#[path = "../../examples/on_result.rs"]
#[allow(dead_code)]
mod on_result;
mod orders;
mod partitions;
#[cfg(feature = "cli")]
mod passwords;
mod precompiled;
mod service;
#[path = "../support/mod.rs"]
mod support;
#[path = "../../examples/testing.rs"]
#[allow(dead_code)]
mod testing;
mod webhooks;
