//! Limits for each key, and rate limits, in real time.

use std::time::Duration;

use super::mixed::{SERIAL, consume, seconds};
use crate::meter::Measurement;
use crate::report::median;
use crate::stage::Stage;
use crate::traffic::{Handler, Keys, Traffic};

pub(super) async fn measure_tenants(stage: &Stage<'_>) {
    let (keys, handler) =
        (Keys::Bursts(10), Handler::Millis(if stage.options.is_quick { 100 } else { 1_000 }));
    let tenants = Traffic { small: 20 * 10, keys, handler, workers: 32, max_per_key: Some(3), ..SERIAL };
    for (case, crowd) in [("20 tenants alone", 0), ("behind 300 of another", 300)] {
        consume(stage, case, Traffic { crowd, ..tenants }, |_, turns| format!("{:.1} s", seconds(turns)))
            .await;
    }
}

pub(super) async fn measure_rate(stage: &Stage<'_>) {
    for calls in [10, 100, 1_000] {
        let traffic = Traffic {
            small: calls as usize * 13,
            workers: 32,
            calls_per_second: Some(calls),
            stop_after: Some(Duration::from_secs(12)),
            ..SERIAL
        };
        consume(stage, &format!("{calls} a second"), traffic, |_, turns| {
            let first = median(turns, |turn| calls_within(turn, 10.0).next().unwrap_or(0) as f64);
            let [long, short] = [10.0, 1.0]
                .map(|window| turns.iter().flat_map(|turn| calls_within(turn, window)).max().unwrap_or(0));
            format!("{first:.0} calls in the first 10 s; at most {long} in 10 s, and {short} in 1 s")
        })
        .await;
    }
}

/// Returns the number of calls in the window that starts with each call.
pub(super) fn calls_within(turn: &Measurement, seconds: f64) -> impl Iterator<Item = usize> {
    let mut starts = turn.samples.clone();
    starts.sort_by(f64::total_cmp);
    (0..starts.len()).map(move |first| starts[first..].partition_point(|at| at - starts[first] < seconds))
}
