//! Prints results as aligned lines.

use crate::meter::Measurement;
use crate::side::Side;
use crate::stage::Stage;

pub(crate) fn line(stage: &Stage<'_>, case: &str, side: &str, figures: &str) {
    let (broker, millis, workload) = (stage.driver.name, stage.round_trip.as_millis(), stage.workload);
    println!("{broker:<8} {millis:>2} ms  {workload:<13} {case:<28} {side:<19} {figures}");
}

/// Prints the rate of each side. The first side is windlass.
pub(crate) fn rates(stage: &Stage<'_>, case: &str, sides: &[Side], results: &[Vec<Measurement>]) {
    for (side, turns) in sides.iter().zip(results) {
        let ratio = median(&results[0], Measurement::rate) / median(turns, Measurement::rate);
        line(stage, case, side.name(), &(rate(turns) + &comparison(side, "rate", ratio)));
    }
}

/// Prints the rate of each case of one side, relative to the first case.
pub(crate) fn cases<'a>(
    stage: &Stage<'_>,
    side: &Side,
    names: impl Iterator<Item = &'a str>,
    results: &[Vec<Measurement>],
) {
    for (name, turns) in names.zip(results) {
        let ratio = median(turns, Measurement::rate) / median(&results[0], Measurement::rate);
        line(stage, name, side.name(), &format!("{}  {ratio:.2} times the first rate", rate(turns)));
    }
}

/// Describes the median rate, its range, and the CPU time.
pub(crate) fn rate(turns: &[Measurement]) -> String {
    let rates = Sorted::new(turns.iter().map(Measurement::rate));
    let range = format!("({:.0} to {:.0})", rates.quantile(0.0), rates.quantile(1.0));
    let cpu = median(turns, Measurement::cpu_per_message);
    let broker = median(turns, |turn| turn.broker_seconds * 1e6 / turn.messages as f64);
    let broker = if broker > 0.0 { format!(", broker {broker:.1}") } else { String::new() };
    format!("{:>8.0}/s {range:<20} {cpu:>7.2} us CPU/message{broker:<14}", rates.quantile(0.5))
}

/// Describes the figure of windlass, divided by that of another side.
pub(crate) fn comparison(side: &Side, figure: &str, ratio: f64) -> String {
    if *side == Side::Windlass {
        String::new()
    } else {
        format!("  windlass: {ratio:.2} times this {figure}")
    }
}

pub(crate) fn median(turns: &[Measurement], value: impl Fn(&Measurement) -> f64) -> f64 {
    Sorted::new(turns.iter().map(value)).quantile(0.5)
}

/// At least one value, in ascending order.
pub(crate) struct Sorted(Vec<f64>);

impl Sorted {
    pub(crate) fn new(values: impl IntoIterator<Item = f64>) -> Self {
        let mut values = Vec::from_iter(values);
        values.sort_by(f64::total_cmp);
        Self(values)
    }

    /// Interpolates between the two nearest values, so the median of two turns is their mean.
    pub(crate) fn quantile(&self, share: f64) -> f64 {
        let position = share * (self.0.len() - 1) as f64;
        let (below, above) = (self.0[position.floor() as usize], self.0[position.ceil() as usize]);
        below + (above - below) * position.fract()
    }
}
