//! Turns the counts of queues into gauges, for Prometheus or the `metrics` facade. Users' alerts depend on their names
//! and labels.

use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::monitor::{Freshness, Monitor, Snapshot};
use super::{Count, Counts, Overview, QueueStatus};
use crate::broker::backend::Remark;
use crate::precompiled::Precompiled;

/// The scrapes within 5 s share one count. Each waits for half of Prometheus's default scrape timeout.
const FRESHNESS: Freshness = Freshness { max_age: Duration::from_secs(5), timeout: Duration::from_secs(5) };

/// The name and the description of a gauge.
type Gauge = (&'static str, &'static str);

/// Reads the value of a gauge. `None` leaves the gauge out.
type Value = fn(&Counts) -> Option<f64>;

const BROKER_UP: Gauge =
    ("windlass_broker_up", "1 if the broker responded to the last request for queue counts");
const QUEUE_UP: Gauge = ("windlass_queue_up", "1 if the message counts of the queue could be read");
const IN: Gauge = ("windlass_queue_in_per_second", "new messages per second, over the last minute");
const OUT: Gauge =
    ("windlass_queue_out_per_second", "acks and dead letters per second, over the last minute");
const DEAD: Gauge = ("windlass_queue_dead_per_second", "new dead letters per second, over the last minute");
const VERDICT: Gauge = ("windlass_queue_verdict", "1, with the current verdict of the queue in a label");
const ACCURACY: Gauge = ("windlass_queue_accuracy", "1, with the accuracy of each message count in a label");

const OF_COUNTS: [(Gauge, Value); 9] = [
    (("windlass_queue_ready_messages", "messages waiting for a consumer"), |counts| {
        Some(counts.known_ready() as f64)
    }),
    (
        ("windlass_queue_delayed_messages", "messages waiting for a retry, or published with a delay"),
        |counts| Some(counts.delayed.value()? as f64),
    ),
    (("windlass_queue_in_flight_messages", "messages that were fetched and are not settled yet"), |counts| {
        Some(counts.in_flight.value()? as f64)
    }),
    (("windlass_queue_dead_messages", "messages in the dead-letter queue"), |counts| {
        Some(counts.dead_letters.value()? as f64)
    }),
    (("windlass_queue_backlog_messages", "messages that are ready or in flight"), |counts| {
        Some(counts.backlog() as f64)
    }),
    (
        ("windlass_queue_oldest_age_seconds", "age of the oldest message that is ready or in flight"),
        |counts| {
            // The age of a retry that may not be due would raise a false alert.
            let oldest = if counts.hides_retries { counts.oldest } else { counts.oldest_unfinished };
            // Without the number in flight, an empty queue may still have old messages.
            let is_empty = counts.known_ready() == 0 && counts.in_flight.value() == Some(0);
            oldest.map(seconds).or(is_empty.then_some(0.0))
        },
    ),
    (
        ("windlass_queue_oldest_retry_age_seconds", "time since the oldest failed message was published"),
        |counts| counts.oldest_retry.map(seconds),
    ),
    (("windlass_queue_due_messages", "messages that need a consumer now, for autoscaling"), |counts| {
        Some(counts.due() as f64)
    }),
    (("windlass_queue_has_consumers", "1 if the queue has a consumer"), |counts| {
        counts.has_consumers.map(f64::from)
    }),
];

