//! The conformance suite.

use crate::support::Server;
use crate::support::redis_harness::{Layout, OnRedis};

struct Jobs;

impl Layout for Jobs {
    const SCHEME: &str = "bullmq";

    async fn end_leases(server: &Server) {
        crate::end_leases(server).await;
    }
}

windlass::conformance_tests!(OnRedis<Jobs>, flavor = "multi_thread", worker_threads = 2);
