//! Measures the time, the CPU time and the memory of a process.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use windlass::clock::{Clock, SystemClock};

use crate::support::peak_megabytes;

/// The result of one turn. Peers report it, too, and omit the fields that they do not measure.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Measurement {
    pub(crate) messages: usize,
    pub(crate) seconds: f64,
    pub(crate) cpu_seconds: f64,
    /// The CPU time of the rest of the machine. On a quiet one, that is the broker.
    pub(crate) broker_seconds: f64,
    /// The peak of the resident memory.
    pub(crate) megabytes: f64,
    /// The number of messages that were published before the measurement.
    pub(crate) warm_up: usize,
    /// The time until the first healthy message was handled.
    pub(crate) seconds_to_first: f64,
    /// Seconds for each message: its latency, or the start of its handler under a rate limit.
    pub(crate) samples: Vec<f64>,
    /// Seconds for each message, from the confirmation of its publish to its handler, which can come first.
    pub(crate) after_confirmation: Vec<f64>,
}

impl Measurement {
    /// Returns the messages per second.
    pub(crate) fn rate(&self) -> f64 {
        self.messages as f64 / self.seconds
    }

    /// Returns the microseconds of CPU time per message.
    pub(crate) fn cpu_per_message(&self) -> f64 {
        self.cpu_seconds * 1e6 / self.messages as f64
    }
}

pub(crate) struct Meter {
    process: u32,
    cpu: BTreeMap<PathBuf, u64>,
    machine_seconds: f64,
    pub(crate) started: Instant,
}

impl Meter {
    /// Starts to measure this process.
    pub(crate) fn start() -> Self {
        Self::start_for(std::process::id())
    }

    pub(crate) fn start_for(process: u32) -> Self {
        Self {
            process,
            cpu: cpu_of_threads(process),
            machine_seconds: cpu_of_machine(),
            started: SystemClock.now(),
        }
    }

    /// Returns the measurement so far. It lacks the CPU time of threads that have ended.
    pub(crate) fn read(&self, messages: usize) -> Measurement {
        let seconds = (SystemClock.now() - self.started).as_secs_f64();
        let used = |(thread, now): (PathBuf, u64)| now.saturating_sub(*self.cpu.get(&thread).unwrap_or(&0));
        let cpu_seconds = cpu_of_threads(self.process).into_iter().map(used).sum::<u64>() as f64 / 1e9;
        let broker_seconds = cpu_of_machine() - self.machine_seconds - cpu_seconds;
        let megabytes = peak_megabytes(self.process);
        Measurement { messages, seconds, cpu_seconds, broker_seconds, megabytes, ..Measurement::default() }
    }
}

pub(crate) fn count_threads(process: u32) -> usize {
    cpu_of_threads(process).len()
}

/// Returns the nanoseconds of each thread. The total in `stat` has steps of 10 ms, too coarse for an idle process.
fn cpu_of_threads(process: u32) -> BTreeMap<PathBuf, u64> {
    let read = |thread: fs::DirEntry| {
        let times = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.path(), times.split(' ').next()?.parse().ok()?))
    };
    fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten().filter_map(read).collect()
}

/// Returns the seconds for which all cores have been busy.
fn cpu_of_machine() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap();
    let ticks = Vec::from_iter(stat.split_whitespace().skip(1).map_while(|ticks| ticks.parse::<f64>().ok()));
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = ticks[..] else {
        panic!("cannot read {stat}")
    };
    (user + nice + system + irq + softirq) / 100.0
}
