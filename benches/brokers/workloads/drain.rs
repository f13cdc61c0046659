//! The rate at which a consumer empties a queue.

use crate::job::Task;
use crate::report;
use crate::side::Side;
use crate::stage::Stage;
use crate::traffic::{Handler, Keys, Order, Reader, Traffic};

pub(super) async fn measure(stage: &Stage<'_>) {
    let traffic = uniform(stage);
    compare(stage, "16 workers", &stage.sides_and_peers(), traffic).await;
    if stage.driver.name == "sqs" {
        // A loop of the SDK has 10 messages in flight.
        let wide = Traffic { workers: 256, loops: 26, ..traffic };
        compare(stage, "256 workers", &stage.sides(), wide).await;
        let fifo = Traffic { workers: 64, loops: 7, keys: Keys::Cycle(100), order: Order::Fifo, ..traffic };
        compare(stage, "FIFO, 100 groups, 64 workers", &stage.sides(), fifo).await;
    }
}

pub(super) async fn measure_one_worker(stage: &Stage<'_>) {
    compare(stage, "1 worker", &stage.sides(), Traffic { workers: 1, ..uniform(stage) }).await;
}

pub(super) async fn measure_batches(stage: &Stage<'_>) {
    let traffic = Traffic { reader: Reader::BatchConsumer, ..uniform(stage) };
    compare(stage, "batches of 100", &stage.sides(), traffic).await;
}

pub(super) async fn measure_retries(stage: &Stage<'_>) {
    for (case, millis) in [("10 ms, one wait queue", 10), ("15 ms, two wait queues", 15)] {
        let traffic = Traffic { handler: Handler::FailingOnce(millis), ..uniform(stage) };
        compare(stage, case, &stage.versions(), traffic).await;
    }
}

pub(super) async fn measure_keys(stage: &Stage<'_>) {
    let keyed = Traffic { keys: Keys::Cycle(1_000), ..uniform(stage) };
    compare(stage, "1,000 keys in order", &stage.sides(), Traffic { order: Order::ByKey, ..keyed }).await;
    if stage.driver.name == "kafka" {
        compare(stage, "1,000 keys without order", &stage.sides(), keyed).await;
        let (keys, handler) = (Keys::Random(20), Handler::UpToMillis(5));
        let slow = Traffic { small: 20_000, partitions: 1, keys, handler, order: Order::ByKey, ..keyed };
        compare(stage, "1 partition, 20 keys, 0-5 ms", &stage.sides(), slow).await;
    }
}

/// Returns the largest backlog for a turn of one second.
pub(super) fn uniform(stage: &Stage<'_>) -> Traffic {
    Traffic { small: stage.driver.max_rate, ..Traffic::EMPTY }
}

pub(super) async fn compare(stage: &Stage<'_>, case: &str, sides: &[Side], traffic: Traffic) {
    let mut entries = Vec::new();
    for side in sides {
        entries.push((side.clone(), Task::Consume(fit(stage, side, traffic).await)));
    }
    report::rates(stage, case, sides, &stage.alternate(&entries, stage.options.turns()).await);
}

/// Prints the rate of each case, relative to the first one.
pub(super) async fn compare_cases(stage: &Stage<'_>, side: &Side, cases: &[(String, Traffic)]) {
    let mut entries = Vec::new();
    for (_, traffic) in cases {
        entries.push((side.clone(), Task::Consume(fit(stage, side, *traffic).await)));
    }
    let results = stage.alternate(&entries, stage.options.turns()).await;
    report::cases(stage, side, cases.iter().map(|(name, _)| name.as_str()), &results);
}

/// Returns a backlog that lasts this side about one turn, with at most `traffic.small` messages for each second.
///
/// The trials also warm up the server.
pub(super) async fn fit(stage: &Stage<'_>, side: &Side, traffic: Traffic) -> Traffic {
    let seconds = stage.options.turn_time().as_secs_f64();
    let min = traffic.small / 100;
    let max = min.max((traffic.small as f64 * seconds) as usize);
    let mut trial = Traffic { small: min, ..traffic };
    if stage.options.is_quick {
        return trial;
    }
    loop {
        let measurement = stage.turn(side, Task::Consume(trial)).await;
        trial.small = ((measurement.rate() * seconds) as usize).clamp(min, max);
        // A short trial consists mostly of the start, so its rate is too low.
        if measurement.seconds > seconds * 0.4 || trial.small == max {
            return trial;
        }
    }
}
