//! The leases of a consumer share their renewals.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::{Action, Engine};
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::{ConsumerHandle, Context, Error, ErrorKind, HandlerError, QueueConsumer};

use super::hooked::hooked;

const SECOND: Duration = Duration::from_secs(1);
const MESSAGES: usize = 10;

/// The second of each call of the driver, with the deliveries that it renews.
type Calls = Arc<Mutex<Vec<(u64, Vec<u64>)>>>;

/// Starts a call that never ends in each of the first seconds. Leases last for 30 s.
async fn start_calls(clock: &ControlledClock) -> (MemoryQueue, ConsumerHandle, Calls) {
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    queue.set_lease(SECOND * 30);
    let (calls, mut driver) = (Calls::default(), hooked(&queue));
    let (recorded, time, start) = (Arc::clone(&calls), clock.clone(), clock.now());
    driver.settle = Box::new(move |batch| {
        let renewals = batch.iter().filter(|(_, action)| matches!(action, Action::Extend));
        let deliveries = renewals.map(|(delivery, _)| *delivery).collect();
        recorded.lock().unwrap().push(((time.now() - start).as_secs(), deliveries));
        ready(()).boxed()
    });
    let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let hang = async |_: Bytes, _: Context| pending::<Result<(), HandlerError>>().await;
    let consumer = QueueConsumer::with_codec(source, Raw, hang).max_concurrent(MESSAGES).start().unwrap();
    for _ in 0..MESSAGES {
        queue.publish("");
        clock.advance(SECOND).await;
    }
    (queue, consumer, calls)
}

fn sizes_after(second: u64, calls: &Calls) -> Vec<(u64, usize)> {
    let calls = calls.lock().unwrap();
    calls.iter().filter(|(at, _)| *at > second).map(|(at, deliveries)| (*at, deliveries.len())).collect()
}

#[tokio::test]
async fn leases_from_different_times_soon_share_one_call_and_none_is_renewed_late() {
    let clock = ControlledClock::new();
    let (_queue, _consumer, calls) = start_calls(&clock).await;
    clock.advance(SECOND * 40).await;
    assert_eq!(sizes_after(0, &calls), [(10, 6), (16, 10), (26, 10), (36, 10), (46, 10)]);

    let mut renewals = BTreeMap::<u64, Vec<u64>>::new();
    for (at, deliveries) in calls.lock().unwrap().iter() {
        deliveries.iter().for_each(|delivery| renewals.entry(*delivery).or_default().push(*at));
    }
    for (arrival, times) in (0..).zip(renewals.values()) {
        assert!(times[0] <= arrival + 10, "{renewals:?}");
    }
}

#[tokio::test]
async fn a_failed_renewal_is_repeated_alone_and_then_joins_the_others() {
    let clock = ControlledClock::new();
    let (queue, _consumer, calls) = start_calls(&clock).await;
    clock.advance(SECOND * 10).await;
    queue.fail_next(Operation::Extend, Error::new(ErrorKind::Refused, "extend"));
    clock.advance(SECOND * 30).await;
    assert_eq!(sizes_after(20, &calls), [(26, 10), (27, 1), (36, 10), (46, 10)]);
    assert_eq!(queue.stats().in_flight, Some(MESSAGES as u64));
}
