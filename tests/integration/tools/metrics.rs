//! The metrics of consumers and queues in memory, as an exporter shows them. They agree with the log and the handle.

use bytes::Bytes;
use metrics_exporter_prometheus::PrometheusBuilder;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::consumer::{Progress, RetryPolicy, StallReason};
use windlass::handler::CircuitBreaker;
use windlass::memory::MemoryBroker;
use windlass::overview::{Overview, QueueMetrics};
use windlass::{Context, HandlerError, Message, QueueConsumer, Router};

use crate::bench::{bench, secs};
use crate::support::{Logs, log_to};
use crate::workload::{ERROR, HOUR, MINUTE, Workload, down, stall};

#[tokio::test]
async fn metrics_have_a_bounded_set_of_labels() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let queue = MemoryBroker::new().queue("orders");
    (0..300).for_each(|number: u32| queue.publish((number % 2).to_string()));
    let handle = |body: Bytes, context: Context| {
        let error = || HandlerError::terminal(format!("error {}", context.message().id()));
        std::future::ready(if body == "0" { Ok(()) } else { Err(error()) })
    };
    let consumer = QueueConsumer::with_codec(queue.source(), Raw, handle);
    let consumer = consumer.on_event(windlass::metrics::recorder("orders")).start().unwrap();
    queue.until(|queue| queue.acked() == 150 && queue.dead_letters().len() == 150).await.unwrap();
    consumer.stop().await;
    let page = recorder.handle().render();
    for line in [
        r#"windlass_messages_total{queue="orders",outcome="done",settlement="ack"} 150"#,
        r#"windlass_messages_total{queue="orders",outcome="terminal",settlement="dead_letter"} 150"#,
        r#"windlass_dead_letters_total{queue="orders",cause="terminal"} 150"#,
    ] {
        assert!(page.contains(line), "{line} is missing in\n{page}");
    }
    assert!(page.lines().count() < 60, "{page}");
}

#[tokio::test]
async fn metrics_have_the_kinds_that_have_a_route() {
    let exporter = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&exporter);
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("orders");
    ["number", "refund"].into_iter().for_each(|kind| queue.publish(Message::from("1").with_kind(kind)));
    let router = Router::new().route("number", async |_: u32, _: Context| anyhow::Ok(()));
    let consumer = QueueConsumer::new(queue.source(), router);
    let _consumer = consumer.on_event(windlass::metrics::recorder("orders")).start().unwrap();
    clock.advance(secs(700)).await;
    let page = exporter.handle().render();
    for line in [
        r#"windlass_messages_total{queue="orders",outcome="done",settlement="ack",kind="number"} 1"#,
        r#"windlass_handler_duration_seconds_count{queue="orders",outcome="done",kind="number"} 1"#,
        r#"windlass_dead_letters_total{queue="orders",cause="unknown_kind",kind="other"} 1"#,
    ] {
        assert!(page.contains(line), "{line} is missing in\n{page}");
    }
}

#[tokio::test]
async fn a_gauge_and_the_log_show_the_beginning_and_the_end_of_a_stall() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let (bench, logs) = (bench(1), Logs::default());
    let _guards = (metrics::set_default_local_recorder(&recorder), log_to(logs.clone()));
    let work = async |_: Bytes, context: Context| {
        context.clock().sleep(secs(100)).await;
        anyhow::Ok(())
    };
    let consumer = bench.consumer(work).start().unwrap();
    for (value, line) in [(1, "no progress for 30 s: all workers are busy"), (0, "no longer stalled")] {
        bench.clock.advance(secs(60)).await;
        let gauge = format!(r#"windlass_consumers_stalled{{queue="work",reason="workers_busy"}} {value}"#);
        let page = recorder.handle().render();
        assert!(page.contains(&gauge) && logs.count(line) == 1, "{page}\n{}", logs.text());
        assert_eq!(consumer.health(), windlass::source::Health::Ready);
    }
}

