//! The test binary for the folders whose results depend on features. `tests/run` builds it again, with all of them.

#![allow(clippy::unwrap_used, clippy::expect_used)]

#[cfg(feature = "cli")]
mod bin;
mod broker;
mod codec;
#[cfg(all(feature = "gzip", feature = "zstd"))]
#[allow(dead_code, unreachable_pub)]
#[path = "support/compressed.rs"]
mod compressed;
mod drivers;
mod message;
mod network;
mod support;
mod tools;
