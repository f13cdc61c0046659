//! The effect of the size of a backlog on time and memory.

use std::time::Duration;

use super::drain;
use crate::job::Task;
use crate::meter::Measurement;
use crate::report::{self, median};
use crate::side::Side;
use crate::stage::Stage;
use crate::traffic::{Handler, Keys, Traffic};

pub(super) async fn measure(stage: &Stage<'_>) {
    let (sides, mut entries) = (stage.sides(), Vec::new());
    for side in &sides {
        let short = if stage.driver.name == "sqlite" && !stage.options.is_quick {
            // The size of the file matters, because the cache of SQLite is in the measured process.
            Traffic { small: 100_000, ..Traffic::EMPTY }
        } else {
            drain::fit(stage, side, drain::uniform(stage)).await
        };
        let long = Traffic { small: short.small * 10, ..short };
        entries.extend([short, long].map(|traffic| (side.clone(), Task::Consume(traffic))));
    }
    let results = stage.alternate(&entries, stage.options.long_turns()).await;
    for (side, pair) in sides.iter().zip(results.chunks(2)) {
        let costs = |turns: &[Measurement]| {
            (1e6 / median(turns, Measurement::rate), median(turns, |turn| turn.megabytes))
        };
        let (short_time, short_memory) = costs(&pair[0]);
        for (turns, is_long) in pair.iter().zip([false, true]) {
            let (time, memory) = costs(turns);
            let mut figures = format!("{}  {time:>7.1} us/message  {memory:>5.1} MB", report::rate(turns));
            if is_long {
                let (time, memory) = (time / short_time, memory / short_memory);
                figures += &format!("  {time:.2} times the time, {memory:.2} times the memory");
            }
            report::line(stage, &format!("{} messages", turns[0].messages), side.name(), &figures);
        }
    }
}

pub(super) async fn measure_huge(stage: &Stage<'_>) {
    let huge = Traffic {
        small: if stage.options.is_quick { 50_000 } else { 5_000_000 },
        keys: Keys::Random(1_000),
        partitions: 12,
        stop_after: Some(Duration::from_secs(if stage.options.is_quick { 2 } else { 30 })),
        ..Traffic::EMPTY
    };
    let handlers = [("empty", Handler::Empty), ("slow", Handler::Millis(255)), ("failing", Handler::Failing)];
    for (compression, is_compressed) in [("", false), (", zstd", true)] {
        for (name, handler) in handlers {
            let (sides, task) = (stage.versions(), Task::Consume(Traffic { handler, is_compressed, ..huge }));
            let results = stage.compare(&sides, task, stage.options.long_turns()).await;
            for (side, turns) in sides.iter().map(Side::name).zip(results) {
                let megabytes = median(&turns, |turn| turn.megabytes);
                let figures = format!("{megabytes:>5.0} MB at the peak, {} handled", turns[0].messages);
                report::line(stage, &format!("{name} handler{compression}"), side, &figures);
            }
        }
    }
}
