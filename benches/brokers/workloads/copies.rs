//! The number of times that windlass and the client library copy a body. The copy of the kernel does not count.

use crate::job::Task;
use crate::report;
use crate::stage::Stage;
use crate::traffic::Traffic;
use crate::valgrind::COPIED_BYTES;

/// Large enough that the other copies for a message hardly count.
const BYTES: usize = 100_000;
const LENGTHS: [usize; 2] = [100, 400];

pub(super) async fn measure(stage: &Stage<'_>) {
    count(stage, "consume", |small| Task::Consume(Traffic { small, bytes: BYTES, ..Traffic::EMPTY })).await;
    count(stage, "publish", |count| Task::Burst { count, bytes: BYTES }).await;
}

async fn count(stage: &Stage<'_>, case: &str, task: fn(usize) -> Task) {
    for side in stage.versions() {
        let copies = COPIED_BYTES.per_message(stage, &side, LENGTHS, task).await / BYTES as f64;
        report::line(stage, case, side.name(), &format!("{copies:>8.1} copies of a body"));
    }
}
