//! The conformance suite.

use crate::support::Server;
use crate::support::redis_harness::{Layout, OnRedis};

struct Streams;

impl Layout for Streams {
    const SCHEME: &str = "redis";

    async fn end_leases(server: &Server) {
        crate::end_leases(server).await;
    }
}

windlass::conformance_tests!(OnRedis<Streams>, flavor = "multi_thread", worker_threads = 2);
