//! Draws one number of a history as the paths of an SVG image, 100 units wide and 30 high. Does no I/O.

use std::time::{Duration, Instant};

use crate::tools::overview::{Count, Counts, HISTORY, History};

/// The time that a chart shows at least.
const SHORTEST: Duration = Duration::from_secs(30);

/// A line is broken if no page has asked for counts for this time.
const LONGEST_GAP: Duration = Duration::from_secs(90);

const MAX_POINTS: usize = 120;

#[derive(Default)]
pub(super) struct Chart {
    pub(super) line: String,
    pub(super) area: String,
    pub(super) peak: u64,
    pub(super) span: Duration,
}

impl Chart {
    pub(super) fn new(history: &History, number: fn(&Counts) -> Count, now: Instant) -> Self {
        let samples = history
            .iter()
            .map(|(time, counts)| (now - *time, counts.as_ref().and_then(|counts| number(counts).value())));
        let samples: Vec<_> = samples.filter(|(age, _)| *age <= HISTORY).collect();
        let span = samples.first().map_or(SHORTEST, |(age, _)| SHORTEST.max(*age));
        let peak = samples.iter().filter_map(|(_, value)| *value).max().unwrap_or(0);
        let mut chart = Self { peak, span, ..Self::default() };
        let is_connected = |one: &(Duration, Option<u64>), next: &(Duration, Option<u64>)| {
            one.1.is_some() && next.1.is_some() && one.0.saturating_sub(next.0) <= LONGEST_GAP
        };
        for run in samples.chunk_by(is_connected) {
            // Each point is the highest of its samples, so that no spike is hidden.
            let highest = run
                .chunks(samples.len().div_ceil(MAX_POINTS))
                .filter_map(|part| part.iter().max_by_key(|(_, value)| *value));
            chart.draw(highest.filter_map(|(age, value)| Some((*age, (*value)?))).collect());
        }
        chart
    }

    fn draw(&mut self, points: Vec<(Duration, u64)>) {
        let x = |age: Duration| 100.0 - 100.0 * age.div_duration_f64(self.span);
        let y = |value| 29.0 - 27.0 * value as f64 / self.peak.max(1) as f64;
        let (Some((first, _)), Some((last, _))) = (points.first(), points.last()) else { return };
        let path: String =
            points.iter().map(|(age, value)| format!("{:.1},{:.1} ", x(*age), y(*value))).collect();
        // The last step makes a single point visible.
        self.line += &format!("M{path}h0");
        self.area += &format!("M{path}{:.1},30 {:.1},30Z", x(*last), x(*first));
    }
}

#[test]
fn an_unknown_count_breaks_the_line() {
    use crate::clock::{Clock, SystemClock};
    let start = SystemClock.now();
    let sample = |(second, ready): (u64, Option<u64>)| {
        (
            start + Duration::from_secs(second),
            ready.map(|ready| Counts { ready: Count::Exact(ready), ..Counts::default() }),
        )
    };
    let history = [(0, Some(0)), (25, Some(8)), (50, None), (100, Some(4))].map(sample).into();
    let chart = Chart::new(&history, Counts::ready, start + Duration::from_secs(100));
    assert_eq!((&*chart.line, chart.peak), ("M0.0,29.0 25.0,2.0 h0M100.0,15.5 h0", 8));
}
