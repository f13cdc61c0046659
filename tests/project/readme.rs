use std::time::Duration;
use windlass::{Context, HandlerError, QueueConsumer, clock::ControlledClock, memory::MemoryBroker};

async fn always_fail(_: u32, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed("down"))
}

#[tokio::test]
async fn failing_orders_are_dead_lettered() -> windlass::Result<()> {
    let clock = ControlledClock::new().wait_for_handlers();
    let orders = MemoryBroker::with_clock(clock.clone()).queue("orders");
    (0..10).for_each(|order| orders.publish(order.to_string()));

    let _consumer = QueueConsumer::new(orders.source(), always_fail).start()?;
    clock.advance(Duration::from_secs(7)).await; // three retries
    assert_eq!(orders.dead_letters().len(), 10);
    Ok(())
}
