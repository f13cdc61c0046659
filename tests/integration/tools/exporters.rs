//! The metrics reach the exporters of each supported version of `metrics`, once.

use std::time::Duration;

use bytes::Bytes;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::memory::{MemoryBroker, Operation};
use windlass::{Context, Error, ErrorKind, HandlerError, QueueConsumer};

/// Changes each metric. Checks the pages that `render` returns.
async fn expect_each_metric_once(render: impl Fn() -> Vec<String>) {
    let expect = |lines: &[&str]| {
        for page in render() {
            for line in lines {
                assert!(page.lines().any(|found| found == *line), "{line} is missing in\n{page}");
            }
        }
    };
    let clock = ControlledClock::new();
    let orders = MemoryBroker::with_clock(clock.clone()).queue("orders");
    orders.fail_next(Operation::Ack, Error::new(ErrorKind::Timeout, "ack"));
    orders.publish("bad");
    orders.publish("good");
    let handle = |body: Bytes, _: Context| {
        std::future::ready(if body == "good" { Ok(()) } else { Err(HandlerError::terminal("no stock")) })
    };
    let consumer = QueueConsumer::with_codec(orders.source(), Raw, handle);
    let consumer = consumer.on_event(windlass::metrics::recorder("orders")).start().unwrap();
    clock.advance(Duration::from_secs(60)).await;
    consumer.pause().await;
    clock.advance(Duration::ZERO).await;
    expect(&[
        r#"windlass_messages_total{queue="orders",outcome="done",settlement="ack"} 1"#,
        r#"windlass_messages_total{queue="orders",outcome="done",settlement="failed"} 1"#,
        r#"windlass_dead_letters_total{queue="orders",cause="terminal"} 1"#,
        r#"windlass_settle_errors_total{queue="orders",kind="timeout"} 1"#,
        r#"windlass_handler_duration_seconds_count{queue="orders",outcome="done"} 2"#,
        r#"windlass_message_wait_seconds_count{queue="orders"} 3"#,
        r#"windlass_settle_duration_seconds_count{queue="orders"} 3"#,
        r#"windlass_consumers_holding_back{queue="orders",reason="paused"} 1"#,
    ]);
    consumer.stop().await;
    expect(&[r#"windlass_consumers_holding_back{queue="orders",reason="paused"} 0"#]);
    for page in render() {
        let prefix = r#"windlass_last_success_timestamp_seconds{queue="orders"} "#;
        let time = page.lines().find_map(|line| line.strip_prefix(prefix)).expect("the time of the last ack");
        assert!(time.parse::<f64>().unwrap() > 1e9, "{time}");
        assert_eq!(page.matches("# HELP windlass_").count(), 9, "{page}");
    }
}

#[tokio::test]
async fn the_exporter_0_18_gets_all_metrics() {
    let exporter = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&exporter);
    expect_each_metric_once(|| vec![exporter.handle().render()]).await;
}

#[tokio::test]
async fn the_exporter_0_19_gets_all_metrics() {
    let exporter = metrics_exporter_prometheus_0_19::PrometheusBuilder::new().build_recorder();
    let _guard = metrics_0_25::set_default_local_recorder(&exporter);
    expect_each_metric_once(|| vec![exporter.handle().render()]).await;
}

#[tokio::test]
async fn two_exporters_in_one_program_each_count_once() {
    let old = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let new = metrics_exporter_prometheus_0_19::PrometheusBuilder::new().build_recorder();
    let _guards = (metrics::set_default_local_recorder(&old), metrics_0_25::set_default_local_recorder(&new));
    expect_each_metric_once(|| vec![old.handle().render(), new.handle().render()]).await;
}

/// Forwards the counters of `metrics` 0.24 to 0.25, as a program does whose libraries use both versions.
struct Bridge;

struct Forwarded(metrics_0_25::Counter);

impl metrics::CounterFn for Forwarded {
    fn increment(&self, value: u64) {
        self.0.increment(value);
    }

    fn absolute(&self, value: u64) {
        self.0.absolute(value);
    }
}

impl metrics::Recorder for Bridge {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let labels: Vec<_> =
            key.labels().map(|label| (label.key().to_owned(), label.value().to_owned())).collect();
        Counter::from_arc(Forwarded(metrics_0_25::counter!(key.name().to_owned(), &labels)).into())
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test]
async fn a_bridge_between_the_versions_does_not_count_twice() {
    let exporter = metrics_exporter_prometheus_0_19::PrometheusBuilder::new().build_recorder();
    let _guards =
        (metrics::set_default_local_recorder(&Bridge), metrics_0_25::set_default_local_recorder(&exporter));
    expect_each_metric_once(|| vec![exporter.handle().render()]).await;
    metrics::counter!("of_another_library").increment(1);
    assert!(exporter.handle().render().contains("of_another_library 1"));
}
