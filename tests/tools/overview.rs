//! The overview of all queues.

use std::time::Duration;

use windlass::ErrorKind;
use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;
use windlass::overview::{Count, Overview, QueueMetrics, StuckReason};
use windlass::source::SourceOptions;

use crate::support::receive;

const MINUTE: Duration = Duration::from_secs(60);

async fn names(overview: Overview) -> Vec<String> {
    overview.read().await.unwrap().into_iter().map(|status| status.queue).collect()
}

#[tokio::test]
async fn each_queue_is_counted_with_the_age_of_its_oldest_ready_message() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (broker, orders) = (memory.broker(), memory.queue("orders"));
    orders.publish("in flight");
    let source = orders.source();
    let _held = receive(&source).await;
    source.release().await.unwrap();
    for delay in [MINUTE, 2 * MINUTE, 9 * MINUTE] {
        broker.publish_after("orders", "", delay).await.unwrap();
    }
    memory.queue("orders.dlq").publish("dead");
    clock.advance(5 * MINUTE).await;

    let counts = Overview::new(&broker).read().await.unwrap().remove(0).counts.unwrap();
    assert_eq!(
        [counts.ready(), counts.delayed(), counts.in_flight(), counts.dead_letters()],
        [2, 1, 1, 1].map(Count::Exact)
    );
    assert_eq!(counts.oldest, Some(4 * MINUTE));
}

#[tokio::test]
async fn a_dead_letter_queue_has_its_own_row_only_without_its_queue() {
    let broker = MemoryBroker::new().broker();
    broker.create_queues(["orders", "failures", "deleted"]).await.unwrap();
    broker.delete_queue("deleted").await.unwrap();
    assert_eq!(names(Overview::new(&broker)).await, ["deleted.dlq", "failures", "orders"]);
    broker.delete_queue("deleted.dlq").await.unwrap();
    let options = SourceOptions::default().with_dead_letter_queue("failures");
    assert_eq!(names(Overview::new(&broker).options(options)).await, ["orders"]);
}

#[tokio::test]
async fn a_missing_queue_has_an_error_and_hides_no_other() {
    let broker = MemoryBroker::new().broker();
    broker.create_queue("orders").await.unwrap();
    let statuses = Overview::new(&broker).queues(["missing", "orders"]).read().await.unwrap();
    let kinds = statuses.iter().map(|status| status.counts.as_ref().err().map(|error| error.kind()));
    assert_eq!(Vec::from_iter(kinds), [Some(ErrorKind::NotFound), None]);
}

#[tokio::test]
async fn messages_in_flight_have_an_age_and_are_stuck_if_none_of_them_ends() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (orders, mut watch) = (memory.queue("orders"), Overview::new(&memory.broker()).watch());
    orders.publish("");
    assert_eq!(watch.read().await.unwrap()[0].stuck, Some(StuckReason::NoConsumer));

    let source = orders.source();
    let held = receive(&source).await;
    assert_eq!(watch.read().await.unwrap()[0].stuck, None);
    clock.advance(4 * MINUTE).await;
    let status = watch.read().await.unwrap().remove(0);
    let counts = status.counts.unwrap();
    assert_eq!(
        (counts.ready(), counts.oldest, counts.oldest_unfinished),
        (Count::Exact(0), None, Some(4 * MINUTE))
    );
    assert_eq!((counts.has_consumers, status.stuck), (Some(true), Some(StuckReason::NoProgress)));

    source.ack(held.receipt).await.unwrap();
    assert_eq!(watch.read().await.unwrap()[0].stuck, None);
}

#[tokio::test]
async fn a_watch_knows_when_a_backlog_will_be_gone() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (orders, mut watch) = (memory.queue("orders"), Overview::new(&memory.broker()).watch());
    (0..100).for_each(|_| orders.publish(""));
    assert_eq!(watch.read().await.unwrap()[0].trend, None);
    let source = orders.source();
    for _ in 0..20 {
        source.ack(receive(&source).await.receipt).await.unwrap();
    }
    clock.advance(Duration::from_secs(10)).await;
    let trend = watch.read().await.unwrap()[0].trend.unwrap();
    assert_eq!((trend.per_second, trend.gone_in), (-2.0, Some(Duration::from_secs(40))));
}

#[tokio::test]
async fn scrapes_share_one_count_and_leave_out_the_numbers_that_are_unknown() {
    let clock = ControlledClock::new();
    let (memory, name) = (MemoryBroker::with_clock(clock.clone()), "a\"\\\nb");
    let orders = memory.queue(name);
    let metrics = QueueMetrics::new(Overview::new(&memory.broker()).queues([name, "missing", name]));
    let line = |gauge, value| {
        format!(r#"windlass_queue_{gauge}{{system="memory",queue="a\"\\\nb"}} {value}"#) + "\n"
    };
    for _ in 0..100 {
        let text = metrics.render().await;
        assert_eq!(text.matches(&line("ready_messages", 0)).count(), 1, "{text}");
        orders.publish("");
    }
    clock.advance(Duration::from_secs(5)).await;
    let text = metrics.render().await;
    for (gauge, value) in
        [("backlog_messages", 100), ("oldest_age_seconds", 5), ("has_consumers", 0), ("up", 1)]
    {
        assert!(text.contains(&line(gauge, value)), "{gauge}: {text}");
    }
    let of_missing = Vec::from_iter(text.lines().filter(|line| line.contains("missing")));
    assert_eq!(of_missing, [r#"windlass_queue_up{system="memory",queue="missing"} 0"#]);
}
