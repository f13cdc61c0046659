//! Private servers, plain clients and a proxy with faults, for the tests and benchmarks on real brokers. Needs Linux.

#![allow(missing_docs, missing_debug_implementations, async_fn_in_trait)]
#![allow(clippy::missing_errors_doc, clippy::missing_panics_doc, clippy::new_without_default)]
#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::expect_used)]

pub mod built;
#[cfg(feature = "bullmq")]
pub mod bullmq;
mod certificates;
#[path = "../../support/compressed.rs"]
pub mod compressed;
mod databases;
mod http;
#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "nats")]
pub mod nats;
pub mod outages;
pub mod processes;
#[path = "../../support/producers.rs"]
pub mod producers;
mod proxy;
mod pump;
#[cfg(feature = "rabbitmq")]
pub mod rabbit;
#[cfg(any(feature = "bullmq", feature = "redis"))]
pub mod redis;
#[cfg(any(feature = "bullmq", feature = "redis"))]
pub mod redis_harness;
#[cfg(any(feature = "bullmq", feature = "redis"))]
pub mod redis_host;
mod server;
mod supervisor;
/// Its macros expect it under this name.
#[path = "../../support/mod.rs"]
pub mod support;

pub use certificates::{Authority, Identity, tls_provider};
pub use http::serve;
pub use proxy::{Direction, Proxy};
pub use server::Server;
pub use support::*;

// Only tests use these, but a dev-dependency cannot be optional.
#[cfg(feature = "sqs")]
use aws_smithy_http_client as _;
#[cfg(feature = "codec")]
use chrono as _;
#[cfg(feature = "all")]
use pulldown_cmark as _;
#[cfg(feature = "metrics")]
use {
    metrics as _, metrics_0_25 as _, metrics_exporter_prometheus as _, metrics_exporter_prometheus_0_19 as _,
};

/// Reports this test as skipped, in the words of the conformance suite. Return from the test afterwards.
pub fn skip(reason: &str) {
    let line = format!("skipped: {} on this server: {reason}\n", std::thread::current().name().unwrap());
    // libtest would hide the output of `eprintln`.
    std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).unwrap();
}

/// Compiles the examples of the pages whose dependencies would slow down `cargo test`.
#[cfg(all(doctest, feature = "all"))]
pub mod pages {
    #[doc = include_str!("../../../docs/reference/deployment.md")]
    pub mod deployment {}
    #[doc = include_str!("../../../docs/monitoring.md")]
    pub mod monitoring {}
    #[doc = include_str!("../../../docs/payloads.md")]
    pub mod payloads {}
}
