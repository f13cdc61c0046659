//! The throughput with JSON payloads of two sizes, which the publisher encodes and the handler decodes.

use super::drain;
use super::publish::Publishing;
use crate::job::Task;
use crate::report;
use crate::stage::Stage;
use crate::traffic::{Handler, MEDIUM_BYTES, Traffic};

/// The largest backlog of 32 kB messages for each second of a turn.
const MAX_MEDIUM_RATE: usize = 15_000;

pub(super) async fn measure(stage: &Stage<'_>) {
    let small = Traffic { handler: Handler::Json, ..drain::uniform(stage) };
    let medium = Traffic { small: MAX_MEDIUM_RATE, bytes: MEDIUM_BYTES, ..small };
    // The peers differ only in their prefetch, which has no limit in bytes. So only small messages get a high one.
    let with_first_peer = Vec::from_iter(stage.versions().into_iter().chain(stage.peers().take(1)));
    let with_all_peers = Vec::from_iter(stage.versions().into_iter().chain(stage.peers()));

    drain::compare(stage, "drain, 200 B", &with_all_peers, small).await;
    drain::compare(stage, "drain, 32 kB", &with_first_peer, medium).await;
    for (case, traffic) in [("bulk, 200 B", small), ("bulk, 32 kB", medium)] {
        let task =
            Task::Publish(Publishing::Bulk, stage.options.turn_time(), Traffic { small: 0, ..traffic });
        let results = stage.compare(&with_first_peer, task, stage.options.turns()).await;
        report::rates(stage, case, &with_first_peer, &results);
    }
}
