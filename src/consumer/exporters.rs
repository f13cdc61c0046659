//! Sends metrics to the exporter of each supported version of the crate `metrics`.
//!
//! Each version has its own global recorder, and discards its metrics if the program has installed none.

/// Runs a block once for each version. In the block, `$facade` names the crate.
///
/// Meanwhile, the other version discards its metrics. Otherwise, a recorder that forwards from one version to the other
/// would count everything twice.
macro_rules! for_each_version {
    (|$facade:ident| $block:block) => {{
        ::metrics_0_25::with_local_recorder(&::metrics_0_25::NoopRecorder, || {
            use ::metrics as $facade;
            $block
        });
        ::metrics::with_local_recorder(&::metrics::NoopRecorder, || {
            use ::metrics_0_25 as $facade;
            $block
        });
    }};
}

pub(crate) use for_each_version;

/// A gauge that consumers set by themselves.
#[derive(Clone, Copy)]
pub(crate) enum Gauge {
    HoldingBack,
    Stalled,
}

/// Counts a consumer that enters or leaves the state of a gauge for this reason.
pub(crate) fn count(gauge: Gauge, queue: &str, reason: &'static str, enters: bool) {
    add(gauge, queue, reason, if enters { 1.0 } else { -1.0 });
}

/// Makes a gauge appear, with the value 0 if it is new.
pub(crate) fn register(gauge: Gauge, queue: &str, reason: &'static str) {
    add(gauge, queue, reason, 0.0);
}

fn add(gauge: Gauge, queue: &str, reason: &'static str, change: f64) {
    let (name, description) = match gauge {
        Gauge::HoldingBack => {
            ("windlass_consumers_holding_back", "consumers that are paused or throttled, by reason")
        }
        Gauge::Stalled => ("windlass_consumers_stalled", "stalled consumers (making no progress), by reason"),
    };
    for_each_version!(|facade| {
        facade::describe_gauge!(name, description);
        let gauge = facade::gauge!(name, "queue" => queue.to_owned(), "reason" => reason);
        gauge.increment(change);
    });
}
