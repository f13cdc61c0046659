//! The overview of all queues.

use std::time::Duration;

use windlass::ErrorKind;
use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;
use windlass::overview::Overview;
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
        (counts.ready, counts.delayed, counts.in_flight, counts.dead_letters),
        (2, Some(1), Some(1), Some(1))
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
