//! Metrics of consumers, for the [`metrics`](https://docs.rs/metrics) facade. Your program installs an exporter for
//! `metrics` 0.24 or 0.25, such as `metrics-exporter-prometheus` 0.18 or 0.19. If it has one for each version, both get
//! all metrics.
//!
//! ```
//! # #[cfg(feature = "json")]
//! # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
//! # async fn ship(_: u32, _: windlass::Context) -> Result<(), windlass::HandlerError> { Ok(()) }
//! use windlass::{QueueConsumer, metrics};
//!
//! let consumer = QueueConsumer::new(source, ship).on_event(metrics::recorder("orders"));
//! # }
//! ```
//!
//! | name | kind | labels | value |
//! |---|---|---|---|
//! | `windlass_messages_total` | counter | `queue`, `outcome`, `settlement` | deliveries |
//! | `windlass_dead_letters_total` | counter | `queue`, `cause` | dead-lettered or discarded messages |
//! | `windlass_settle_errors_total` | counter | `queue`, `kind` | settlements that failed |
//! | `windlass_message_wait_seconds` | histogram | `queue` | [from the publish to the first call](ConsumerEvent::waited) |
//! | `windlass_handler_duration_seconds` | histogram | `queue`, `outcome` | from receiving to the end of the handler |
//! | `windlass_settle_duration_seconds` | histogram | `queue` | from the end of the handler to the settlement |
//! | `windlass_last_success_timestamp_seconds` | gauge | `queue` | Unix time of the last ack |
//! | `windlass_consumers_holding_back` | gauge | `queue`, `reason` | consumers that are paused or throttled |
//! | `windlass_consumers_stalled` | gauge | `queue`, `reason` | consumers that make no progress |
//!
//! | label | values |
//! |---|---|
//! | `outcome` | `done`, `not_called`, `interrupted`, and those of [`HandlerError::name`](crate::HandlerError::name) |
//! | `settlement` | `ack`, `retry`, `dead_letter`, `requeue`, `failed` |
//! | `cause` | the [cause](crate::guide::reference::retries#causes) without the part after `:`, such as `retry_exhausted`, or `other` |
//! | `kind` | [`ErrorKind::name`](crate::ErrorKind::name) |
//! | `reason` | the [reason for a stall](crate::guide::reference::outages#stalls), such as `workers_busy` |
//!
//! With a router, the deliveries, the dead letters and the duration of the handler also have the label `kind`. It is the kind
//! of the message, or `other` if that has no route.
//!
//! Each consumer sets the last two gauges by itself, with the name of its queue. The other metrics need the recorder,
//! and change only when a message is settled. So they say nothing about a queue without a consumer:
//! [`QueueMetrics`](crate::overview::QueueMetrics) asks the broker.

use std::sync::Arc;
use std::time::SystemTime;

use crate::clock::{Clock, SystemClock};
use crate::consumer::exporters::for_each_version;
use crate::consumer::{ConsumerEvent, Outcome};
use crate::source::{Cause, Nack, Settlement};

const MESSAGES: &str = "windlass_messages_total";
const DEAD_LETTERS: &str = "windlass_dead_letters_total";
const SETTLE_ERRORS: &str = "windlass_settle_errors_total";
const WAIT: &str = "windlass_message_wait_seconds";
const HANDLER_DURATION: &str = "windlass_handler_duration_seconds";
const SETTLE_DURATION: &str = "windlass_settle_duration_seconds";
const LAST_SUCCESS: &str = "windlass_last_success_timestamp_seconds";

/// Suggested buckets for the durations, from 100 µs to a minute.
pub const SECONDS_BUCKETS: [f64; 14] =
    [0.000_1, 0.000_5, 0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 15.0, 60.0];

/// Suggested buckets for `windlass_message_wait_seconds`, from 10 ms to a day.
pub const WAIT_BUCKETS: &[f64] =
    &[0.01, 0.05, 0.25, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3_600.0, 14_400.0, 86_400.0];

