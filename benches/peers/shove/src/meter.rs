//! Measures elapsed time and the CPU time of this process.

use std::time::Instant;

use cpu_time::ProcessTime;
use serde::Serialize;

#[derive(Clone, Serialize)]
pub struct Measurement {
    pub messages: usize,
    seconds: f64,
    cpu_seconds: f64,
    /// Always empty, because no task measures latency.
    samples: Vec<f64>,
}

pub struct Meter(Instant, ProcessTime);

impl Meter {
    pub fn start() -> Self {
        Self(Instant::now(), ProcessTime::now())
    }

    pub fn read(&self, messages: usize) -> Measurement {
        let seconds = self.0.elapsed().as_secs_f64();
        let cpu_seconds = self.1.elapsed().as_secs_f64();
        Measurement { messages, seconds, cpu_seconds, samples: Vec::new() }
    }
}
