//! The cost of the engine and the consumer alone, beside the loop that users write by hand.

use std::hint::black_box;
use std::sync::Arc;

use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use windlass::clock::SystemClock;
use windlass::engine::Engine;
use windlass::{Context, HandlerError, Message, MessageSourceExt, QueueConsumer};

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

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Case {
    messages: usize,
    threads: usize,
    /// The loop ignores keys, so it is the same reference with and without them.
    has_keys: bool,
    /// The handler yields once, like one that waits for I/O.
    yields: bool,
    /// A loop over a stream takes the place of the consumer.
    is_stream: bool,
}

impl Case {
    const PLAIN: Self = Self { messages: 0, threads: 1, has_keys: false, yields: false, is_stream: false };

    pub(super) const ALL: [(&str, Self); 5] = [
        ("no keys", Self::PLAIN),
        ("keys", Self { has_keys: true, ..Self::PLAIN }),
        ("no keys, yield", Self { yields: true, ..Self::PLAIN }),
        ("keys, yield", Self { has_keys: true, yields: true, ..Self::PLAIN }),
        ("stream", Self { is_stream: true, ..Self::PLAIN }),
    ];

    pub(super) fn with_messages(self, messages: usize) -> Self {
        Self { messages, ..self }
    }
}

pub(super) fn sides(stage: &Stage<'_>) -> Vec<Side> {
    stage.versions().into_iter().chain((!stage.options.is_alone).then_some(Side::Plain)).collect()
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let sides = sides(stage);
    let messages = (RATE * stage.options.turn_time().as_secs_f64()).ceil() as usize;
    for (name, case) in Case::ALL {
        let case = case.with_messages(messages);
        report_times(stage, &format!("{name}, 1 thread"), &sides, case).await;
        report_times(stage, &format!("{name}, 2 threads"), &sides, Case { threads: 2, ..case }).await;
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

pub(super) fn side_name(side: &Side) -> &'static str {
    if *side == Side::Plain { "plain loop" } else { side.name() }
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
        false if case.is_stream => runtime.spawn(consume_stream(backlog)),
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

async fn consume_stream(backlog: &'static FreeQueue) {
    let payloads = Arc::new(Engine::new(backlog, Arc::new(SystemClock))).payloads();
    let handling = payloads.try_for_each(async |(payload, delivery)| {
        handle(payload, false).await.unwrap();
        delivery.ack().await
    });
    backlog.all_acked.run_until_cancelled(handling).await.transpose().unwrap();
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
