//! A test that skips a long time stops the clock only where something can happen.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::{LocalSet, yield_now};
use windlass::clock::{Clock, ControlledClock, Sleep};
use windlass::consumer::RetryPolicy;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::bench::{bench, secs};
use crate::support::{Logs, log_to};

const MESSAGES: usize = 10;

/// A controlled clock that records the times at which sleeps have ended.
#[derive(Debug, Clone, Default)]
struct Recording {
    clock: ControlledClock,
    stops: Arc<Mutex<BTreeSet<Instant>>>,
}

impl Clock for Recording {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn wall(&self) -> SystemTime {
        self.clock.wall()
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        let (sleep, stops) = (self.clock.sleep_until(deadline), Arc::clone(&self.stops));
        Box::pin(async move {
            sleep.await;
            stops.lock().unwrap().insert(deadline);
        })
    }

    fn controlled(&self) -> Option<&ControlledClock> {
        Some(&self.clock)
    }
}

async fn always_fail(_: u32, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed("down"))
}

/// Returns the number of stops in the 1,000 s in which failing messages wait for their last retry.
async fn stops_while_retries_wait(is_ordered: bool) -> usize {
    let recording = Recording::default();
    let orders = MemoryBroker::with_clock(recording.clone()).like("postgres").unwrap().queue("orders");
    (0..MESSAGES).for_each(|key| orders.publish(Message::new("7").with_key(key.to_string())));
    let consumer = QueueConsumer::new(orders.source(), always_fail)
        .retry_policy(RetryPolicy::delays([secs(40), secs(1_100)]));
    let _consumer = if is_ordered { consumer.ordered_by_key() } else { consumer }.start().unwrap();
    recording.clock.advance(secs(100)).await;
    recording.stops.lock().unwrap().clear();
    recording.clock.advance(secs(1_000)).await;
    let stops = recording.stops.lock().unwrap().len();
    recording.clock.advance(secs(40)).await;
    assert_eq!(orders.dead_letters().len(), MESSAGES);
    stops
}

#[tokio::test]
async fn retries_that_wait_in_the_broker_do_not_stop_the_clock() {
    assert_eq!(stops_while_retries_wait(false).await, 0);
}

#[tokio::test]
async fn retries_in_place_stop_the_clock_only_to_renew_their_leases() {
    assert_eq!(stops_while_retries_wait(true).await, 100);
}

#[tokio::test]
async fn a_stall_begins_and_ends_on_time_while_nothing_else_happens() {
    let (bench, logs) = (bench(MESSAGES), Logs::default());
    let _guard = log_to(logs.clone());
    let fail = async |_: Bytes, _: Context| Err::<(), _>("down");
    let policy = RetryPolicy::delays([secs(20), secs(3_600)]);
    let _consumer = bench.consumer(fail).retry_policy(policy).start().unwrap();
    // The failures count as going on for 90 s after the last one.
    for (wait, line) in [(30, "the consumer is stalled"), (3_680, "no longer stalled")] {
        bench.clock.advance(secs(wait - 1)).await;
        assert_eq!(logs.count(line), 0, "{}", logs.text());
        bench.clock.advance(secs(1)).await;
        assert_eq!(logs.count(line), 1, "{}", logs.text());
    }
}

/// Takes `turns` turns for each call of a handler, and then notes the time. Returns these times in seconds.
async fn follow_calls(
    clock: ControlledClock,
    mut calls: mpsc::UnboundedReceiver<()>,
    turns: u32,
) -> Vec<u64> {
    let (start, mut times) = (clock.now(), Vec::new());
    while times.len() < 4 {
        calls.recv().await.unwrap();
        for _ in 0..turns {
            yield_now().await;
        }
        times.push((clock.now() - start).as_secs());
    }
    times
}

#[tokio::test]
async fn the_code_of_the_test_gets_its_turns_at_each_stop() {
    for place in ["task", "local task", "same task"] {
        let (bench, (called, calls)) = (bench(1), mpsc::unbounded_channel());
        let fail = move |_: Bytes, _: Context| {
            _ = called.send(());
            async { Err::<(), _>("down") }
        };
        let policy = RetryPolicy::delays([secs(100); 4]);
        let _consumer = bench.consumer(fail).retry_policy(policy).start().unwrap();
        let (following, advancing) =
            (follow_calls(bench.clock.clone(), calls, 10), bench.clock.advance(secs(500)));
        let times = match place {
            "task" => tokio::join!(tokio::spawn(following), advancing).0.unwrap(),
            "local task" => {
                let local = LocalSet::new();
                let following = local.spawn_local(following);
                local.run_until(advancing).await;
                local.run_until(following).await.unwrap()
            }
            _ => tokio::join!(following, advancing).0,
        };
        assert_eq!(times, [0, 100, 200, 300], "{place}");
    }
}

#[tokio::test]
async fn a_spawned_task_gets_its_turns_even_if_it_never_uses_the_clock() {
    let (bench, (called, mut calls)) = (bench(1), mpsc::unbounded_channel());
    let (followed, seen) = (Arc::new(Mutex::new(0)), Arc::new(Mutex::new(Vec::new())));
    let (count, counts) = (Arc::clone(&followed), Arc::clone(&seen));
    let fail = move |_: Bytes, _: Context| {
        counts.lock().unwrap().push(*count.lock().unwrap());
        _ = called.send(());
        async { Err::<(), _>("down") }
    };
    let policy = RetryPolicy::delays([Duration::from_millis(100); 4]);
    let _consumer = bench.consumer(fail).retry_policy(policy).start().unwrap();
    tokio::spawn(async move {
        while calls.recv().await.is_some() {
            for _ in 0..10 {
                yield_now().await;
            }
            *followed.lock().unwrap() += 1;
        }
    });
    bench.clock.advance(secs(1)).await;
    assert_eq!(*seen.lock().unwrap(), [0, 1, 2, 3, 4]);
}

#[tokio::test]
async fn many_failing_messages_need_no_more_stops_than_a_few() {
    let stops = async |messages: usize| {
        let clock = ControlledClock::new();
        let orders = MemoryBroker::with_clock(clock.clone()).queue("orders");
        (0..messages).for_each(|_| orders.publish("7"));
        let calls = Arc::new(Mutex::new(BTreeSet::new()));
        let times = Arc::clone(&calls);
        let fail = move |number: u32, context: Context| {
            times.lock().unwrap().insert(context.clock().now());
            always_fail(number, context)
        };
        let _consumer = QueueConsumer::new(orders.source(), fail).start().unwrap();
        clock.advance(secs(10)).await;
        calls.lock().unwrap().len()
    };
    let few = stops(16).await;
    assert!(few > 16, "the retries have no jitter");
    assert_eq!(stops(100).await, few);
}
