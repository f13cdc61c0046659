//! Measures one turn of apalis. The first argument is `sqlite`, `postgres` or `redis`. The script `../run` describes the rest.

// The settings of windlass for clippy also apply here, and demand its clock.
#![allow(clippy::disallowed_methods)]

mod queue;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cpu_time::ProcessTime;
use futures::future::try_join_all;
use serde::Serialize;
use tokio::sync::mpsc;

use queue::{BULK_SIZE, Queue};

#[derive(Serialize)]
struct Measurement {
    messages: usize,
    seconds: f64,
    cpu_seconds: f64,
    samples: Vec<f64>,
}

struct Meter(Instant, ProcessTime);

impl Meter {
    fn start() -> Self {
        Self(Instant::now(), ProcessTime::now())
    }

    fn read(&self, messages: usize) -> Measurement {
        let (seconds, cpu_seconds) = (self.0.elapsed().as_secs_f64(), self.1.elapsed().as_secs_f64());
        Measurement { messages, seconds, cpu_seconds, samples: Vec::new() }
    }
}

/// The queue at its distance, and the same queue without the delay line.
struct Turn {
    far: Queue,
    direct: Queue,
}

#[tokio::main]
async fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [backend, task, place, direct_place, amount, rest] = &arguments[..] else {
        panic!("expected 6 arguments; see benches/peers/run");
    };
    let amount: usize = amount.parse().unwrap();
    let [length, rest] = [amount as u64, rest.parse().unwrap()].map(Duration::from_millis);
    let turn =
        Turn { direct: Queue::open(backend, direct_place).await, far: Queue::open(backend, place).await };
    let measure = async || {
        turn.direct.clear().await;
        match task.as_str() {
            "drain" => turn.drain(amount).await,
            "single" => turn.publish(1, 1, length).await,
            "concurrent" => turn.publish(256, 1, length).await,
            "bulk" => turn.publish(1, BULK_SIZE, length).await,
            "latency" => turn.latency(length, rest).await,
            _ => panic!("`{task}` is not a task; see benches/peers/run"),
        }
    };

    // The first run opens the connections, and prepares their statements.
    measure().await;
    let measurement = measure().await;
    turn.direct.clear().await;
    println!("{}", serde_json::to_string(&measurement).unwrap());
}

impl Turn {
    /// Measures from the first handler, which leaves out connecting, until the worker has stored all results.
    async fn drain(&self, count: usize) -> Measurement {
        for first in (0..count).step_by(BULK_SIZE) {
            self.direct.add(first..count.min(first + BULK_SIZE)).await;
        }
        self.direct.prepare().await;
        let state = Arc::new((OnceLock::new(), AtomicUsize::new(0)));
        let shared = Arc::clone(&state);
        let is_last = move || {
            let (meter, handled) = &*shared;
            meter.get_or_init(Meter::start);
            handled.fetch_add(1, Ordering::Relaxed) + 1 == count
        };
        self.far.work(is_last).await;
        let measurement = state.0.get().unwrap().read(count);
        assert_eq!(self.direct.count_unfinished().await, 0, "jobs are unfinished");
        measurement
    }

    /// Keeps a number of calls in flight, each with `size` jobs.
    async fn publish(&self, calls: usize, size: usize, length: Duration) -> Measurement {
        let (meter, count) = (Meter::start(), Arc::new(AtomicUsize::new(0)));
        let end = Instant::now() + length;
        let callers = (0..calls).map(|_| {
            let (queue, count) = (self.far.clone(), Arc::clone(&count));
            tokio::spawn(async move {
                loop {
                    let first = count.fetch_add(size, Ordering::Relaxed);
                    queue.add(first..first + size).await;
                    if Instant::now() >= end {
                        break;
                    }
                }
            })
        });
        try_join_all(callers).await.unwrap();
        let measurement = meter.read(count.load(Ordering::Relaxed));
        assert_eq!(self.direct.count_unfinished().await, measurement.messages, "jobs are missing");
        measurement
    }

    async fn latency(&self, length: Duration, rest: Duration) -> Measurement {
        let (queue, (arrived, mut arrivals)) = (self.far.with_wake_ups(), mpsc::unbounded_channel());
        // In the task of the publisher, the worker would fetch whenever the publisher wakes.
        let worker = tokio::spawn({
            let queue = queue.clone();
            async move { queue.work(move || arrived.send(Instant::now()).is_err()).await }
        });
        let mut send = async || {
            tokio::time::sleep(rest + Duration::from_micros(fastrand::u64(..20_000))).await;
            let start = Instant::now();
            queue.add(0..1).await;
            (arrivals.recv().await.expect("the worker runs") - start).as_secs_f64()
        };
        // The first jobs wait for the connections of the worker.
        send().await;
        send().await;
        let (meter, mut samples) = (Meter::start(), Vec::new());
        while samples.is_empty() || meter.0.elapsed() < length {
            samples.push(send().await);
        }
        let measurement = meter.read(samples.len());
        // The handler finds the channel closed at this last job, and stops the worker.
        drop(arrivals);
        queue.add(0..1).await;
        worker.await.unwrap();
        Measurement { samples, ..measurement }
    }
}
