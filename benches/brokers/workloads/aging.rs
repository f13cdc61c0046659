//! PostgreSQL with misleading statistics, and behind an old snapshot.

use serde::{Deserialize, Serialize};

use super::{drain, latency};
use crate::consumer;
use crate::drivers::postgres::connect;
use crate::job::{Job, Task};
use crate::meter::Measurement;
use crate::report::{self, Sorted, median};
use crate::side::Side;
use crate::stage::Stage;
use crate::traffic::{Keys, Order, Traffic};

/// The number of messages that one consumer acks behind a snapshot.
const PART: usize = 20_000;

/// The past of the table.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Past {
    /// The backlog is analyzed.
    Usual,
    /// The table was analyzed after 300 messages had passed, while another queue had this many.
    Analyzed(usize),
    /// This many messages have passed since a snapshot was opened.
    Snapshot(usize),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Work {
    Drain(Traffic),
    Latency(latency::Pace),
}

impl Work {
    /// Returns an empty queue of the kind that this work needs. [`run`] fills it.
    pub(crate) fn empty_queue(self) -> Traffic {
        match self {
            Self::Drain(traffic) => Traffic { small: 0, ..traffic },
            Self::Latency(_) => Traffic::EMPTY,
        }
    }
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let scale = if stage.options.is_quick { 1_000 } else { 100_000 };
    let cases = [
        ("usual", Past::Usual),
        ("old snapshot", Past::Snapshot(scale)),
        ("analyzed empty", Past::Analyzed(0)),
        ("analyzed nearly empty", Past::Analyzed(2)),
        ("analyzed huge", Past::Analyzed(scale * 10)),
    ];
    for side in stage.versions() {
        let run = async |cases: &[(&str, Past)], work| {
            let entries =
                Vec::from_iter(cases.iter().map(|(_, past)| (side.clone(), Task::Aged(*past, work))));
            stage.alternate(&entries, stage.options.turns()).await
        };
        let results = run(&cases, Work::Drain(drain::fit(stage, &side, drain::uniform(stage)).await)).await;
        for ((case, _), turns) in cases.iter().zip(&results) {
            report::line(stage, case, side.name(), &rate_against(turns, &results[0]));
        }
        let results = run(&cases[..2], Work::Latency(latency::Pace::of(stage))).await;
        let wait = |turns: &[Measurement]| {
            Sorted::new(turns.iter().flat_map(|turn| &turn.samples).map(|seconds| seconds * 1e3))
                .quantile(0.5)
        };
        for ((case, _), turns) in cases.iter().zip(&results) {
            let (wait, usual) = (wait(turns), wait(&results[0]));
            let figures = format!("{wait:>7.2} ms  {:.2} times the usual wait", wait / usual);
            report::line(stage, case, side.name(), &figures);
        }
    }
}

pub(super) async fn measure_keyed(stage: &Stage<'_>) {
    let acks = if stage.options.is_quick { 1_000 } else { 100_000 };
    let keyed = Traffic { keys: Keys::Cycle(10), order: Order::KeyedQueue, ..drain::uniform(stage) };
    let work = Work::Drain(drain::fit(stage, &Side::Windlass, keyed).await);
    let cases = [("usual", Past::Usual), ("old snapshot", Past::Snapshot(acks))];
    let entries = cases.map(|(_, past)| (Side::Windlass, Task::Aged(past, work)));
    let results = stage.alternate(&entries, stage.options.turns()).await;
    for ((case, _), turns) in cases.iter().zip(&results) {
        report::line(stage, case, "windlass", &rate_against(turns, &results[0]));
    }
}

fn rate_against(turns: &[Measurement], usual: &[Measurement]) -> String {
    let ratio = median(turns, Measurement::rate) / median(usual, Measurement::rate);
    format!("{}  {ratio:.2} times the usual rate", report::rate(turns))
}

pub(crate) async fn run(job: &Job, past: Past, work: Work) -> Measurement {
    let ((owner, _), broker) = (connect(job.address.port).await, job.open().await);
    let execute = async |sql: &str| owner.batch_execute(sql).await.unwrap();
    let fill = async |traffic: Traffic| traffic.publish(&broker, &job.queue, traffic.backlog()).await;
    let pass = async |small| {
        let traffic = Traffic { small, ..work.empty_queue() };
        fill(traffic).await;
        consumer::run(job, traffic).await
    };
    // Autovacuum would repair the statistics.
    execute("ALTER TABLE windlass.messages SET (autovacuum_enabled = false)").await;
    match past {
        Past::Usual => {}
        Past::Analyzed(others) => {
            pass(300).await;
            let others = format!(
                "INSERT INTO windlass.messages (queue, body) SELECT '{}.dlq', 'a' FROM generate_series(1, {others})",
                job.queue
            );
            execute(&others).await;
            execute("ANALYZE windlass.messages; CHECKPOINT").await;
        }
        Past::Snapshot(passed) => {
            execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
            // With few keys and a busy machine, one run would exceed the time limit of a consumer.
            for first in (0..passed).step_by(PART) {
                pass(PART.min(passed - first)).await;
            }
        }
    }
    let measurement = match work {
        Work::Drain(traffic) => {
            fill(traffic).await;
            if let Past::Usual = past {
                execute("ANALYZE windlass.messages").await;
            }
            consumer::run(job, traffic).await
        }
        Work::Latency(pace) => latency::run(job, pace).await,
    };
    execute("ROLLBACK; ALTER TABLE windlass.messages RESET (autovacuum_enabled)").await;
    measurement
}
