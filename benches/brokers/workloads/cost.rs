//! The instructions and allocations that the engine and the consumer need for a message.
//!
//! Unlike times, these counts hardly depend on the machine or its load. So they can fail a run.

use super::overhead::{self, Case, side_name};
use crate::job::Task;
use crate::report;
use crate::side::Side;
use crate::stage::Stage;
use crate::valgrind::{ALLOCATIONS, INSTRUCTIONS};

/// The highest count that passes, relative to the baseline.
const LIMIT: f64 = 1.05;

const COUNTED_LENGTHS: [usize; 2] = [5_000, 25_000];

pub(super) async fn measure(stage: &Stage<'_>) {
    let lengths = COUNTED_LENGTHS.map(|length| if stage.options.is_quick { length / 10 } else { length });
    let mut regressions = Vec::new();
    for (name, case) in Case::ALL {
        let task = |messages| Task::Overhead(case.with_messages(messages));
        for (unit, counter) in [("instructions", INSTRUCTIONS), ("allocations", ALLOCATIONS)] {
            let own = counter.per_message(stage, &Side::Windlass, lengths, task).await;
            for side in overhead::sides(stage) {
                let count = if side == Side::Windlass {
                    own
                } else {
                    counter.per_message(stage, &side, lengths, task).await
                };
                let comparison = report::comparison(&side, "count", own / count);
                report::line(
                    stage,
                    name,
                    side_name(&side),
                    &format!("{count:>8.1} {unit}/message{comparison}"),
                );
                if matches!(side, Side::Baseline(_)) && own > count * LIMIT {
                    regressions.push(format!("{name}: {own:.1} {unit} instead of {count:.1}"));
                }
            }
        }
    }
    assert!(regressions.is_empty(), "a message costs more than {LIMIT} times the baseline: {regressions:#?}");
}
