//! The time until an urgent message starts, and the cost of delivering by priority.

use super::drain;
use crate::job::Task;
use crate::report::{self, Sorted, median};
use crate::side::Side;
use crate::stage::Stage;
use crate::traffic::{Handler, Priorities, Traffic};

pub(super) async fn measure_drain(stage: &Stage<'_>) {
    let sides = Vec::from_iter([Side::Windlass].into_iter().chain(stage.peers()));
    let traffic = Traffic { priorities: Priorities::Mixed, ..drain::uniform(stage) };
    drain::compare(stage, "5 priorities, 16 workers", &sides, traffic).await;
}

pub(super) async fn measure_urgent(stage: &Stage<'_>) {
    let crowd = if stage.options.is_quick { 10_000 } else { 1_000_000 };
    let traffic = Traffic { crowd, small: 1, handler: Handler::CrowdMillis(10), ..Traffic::EMPTY };
    for (kind, priority) in [("plain", None), ("low", Some(1))] {
        let task = Task::Overtake(Traffic { priorities: Priorities::Urgent { crowd: priority }, ..traffic });
        let turns = stage.compare(&[Side::Windlass], task, stage.options.long_turns()).await.remove(0);
        let millis = Sorted::new(turns.iter().flat_map(|turn| &turn.samples).map(|seconds| seconds * 1e3));
        let [middle, max] = [0.5, 1.0].map(|share| millis.quantile(share));
        let first = median(&turns, |turn| turn.seconds_to_first);
        let figures = format!("{middle:>7.2} ms, at most {max:>7.2} ms  at the start after {first:>6.3} s");
        report::line(stage, &format!("behind {crowd} {kind}"), "windlass", &figures);
    }
}
