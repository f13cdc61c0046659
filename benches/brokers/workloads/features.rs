//! The cost of each feature beside a plain queue, as users run it: with a logger, and at two sizes.

use super::publish::Publishing;
use super::{coordinates_consumers, drain, has_priorities};
use crate::job::Task;
use crate::report;
use crate::side::Side;
use crate::stage::Stage;
use crate::traffic::{Handler, Keys, MEDIUM_BYTES, Order, Priorities, Reader, SMALL_BYTES, Traffic};

/// The largest backlog of 32 kB messages for each second of a turn.
const MAX_MEDIUM_RATE: usize = 8_000;

pub(super) async fn measure(stage: &Stage<'_>) {
    for (size, bytes, small) in
        [("200 B", SMALL_BYTES, stage.driver.max_rate), ("32 kB", MEDIUM_BYTES, MAX_MEDIUM_RATE)]
    {
        let plain = Traffic { small, bytes, ..Traffic::EMPTY };
        let stored = kinds_of_queues(stage.driver.name, plain);
        let readers = [
            ("loop", Traffic { reader: Reader::Deliveries, ..plain }),
            ("Forward", Traffic { reader: Reader::Forward, ..plain }),
            ("ordered_by", Traffic { keys: Keys::Cycle(1_000), order: Order::ByKey, ..plain }),
            ("one retry", Traffic { handler: Handler::FailingOnce(10), ..plain }),
        ];
        let named = |(name, traffic): &(&str, Traffic)| (format!("drain, {size}, {name}"), *traffic);
        let cases = Vec::from_iter(stored.iter().chain(&readers).map(named));
        drain::compare_cases(stage, &Side::Logged, &cases).await;
        measure_publishing(stage, size, &stored).await;
    }
}

/// Returns the plain traffic, and the same for each feature of this broker that changes how a message is stored.
fn kinds_of_queues(broker: &str, plain: Traffic) -> Vec<(&'static str, Traffic)> {
    let keyed = Traffic { keys: Keys::Cycle(1_000), order: Order::KeyedQueue, ..plain };
    let mixed = Traffic { priorities: Priorities::Mixed, ..plain };
    let mut kinds = vec![("plain", plain)];
    kinds.extend(coordinates_consumers(broker).then_some(("keyed", keyed)));
    kinds.extend(has_priorities(broker).then_some(("priorities", mixed)));
    kinds
}

async fn measure_publishing(stage: &Stage<'_>, size: &str, kinds: &[(&str, Traffic)]) {
    let mut cases =
        Vec::from_iter(kinds.iter().map(|(name, traffic)| (*name, Publishing::Concurrent, *traffic)));
    let has_deduplication =
        coordinates_consumers(stage.driver.name) || matches!(stage.driver.name, "bullmq" | "nats");
    cases.extend(has_deduplication.then_some(("once", Publishing::Once, kinds[0].1)));
    let time = stage.options.turn_time() / 2;
    let entries = Vec::from_iter(cases.iter().map(|(_, publishing, traffic)| {
        (Side::Logged, Task::Publish(*publishing, time, Traffic { small: 0, ..*traffic }))
    }));
    let results = stage.alternate(&entries, stage.options.turns()).await;
    let names = Vec::from_iter(cases.iter().map(|(name, ..)| format!("publish, {size}, {name}")));
    report::cases(stage, &Side::Logged, names.iter().map(String::as_str), &results);
}
