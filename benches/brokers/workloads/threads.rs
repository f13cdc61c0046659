//! The throughput of a consumer on the memory broker with two threads, against that with one.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use windlass::clock::{Clock, SystemClock};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{Context, HandlerError, QueueConsumer};

use crate::job::Task;
use crate::meter::{Measurement, Meter};
use crate::report::{self, median};
use crate::stage::Stage;

const WORKERS: usize = 16;

/// The number of messages for each second of a turn, if the handler does nothing.
const RATE: f64 = 200_000.0;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Case {
    messages: usize,
    threads: usize,
    /// The CPU time of a call. A second thread pays only if that exceeds the cost of sharing the messages.
    work: Duration,
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let (sides, turns) = (stage.versions(), stage.options.turns());
    for micros in [0, 5, 20] {
        let messages = (RATE * stage.options.turn_time().as_secs_f64()).ceil() as usize / (1 + micros / 5);
        let case = Case { messages, threads: 1, work: Duration::from_micros(micros as u64) };
        let one = stage.compare(&sides, Task::Threads(case), turns).await;
        let two = stage.compare(&sides, Task::Threads(Case { threads: 2, ..case }), turns).await;
        for ((side, one), two) in sides.iter().zip(&one).zip(&two) {
            let ratio = median(two, Measurement::rate) / median(one, Measurement::rate);
            report::line(stage, &format!("{micros} us, 1 thread"), side.name(), &report::rate(one));
            let figures = format!("{}  {ratio:.2} times the rate of 1 thread", report::rate(two));
            report::line(stage, &format!("{micros} us, 2 threads"), side.name(), &figures);
        }
    }
}

/// Consumes the messages of a case on a runtime with its number of threads.
pub(crate) async fn run(case: Case) -> Measurement {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(case.threads)
        .enable_all()
        .build()
        .unwrap();
    let queue = MemoryBroker::new().queue("threads");
    (0..case.messages).for_each(|_| queue.publish("7"));
    let meter = Meter::start();
    runtime.spawn(consume(queue, case)).await.unwrap();
    // The meter misses the CPU time of threads that have ended.
    let measurement = meter.read(case.messages);
    runtime.shutdown_background();
    measurement
}

async fn consume(queue: MemoryQueue, Case { messages, work, .. }: Case) {
    // `MemoryQueue::until` would take the broker's lock after each change.
    let (calls, all_called) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
    let last_call = all_called.clone();
    let handler = move |number: u64, _: Context| {
        if !work.is_zero() {
            let end = SystemClock.now() + work;
            while SystemClock.now() < end {
                black_box(number);
            }
        }
        if calls.fetch_add(1, Ordering::Relaxed) + 1 == messages {
            last_call.cancel();
        }
        async { Ok::<_, HandlerError>(()) }
    };
    let consumer = QueueConsumer::new(queue.source(), handler).max_concurrent(WORKERS).start().unwrap();
    all_called.cancelled().await;
    consumer.stop().await;
    assert_eq!(queue.acked(), messages as u64);
}