/// The gauges of the queues of an [`Overview`], for Prometheus or for the `metrics` facade. Clones share their counts.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// # let broker = windlass::open("memory:").await?;
/// # broker.create_queue("orders").await?;
/// use windlass::overview::{Overview, QueueMetrics};
///
/// let metrics = QueueMetrics::new(Overview::new(&broker));
/// let text = metrics.render().await; // in your route for `/metrics`
/// assert!(text.contains(r#"windlass_queue_ready_messages{system="memory",queue="orders"} 0"#));
/// # Ok(())
/// # }
/// ```
///
/// | name | value |
/// |---|---|
/// | `windlass_broker_up` | 1 if the broker has responded to the last count |
/// | `windlass_queue_up` | 1 if the queue could be counted; otherwise, the log has the reason |
/// | `windlass_queue_ready_messages` | [`Counts::ready`] |
/// | `windlass_queue_delayed_messages` | [`Counts::delayed`] |
/// | `windlass_queue_in_flight_messages` | [`Counts::in_flight`] |
/// | `windlass_queue_dead_messages` | [`Counts::dead_letters`] |
/// | `windlass_queue_backlog_messages` | [`Counts::backlog`] |
/// | `windlass_queue_due_messages` | [`Counts::due`], the number to scale by |
/// | `windlass_queue_oldest_age_seconds` | [`Counts::oldest_unfinished`], or 0 if there is no such message; on NATS, [`Counts::oldest`] |
/// | `windlass_queue_oldest_retry_age_seconds` | [`Counts::oldest_retry`] |
/// | `windlass_queue_has_consumers` | [`Counts::has_consumers`] |
/// | `windlass_queue_in_per_second`, `windlass_queue_out_per_second`, `windlass_queue_dead_per_second` | the approximate rates of the last minute, from the second scrape on: new and redriven messages, those that have left the queue, and the dead letters among those |
/// | `windlass_queue_verdict` | 1, with the [name](crate::guide::reference::cli#verdicts) in the label `verdict` |
/// | `windlass_queue_accuracy` | 1, with the [`accuracy`](Count::accuracy) for each `state`: `ready`, `delayed`, `in_flight` and `dead` |
///
/// Each has the label `system`, such as `redis`. Those of a queue also have `queue`, and `group` unless it is the default one.
/// A number that is unknown is left out, and so are all counts while the broker does not respond. They are never 0 instead.
///
/// However often it is asked, this counts at most every 5 s, and keeps the broker busy for at most a fifth of the time.
#[derive(Clone)]
pub struct QueueMetrics(pub(crate) Arc<Monitor>);

/// One value of a gauge.
struct Sample {
    gauge: Gauge,
    labels: Vec<(&'static str, String)>,
    value: f64,
}

impl QueueMetrics {
    /// The content type of [`render`](Self::render).
    pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

    /// Creates the gauges. Nothing is counted until they are asked for.
    pub fn new(overview: Overview) -> Self {
        Self(Arc::new(Monitor::new(overview)))
    }

    /// Returns the gauges in the text format of Prometheus. Counts first if that is due, and waits at most 5 s for it.
    pub async fn render(&self) -> String {
        self.render_boxed().await
    }

    #[inline(never)]
    fn render_boxed(&self) -> Precompiled<'_, String> {
        Box::pin(async move {
            let (mut text, mut last) = (String::new(), "");
            for Sample { gauge: (name, description), labels, value } in self.samples().await {
                let escape = |text: &str| text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
                let labels = Vec::from_iter(
                    labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escape(value))),
                );
                // Writing to a string cannot fail.
                if std::mem::replace(&mut last, name) != name {
                    let _ = writeln!(text, "# HELP {name} {description}\n# TYPE {name} gauge");
                }
                let _ = writeln!(text, "{name}{{{}}} {value}", labels.join(","));
            }
            text
        })
    }

    /// Sets the gauges of the [`metrics`](crate::metrics) facade every 15 s, for any exporter, until `stop` completes.
    ///
    /// The facade cannot remove a gauge, so a number that is no longer known becomes NaN.
    #[cfg(feature = "metrics")]
    pub async fn record_until(&self, stop: impl Future<Output = ()>) {
        tokio::select! {
            () = stop => {}
            () = self.record() => {}
        }
    }

    #[cfg(feature = "metrics")]
    #[inline(never)]
    fn record(&self) -> Precompiled<'_, ()> {
        /// The samples that were set last. They become unknown when the recording ends, too.
        struct Recorded(Vec<Sample>);

        impl Drop for Recorded {
            fn drop(&mut self) {
                self.0.iter().for_each(|sample| sample.set(f64::NAN));
            }
        }

        Box::pin(async move {
            let mut recorded = Recorded(Vec::new());
            loop {
                let samples = self.samples().await;
                samples.iter().for_each(|sample| sample.set(sample.value));
                let known: std::collections::HashSet<_> =
                    samples.iter().map(|sample| (sample.gauge, &sample.labels)).collect();
                // Keep only the samples that have disappeared. The assignment drops them, which sets them to NaN.
                recorded.0.retain(|sample| !known.contains(&(sample.gauge, &sample.labels)));
                recorded = Recorded(samples);
                self.0.clock.sleep(Duration::from_secs(15)).await;
            }
        })
    }

    async fn samples(&self) -> Vec<Sample> {
        let system = self.0.overview.broker.system();
        self.0.read(FRESHNESS, |snapshot, now| samples(system, snapshot, now)).await
    }
}

