//! The cost of the engine and the consumer alone, beside the loop that users write by hand.

use std::hint::black_box;
use std::process::Command;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use windlass::clock::SystemClock;
use windlass::engine::Engine;
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::free_queue::FreeQueue;
use crate::job::Task;
use crate::meter::{Measurement, Meter};
use crate::report::{self, median};
use crate::side::Side;
use crate::stage::Stage;
use crate::traffic::KEY;

const WORKERS: usize = 16;
const KEYS: usize = 1_000;

/// The number of messages for each second of a turn.
const RATE: f64 = 300_000.0;

/// The lengths of two runs under valgrind. Their difference leaves out the start of the process.
const COUNTED_LENGTHS: [usize; 2] = [5_000, 25_000];

const INSTRUCTIONS: Counter = Counter {
    options: &["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"],
    label: "refs:",
};
const ALLOCATIONS: Counter = Counter {
    options: &["--tool=memcheck", "--undef-value-errors=no", "--leak-check=no", "--keep-stacktraces=none"],
    label: "total heap usage:",
};

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Case {
    messages: usize,
    threads: usize,
    /// The loop ignores keys, so it is the same reference with and without them.
    has_keys: bool,
    /// The handler yields once, like one that waits for I/O.
    yields: bool,
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let mut sides = stage.versions();
    sides.extend((!stage.options.is_alone).then_some(Side::Plain));
    let messages = (RATE * stage.options.turn_time().as_secs_f64()).ceil() as usize;
    let has_valgrind = Command::new("valgrind").arg("--version").output().is_ok();
    for (name, has_keys, yields) in [
        ("no keys", false, false),
        ("keys", true, false),
        ("no keys, yield", false, true),
        ("keys, yield", true, true),
    ] {
        let case = Case { messages, threads: 1, has_keys, yields };
        report_times(stage, &format!("{name}, 1 thread"), &sides, case).await;
        report_times(stage, &format!("{name}, 2 threads"), &sides, Case { threads: 2, ..case }).await;
        if has_valgrind {
            report_counts(stage, &format!("{name}, counted"), &sides, case).await;
        } else {
            report::line(stage, &format!("{name}, counted"), "", "SKIPPED: install valgrind");
        }
    }
}

async fn report_times(stage: &Stage<'_>, name: &str, sides: &[Side], case: Case) {
    let results = stage.compare(sides, Task::Overhead(case), stage.options.turns()).await;
    let cpu = |turns| median(turns, Measurement::cpu_per_message);
    for (side, turns) in sides.iter().zip(&results) {
        let comparison = report::comparison(side, "CPU time", cpu(&results[0]) / cpu(turns));
        report::line(stage, name, side_name(side), &(report::rate(turns) + &comparison));
    }
}

async fn report_counts(stage: &Stage<'_>, name: &str, sides: &[Side], case: Case) {
    for side in sides {
        let instructions = INSTRUCTIONS.per_message(stage, side, case).await;
        let allocations = ALLOCATIONS.per_message(stage, side, case).await;
        let figures = format!("{instructions:>8.0} instructions, {allocations:.1} allocations/message");
        report::line(stage, name, side_name(side), &figures);
    }
}

fn side_name(side: &Side) -> &'static str {
    if *side == Side::Plain { "plain loop" } else { side.name() }
}

/// A tool of valgrind, and the text before the total in its summary.
struct Counter {
    options: &'static [&'static str],
    label: &'static str,
}

impl Counter {
    async fn per_message(&self, stage: &Stage<'_>, side: &Side, case: Case) -> f64 {
        let [short, long] = COUNTED_LENGTHS.map(|n| if stage.options.is_quick { n / 10 } else { n });
        let total = |messages| self.total(stage, side, Case { messages, ..case });
        (total(long).await - total(short).await) / (long - short) as f64
    }

    async fn total(&self, stage: &Stage<'_>, side: &Side, case: Case) -> f64 {
        let valgrind = [&["valgrind", "--log-fd=1"], self.options].concat();
        let client = side.spawn_under(&valgrind, &stage.job(side, Task::Overhead(case)), 0);
        let output = client.output().await;
        let total = output.iter().find_map(|line| line.split_once(self.label)?.1.split_whitespace().next());
        total.expect("valgrind prints a summary").replace(',', "").parse().unwrap()
    }
}

/// Consumes the messages of a case on a runtime with its number of threads.
pub(crate) async fn run(is_plain: bool, case: Case) -> Measurement {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(case.threads)
        .enable_all()
        .build()
        .unwrap();
    let templates = (0..KEYS).map(|key| {
        let message = Message::new(r#"{"n":7}"#);
        if case.has_keys { message.with_header(KEY, key.to_string()) } else { message }
    });
    let backlog = FreeQueue::new(templates.collect(), case.messages);
    let meter = Meter::start();
    let consumed = match is_plain {
        true => runtime.spawn(consume_in_loop(backlog, case)),
        false => runtime.spawn(consume(backlog, case)),
    };
    consumed.await.unwrap();
    // The meter misses the CPU time of threads that have ended.
    let measurement = meter.read(case.messages);
    runtime.shutdown_background();
    measurement
}

#[derive(Deserialize)]
struct Payload {
    n: u64,
}

async fn handle(payload: Payload, yields: bool) -> Result<(), HandlerError> {
    black_box(payload.n);
    if yields {
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn consume(backlog: &'static FreeQueue, Case { has_keys, yields, .. }: Case) {
    let source = Arc::new(Engine::new(backlog, Arc::new(SystemClock)));
    let handler = move |payload: Payload, _: Context| handle(payload, yields);
    let mut consumer = QueueConsumer::new(source, handler).max_concurrent(WORKERS);
    if has_keys {
        consumer = consumer.ordered_by(|message| Some(message.headers().get(KEY)?.as_str()?.to_owned()));
    }
    let _consumer = consumer.start().unwrap();
    backlog.all_acked.cancelled().await;
}

async fn consume_in_loop(backlog: &'static FreeQueue, Case { yields, .. }: Case) {
    let workers = Arc::new(Semaphore::new(WORKERS));
    for message in backlog.take(usize::MAX) {
        let permit = Arc::clone(&workers).acquire_owned().await.unwrap();
        tokio::spawn(async move {
            handle(serde_json::from_slice(message.body()).unwrap(), yields).await.unwrap();
            backlog.ack(1);
            drop(permit);
        });
    }
    backlog.all_acked.cancelled().await;
}
