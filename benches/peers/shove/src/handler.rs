//! The handler of a drain, which counts its calls and starts the meter.

use std::hint::black_box;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use shove::{MessageHandler, MessageMetadata, Outcome};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::Queue;
use crate::meter::{Measurement, Meter};

const STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Handler(Arc<Progress>);

#[derive(Default)]
struct Progress {
    expected: usize,
    calls: AtomicUsize,
    meter: OnceLock<Meter>,
    until_last_call: OnceLock<Measurement>,
    finished: Notify,
}

impl Handler {
    pub fn new(expected: usize) -> Self {
        Self(Arc::new(Progress { expected, ..Progress::default() }))
    }

    pub fn calls(&self) -> usize {
        self.0.calls.load(Ordering::Relaxed)
    }

    /// Waits for the last call. Panics if the calls stop before it, because shove would retry a failure forever.
    pub async fn finished(self) {
        let mut calls = 0;
        while timeout(STALL_TIMEOUT, self.0.finished.notified()).await.is_err() {
            assert!(self.calls() > calls, "the consumer has stalled after {calls} messages");
            calls = self.calls();
        }
    }

    /// Measures from the first call until now.
    pub fn until_now(&self) -> Measurement {
        self.0.meter.get().expect("a message was handled").read(self.0.expected)
    }

    /// Measures from the first call until the last one.
    pub fn until_last_call(&self) -> Measurement {
        self.0.until_last_call.get().expect("all messages were handled").clone()
    }
}

impl MessageHandler<Queue> for Handler {
    type Context = ();

    async fn handle(&self, message: String, _: MessageMetadata, (): &()) -> Outcome {
        self.0.meter.get_or_init(Meter::start);
        black_box(message);
        if self.0.calls.fetch_add(1, Ordering::Relaxed) + 1 == self.0.expected {
            self.0.until_last_call.get_or_init(|| self.until_now());
            self.0.finished.notify_one();
        }
        Outcome::Ack
    }
}