/// Returns the samples of each gauge together, as the format demands.
fn samples(system: &str, snapshot: &Snapshot, now: Instant) -> Vec<Sample> {
    let is_up = snapshot.is_up(now);
    let mut samples =
        vec![Sample { gauge: BROKER_UP, labels: vec![("system", system.to_owned())], value: is_up.into() }];
    if is_up {
        samples.extend(snapshot.queues.iter().flat_map(|status| samples_of_queue(system, status)));
    }
    samples.sort_by_key(|sample| sample.gauge);
    samples
}

fn samples_of_queue(system: &str, status: &QueueStatus) -> Vec<Sample> {
    let mut labels = vec![("system", system.to_owned()), ("queue", status.queue.clone())];
    labels.extend(status.group.clone().map(|group| ("group", group)));
    // A backlog of 0 would keep a scaler from starting the first consumer.
    let Some(counts) = status.counts.as_ref().ok().filter(|_| status.remark != Some(Remark::NoStart)) else {
        return vec![Sample { gauge: QUEUE_UP, labels, value: 0.0 }];
    };
    let mut values = vec![(QUEUE_UP, 1.0)];
    values.extend(OF_COUNTS.iter().filter_map(|(gauge, value)| Some((*gauge, value(counts)?))));
    values.extend(status.flow.iter().flat_map(|flow| [(IN, flow.in_per_second), (OUT, flow.out_per_second)]));
    values.extend(status.flow.and_then(|flow| Some((DEAD, flow.dead_per_second?))));
    let mut samples = Vec::from_iter(values.into_iter().map(|(gauge, value)| Sample {
        gauge,
        labels: labels.clone(),
        value,
    }));
    let states: [(&str, Count); 4] = [
        ("ready", counts.ready()),
        ("delayed", counts.delayed()),
        ("in_flight", counts.in_flight()),
        ("dead", counts.dead_letters()),
    ];
    for (state, count) in states {
        let own = [("state", state.to_owned()), ("accuracy", count.accuracy().to_owned())];
        samples.push(Sample { gauge: ACCURACY, labels: [&labels[..], &own].concat(), value: 1.0 });
    }
    labels.push(("verdict", status.verdict.name().to_owned()));
    samples.push(Sample { gauge: VERDICT, labels, value: 1.0 });
    samples
}

fn seconds(age: Duration) -> f64 {
    age.as_millis() as f64 / 1e3
}

#[cfg(feature = "metrics")]
impl Sample {
    fn set(&self, value: f64) {
        let (name, description) = self.gauge;
        crate::consumer::exporters::for_each_version!(|facade| {
            facade::describe_gauge!(name, description);
            facade::gauge!(name, &self.labels).set(value);
        });
    }
}

impl fmt::Debug for QueueMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueMetrics").field("overview", &self.0.overview).finish_non_exhaustive()
    }
}
