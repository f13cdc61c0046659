//! Messages that kill the process, on a broker that settles with a copy and an ack.

use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio_util::sync::CancellationToken;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::{Action, Engine};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{Context, HandlerError, QueueConsumer};

use super::hooked::hooked;

/// Runs a process for 10 s. If it crashes, returns the number of copies whose original was not acked.
async fn run_process(clock: &ControlledClock, queue: &MemoryQueue) -> Option<usize> {
    let (mut driver, crash, copies) =
        (hooked(queue), CancellationToken::new(), Arc::new(AtomicUsize::new(0)));
    let crashed = crash.clone();
    driver.fetch =
        Box::new(move |_| if crashed.is_cancelled() { pending().boxed() } else { ready(()).boxed() });
    let (crashed, open, time) = (crash.clone(), Arc::clone(&copies), clock.clone());
    driver.settle = Box::new(move |batch| {
        let count = batch.iter().filter(|(_, action)| !matches!(action, Action::Remove)).count();
        let (crashed, open, confirmed) =
            (crashed.clone(), Arc::clone(&open), time.sleep(Duration::from_millis(5)));
        Box::pin(async move {
            open.fetch_add(count, SeqCst);
            if crashed.run_until_cancelled(confirmed).await.is_some() {
                open.fetch_sub(count, SeqCst);
            }
        })
    });
    let (crashed, broker) = (crash.clone(), queue.clone());
    let handle = move |body: Bytes, _: Context| {
        if body == "killer" {
            crashed.cancel();
            broker.cut_connections();
        }
        ready(Ok::<_, HandlerError>(()))
    };
    let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let _consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(4).start().unwrap();
    clock.advance(Duration::from_secs(10)).await;
    crash.is_cancelled().then(|| copies.load(SeqCst))
}

#[tokio::test]
async fn three_killers_end_as_three_dead_letters_and_no_crash_leaves_a_copy() {
    for killers in [[0, 1, 2], [3, 11, 19], [20, 21, 22]] {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        (0..23)
            .for_each(|number| queue.publish(if killers.contains(&number) { "killer" } else { "healthy" }));
        let mut crashes = 0;
        while let Some(copies) = run_process(&clock, &queue).await {
            crashes += 1;
            assert!(copies == 0 && crashes <= 60, "{killers:?}: {copies} copies after crash {crashes}");
        }
        assert_eq!(
            (queue.acked(), queue.dead_letters().len(), queue.stats().ready),
            (20, 3, 0),
            "{killers:?}"
        );
    }
}
