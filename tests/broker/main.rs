//! Tests of `Broker`, deliveries and dead letters, in memory.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
mod bulk;
mod compressing;
#[cfg(feature = "json")]
#[cfg(feature = "json")]
mod conversions;
mod copies;
mod dead_letters;
#[cfg(all(feature = "json", feature = "gzip", feature = "lz4", feature = "zstd"))]
mod decompressing;
mod history;
mod imitation;
#[cfg(feature = "json")]
mod json_lines;
mod live;
mod once;
mod options;
mod overview;
mod routing;
mod schemes;
mod selecting;
#[cfg(feature = "json")]
mod stored;
#[path = "../support/mod.rs"]
mod support;
mod topics;
mod transfer;
