//! Tests of `Broker`, deliveries and dead letters, in memory.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
mod bulk;
mod charsets;
#[cfg(all(feature = "gzip", feature = "zstd"))]
#[allow(dead_code, unreachable_pub)]
#[path = "../support/compressed.rs"]
mod compressed;
mod compressing;
mod confirmations;
mod conversions;
mod copies;
mod dead_letters;
#[cfg(all(feature = "gzip", feature = "zstd"))]
mod decompressing;
mod expiration_limits;
mod expiring;
mod foreign_urls;
mod history;
mod imitation;
mod json_lines;
mod keyed;
mod latest;
mod live;
mod once;
mod options;
mod overview;
mod priorities;
mod requests;
mod routing;
mod schemes;
mod selecting;
mod stored;
#[path = "../support/mod.rs"]
mod support;
mod topics;
mod topology;
mod transfer;
mod words;
