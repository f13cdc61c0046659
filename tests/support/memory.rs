//! Measures the memory of a process.

/// Returns the highest resident memory of a process so far. Needs Linux.
pub fn peak_megabytes(process: u32) -> f64 {
    try_peak_megabytes(process).expect("the process runs")
}

/// Returns `None` if the process has ended.
pub fn try_peak_megabytes(process: u32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"))?;
    Some(peak.trim().parse::<f64>().unwrap() * 1_024.0 / 1e6)
}