#[tokio::test]
async fn calls_that_all_fail_are_a_stall_in_the_log_the_handle_and_the_gauge_until_one_succeeds() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let gauge = |value| {
        let line = format!(r#"windlass_consumers_stalled{{queue="work",reason="suspected_outage"}} {value}"#);
        recorder.handle().render().contains(&line)
    };
    let workload = Workload::like("rabbitmq");
    let consumer = workload.consumer(|call| if call.at <= HOUR { down() } else { Ok(()) });
    let policy =
        RetryPolicy::delays([[secs(1), secs(4), secs(15), MINUTE].as_slice(), &[5 * MINUTE; 20]].concat());
    let consumer = consumer.retry_policy(policy).start().unwrap();
    workload.publish(10);
    for _ in 0..60 {
        workload.clock.advance(MINUTE).await;
        let stall = stall(&consumer).unwrap();
        assert!(
            stall.reason == StallReason::SuspectedOutage && stall.detail.contains(ERROR) && gauge(1),
            "{stall}"
        );
        consumer.liveness(secs(1)).unwrap();
    }
    let lines = workload.warnings_with("all handler calls are failing");
    assert!(matches!(&*lines, [line] if line.contains(ERROR) && line.contains("is stalled")), "{lines:?}");
    workload.clock.advance(2 * MINUTE).await;
    assert!(
        consumer.progress() == Progress::Idle && gauge(0) && workload.logs.count("no longer stalled") == 1
    );
}

#[tokio::test]
async fn a_consumer_exports_that_it_is_not_stalled_during_its_first_long_job() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let workload = Workload::like("postgres");
    workload.publish(1);
    let _consumer = workload.slow_consumer(10 * MINUTE, |_| Ok(())).timeout(20 * MINUTE).start().unwrap();
    workload.clock.advance(MINUTE).await;
    let page = recorder.handle().render();
    assert!(page.contains(r#"windlass_consumers_stalled{queue="work",reason="workers_busy"} 0"#), "{page}");
}

#[tokio::test]
async fn the_log_and_a_metric_say_when_and_why_a_consumer_holds_back() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let workload = Workload::like("rabbitmq");
    let expect = |reason: &str, value: u8, line: &str| {
        let gauge = format!(r#"windlass_consumers_holding_back{{queue="work",reason="{reason}"}} {value}"#);
        let (page, logs) = (recorder.handle().render(), workload.logs.text());
        assert!(page.contains(&gauge) && logs.contains(line), "{page}\n{logs}");
    };
    workload.publish(1);
    let consumer = workload.consumer(|call| if call.attempt == 1 { down() } else { Ok(()) });
    let consumer = consumer.circuit_breaker(CircuitBreaker::after_failures(1)).start().unwrap();
    workload.clock.until_idle().await;
    expect("circuit_open", 1, "WARN message=the consumer is paused: a circuit breaker is open");
    workload.clock.advance(secs(1)).await;
    expect("circuit_open", 0, r#"no longer paused queue="work" reason="circuit_open" lasted=1s"#);
    consumer.pause().await;
    workload.clock.until_idle().await;
    expect("paused", 1, "INFO message=the consumer is paused: `ConsumerHandle::pause` was called");
    consumer.stop().await;
    expect("paused", 0, "the consumer has stopped");
}

#[tokio::test]
async fn the_gauges_of_a_deleted_queue_become_unknown_in_the_facade() {
    let exporter = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&exporter);
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    broker.create_queues(["orders", "mails"]).await.unwrap();
    let has = |queue, value| {
        let line = format!(r#"windlass_queue_backlog_messages{{system="memory",queue="{queue}"}} {value}"#);
        exporter.handle().render().lines().any(|found| found == line)
    };
    let metrics = QueueMetrics::new(Overview::new(&broker));
    let recording = tokio::spawn(async move { metrics.record_until(std::future::pending()).await });
    clock.advance(MINUTE).await;
    assert!(has("orders", "0") && has("mails", "0"));
    broker.delete_queue("mails").await.unwrap();
    clock.advance(MINUTE).await;
    assert!(has("orders", "0") && has("mails", "NaN"));
    recording.abort();
    assert!(recording.await.is_err() && has("orders", "NaN"));
}
