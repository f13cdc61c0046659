//! Tests of payloads, compression and typed queues.

mod charsets;
mod compressing;
mod decoding;
#[cfg(all(feature = "gzip", feature = "zstd"))]
mod decompressing;
mod payloads;
mod sizes;
mod stored_lz4;
