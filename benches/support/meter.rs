//! Measures rates and CPU time.

// Each benchmark uses its part of this.
#![allow(dead_code)]

use std::time::{Duration, Instant};

use windlass::clock::{Clock, SystemClock};

/// Measures the time and the CPU time of this process.
pub(crate) struct Meter(Instant, Duration);

impl Meter {
    pub(crate) fn start() -> Self {
        Self(SystemClock.now(), cpu())
    }

    /// Returns the messages per second, and the microseconds of CPU time per message.
    pub(crate) fn stop(self, messages: usize) -> (f64, f64) {
        let (time, cpu) = (SystemClock.now() - self.0, cpu() - self.1);
        (messages as f64 / time.as_secs_f64(), cpu.as_secs_f64() * 1e6 / messages as f64)
    }
}

/// Returns the CPU time of this process so far. Linux counts it in hundredths of a second.
fn cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields).split(' ');
    let ticks: u64 = fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    Duration::from_millis(ticks * 10)
}

/// Prints the median of several runs.
pub(crate) fn print(name: &str, mut results: Vec<(f64, f64)>) {
    results.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (rate, cpu) = results[results.len() / 2];
    let (lowest, highest) = (results[0].0, results[results.len() - 1].0);
    println!("{name:<34} {rate:>7.0}/s ({lowest:.0} to {highest:.0}), {cpu:>4.1} us of CPU per message");
}

/// Returns the highest resident memory of this process so far. Needs Linux.
pub(crate) fn peak_megabytes() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    peak.unwrap().trim().parse::<f64>().unwrap() * 1_024.0 / 1e6
}