/// The causes that consumers set by themselves. Others are labelled `other`.
const CAUSES: [&str; 10] = [
    "terminal",
    "validation",
    "unknown_kind",
    "retry_exhausted",
    "expired",
    "would_expire",
    "too_many_deliveries",
    "timeout",
    "handler_error",
    "panic",
];

/// Returns a function for [`QueueConsumer::on_event`](crate::QueueConsumer::on_event). `queue` sets the label.
pub fn recorder(queue: impl Into<String>) -> impl Fn(&ConsumerEvent) + Send + Sync + 'static {
    describe();
    let queue = Arc::from(queue.into());
    move |event| record(&queue, event)
}

fn describe() {
    for_each_version!(|facade| {
        use facade::Unit::{Count, Seconds};
        use facade::{describe_counter, describe_gauge, describe_histogram};

        describe_counter!(MESSAGES, Count, "deliveries by outcome and settlement");
        describe_counter!(DEAD_LETTERS, Count, "dead-lettered or discarded messages by cause");
        describe_counter!(SETTLE_ERRORS, Count, "failed settlements (acks and nacks) by error kind");
        describe_histogram!(
            HANDLER_DURATION,
            Seconds,
            "time from receiving a message until its handler finishes"
        );
        describe_histogram!(WAIT, Seconds, "time from publishing a message until its first handler call");
        describe_histogram!(
            SETTLE_DURATION,
            Seconds,
            "time from the end of a handler call until its message is settled"
        );
        describe_gauge!(LAST_SUCCESS, Seconds, "Unix time of the last ack");
    });
}

fn record(queue: &Arc<str>, event: &ConsumerEvent) {
    let outcome = event.outcome.name();
    let settlement = match &event.settlement {
        _ if event.settle_error.is_some() => "failed",
        Settlement::Ack => "ack",
        Settlement::Nack(Nack::Retry { .. }) => "retry",
        Settlement::Nack(Nack::DeadLetter { .. }) => "dead_letter",
        Settlement::Nack(Nack::RequeueNow { .. } | Nack::RequeueAfter { .. }) => "requeue",
    };
    for_each_version!(|facade| {
        use facade::{Label, SharedString, counter, gauge, histogram};

        let queue = || SharedString::from_shared(Arc::clone(queue));
        let labels = |own: &[(&'static str, &'static str)]| {
            let kind = event.route.clone().map(|kind| Label::new("kind", SharedString::from_shared(kind)));
            Vec::from_iter(
                [Label::new("queue", queue())].into_iter().chain(own.iter().map(Label::from)).chain(kind),
            )
        };
        counter!(MESSAGES, labels(&[("outcome", outcome), ("settlement", settlement)])).increment(1);
        if !matches!(event.outcome, Outcome::NotCalled) {
            histogram!(HANDLER_DURATION, labels(&[("outcome", outcome)])).record(event.handling);
        }
        if let Some(waited) = event.waited {
            histogram!(WAIT, "queue" => queue()).record(waited);
        }
        histogram!(SETTLE_DURATION, "queue" => queue()).record(event.settling);
        match (&event.settlement, &event.settle_error) {
            (_, Some(error)) => {
                counter!(SETTLE_ERRORS, "queue" => queue(), "kind" => error.kind().name()).increment(1);
            }
            (Settlement::Nack(Nack::DeadLetter { cause }), None) => {
                counter!(DEAD_LETTERS, labels(&[("cause", label(cause))])).increment(1);
            }
            (Settlement::Ack, None) => {
                let now = SystemClock.wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                gauge!(LAST_SUCCESS, "queue" => queue()).set(now.as_secs_f64());
            }
            _ => {}
        }
    });
}

/// Returns the code of a cause without its parameter, such as `retry_exhausted` for `retry_exhausted:4`.
fn label(cause: &Cause) -> &'static str {
    let code = cause.code().split(':').next().unwrap_or_default();
    CAUSES.iter().find(|known| **known == code).unwrap_or(&"other")
}
