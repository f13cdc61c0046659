//! The measured consumer. It has its own process, so that the memory and the CPU time are its own.

use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::sync::Notify;
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::meter::{Meter, peak_megabytes};
use crate::support::bounded;
use crate::workload::{BAD, SMALL, Workload, number};

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Measurement {
    /// The number of healthy messages that were not handled within the time limit.
    pub(crate) missing: usize,
    /// Seconds until the first healthy message was handled.
    pub(crate) first: f64,
    /// Seconds until the last healthy message was handled.
    pub(crate) last: f64,
    /// Messages per second.
    pub(crate) rate: f64,
    /// Microseconds of CPU time per message.
    pub(crate) cpu: f64,
    /// The peak of the resident memory.
    pub(crate) megabytes: f64,
}

/// The handled messages. A second delivery does not count.
#[derive(Default)]
struct Progress {
    is_handled: Vec<AtomicBool>,
    count: AtomicUsize,
    first: OnceLock<Instant>,
    done: Notify,
}

impl Progress {
    async fn handle(self: Arc<Self>, body: Bytes, is_slow: bool) -> Result<(), HandlerError> {
        if body == BAD {
            return Err(HandlerError::failed("this message always fails"));
        }
        if is_slow || body.len() > SMALL {
            SystemClock.sleep(Duration::from_millis(20)).await;
        }
        self.first.get_or_init(|| SystemClock.now());
        let is_new = !self.is_handled[number(&body)].swap(true, Ordering::Relaxed);
        if is_new && self.count.fetch_add(1, Ordering::Relaxed) + 1 == self.is_handled.len() {
            self.done.notify_one();
        }
        Ok(())
    }
}

/// Calls [`run`] in a new process of `program`.
pub(crate) async fn spawn(program: &Path, url: &str, queue: &str, workload: &Workload) -> Measurement {
    let mut command = Command::new(program);
    command.args(["--consume", url, queue, workload.title]).stdout(Stdio::piped()).kill_on_drop(true);
    let child = command.spawn().unwrap_or_else(|error| panic!("cannot start {program:?}: {error}"));
    let output = bounded("the consumer ends", child.wait_with_output()).await.unwrap();
    assert!(output.status.success(), "{program:?} ended with {}", output.status);
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Consumes a workload, and prints the measurement.
pub(crate) async fn run(url: &str, queue: &str, workload: &Workload) {
    let (broker, mut workload) = (windlass::open(url).await.unwrap(), *workload);
    if url == "memory:" {
        // With fewer messages, a turn would be too short to measure.
        workload.small *= 10;
        workload.fill(&broker, queue).await;
    }
    let is_handled = (0..workload.healthy()).map(|_| AtomicBool::new(false)).collect();
    let progress = Arc::new(Progress { is_handled, ..Progress::default() });
    let shared = Arc::clone(&progress);
    let handle = move |body: Bytes, _: Context| Arc::clone(&shared).handle(body, workload.is_slow);
    let source = broker.source(queue).await.unwrap();
    let mut consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(workload.workers);
    if workload.is_ordered {
        consumer = consumer.ordered_by(|message| Some(message.headers().get("key")?.as_str()?.to_owned()));
    }

    let (meter, mut start) = (Meter::start(), SystemClock.now());
    let consumer = consumer.start().unwrap();
    if let Some(delay) = workload.healthy_after {
        SystemClock.sleep(delay).await;
        start = SystemClock.now();
        workload.publish_healthy(&broker, queue).await;
    }
    within(&SystemClock, workload.limit, progress.done.notified()).await;
    let ((rate, cpu), end) = (meter.stop(workload.healthy()), SystemClock.now());
    let measurement = Measurement {
        missing: workload.healthy() - progress.count.load(Ordering::Relaxed),
        first: (*progress.first.get().unwrap_or(&end) - start).as_secs_f64(),
        last: (end - start).as_secs_f64(),
        rate,
        cpu,
        megabytes: peak_megabytes(),
    };
    consumer.stop().await;
    println!("{}", serde_json::to_string(&measurement).unwrap());
}
