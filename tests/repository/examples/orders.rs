//! Tests `examples/orders.rs` on a controlled clock.

use std::collections::HashMap;
use std::time::Duration;

use windlass::clock::ControlledClock;
use windlass::memory::MemoryBroker;

#[path = "../../../examples/orders.rs"]
#[allow(dead_code)]
mod example;

use example::{CANCELLED, CREATED, Changed, Created, Orders, PAID};

#[tokio::test]
async fn a_paid_order_is_shipped_after_its_delay_and_a_cancelled_one_never() {
    let (clock, orders) = (ControlledClock::new(), Orders::default());
    let memory = MemoryBroker::with_clock(clock.clone());
    let broker = memory.broker();
    let consumer = example::start(&broker, orders.clone()).await.unwrap();
    for (order, item) in [(1, "lamp"), (2, "desk")] {
        broker.send(&CREATED, &Created { order, item: item.into() }).await.unwrap();
    }
    broker.send(&CANCELLED, &Changed { order: 2 }).await.unwrap();
    for order in [1, 2] {
        broker.send(&PAID, &Changed { order }).await.unwrap();
    }

    let parcels = memory.queue("parcels");
    clock.advance(Duration::from_secs(1)).await;
    assert_eq!((parcels.stats().ready, parcels.stats().delayed), (0, Some(1)));
    clock.advance(Duration::from_secs(60)).await;
    assert_eq!(Vec::from_iter(parcels.messages().iter().map(|parcel| parcel.body())), [r#""lamp""#]);
    assert_eq!(*orders.lock().await, HashMap::from([(1, "lamp".to_owned())]));
    assert_eq!((consumer.stats().acked, consumer.stats().dead_lettered), (4, 0));
    clock.advance(Duration::from_secs(25 * 3_600)).await;
    assert_eq!((consumer.stats().acked, consumer.stats().dead_lettered), (4, 1));
}
