//! Tests `examples/service.rs` in memory.

use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;

#[path = "../../../examples/service.rs"]
#[allow(dead_code)]
mod example;

/// The whole service of an example, with its queues, in memory.
#[tokio::test]
async fn a_service_can_be_tested_as_a_whole() {
    let memory = MemoryBroker::with_clock(ControlledClock::new());
    let error = example::serve(&memory.broker()).await.unwrap_err();
    assert!(error.to_string().contains("\"orders\" does not exist"), "a wrong name is found: {error}");

    let (orders, returns) = (memory.queue("orders"), memory.queue("returns"));
    let _consumers = example::serve(&memory.broker()).await.unwrap();
    orders.publish(r#""lamp""#);
    returns.publish("not an item");
    orders.until(|orders| orders.acked() == 1).await.unwrap();
    returns.until(|returns| returns.dead_letters().len() == 1).await.unwrap();
}
