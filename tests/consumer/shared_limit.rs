//! A rate limit that several consumers share.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use windlass::clock::{Clock, ControlledClock};
use windlass::consumer::{Progress, StallReason};
use windlass::memory::MemoryBroker;
use windlass::{ConsumerHandle, Context, ErrorKind, HandlerError, QueueConsumer};

use crate::bench::secs;
use crate::support::sqlite::File;
use crate::support::until;

struct Api {
    clock: ControlledClock,
    store: MemoryBroker,
    calls: Arc<Mutex<Vec<Instant>>>,
}

impl Api {
    fn new() -> Self {
        let clock = ControlledClock::new();
        Self { store: MemoryBroker::with_clock(clock.clone()), clock, calls: Arc::default() }
    }

    /// Starts a consumer on a broker of its own.
    async fn consume(&self, bodies: &[&'static str], calls: u32, period: Duration) -> ConsumerHandle {
        let queue = MemoryBroker::with_clock(self.clock.clone()).like("rabbitmq").unwrap().queue("calls");
        bodies.iter().for_each(|body| queue.publish(*body));
        let limit = self.store.broker().shared_limit("api", calls, period).await.unwrap();
        let calls = Arc::clone(&self.calls);
        let call = move |(): (), context: Context| {
            calls.lock().unwrap().push(context.clock().now());
            std::future::ready(Ok::<_, HandlerError>(()))
        };
        QueueConsumer::new(queue.source(), call).max_concurrent(16).shared_limit(limit).start().unwrap()
    }

    fn calls(&self) -> Vec<Instant> {
        self.calls.lock().unwrap().clone()
    }
}

#[tokio::test]
async fn busy_consumers_share_the_whole_rate_and_idle_or_paused_ones_waste_none() {
    for (busy, period) in [(1, secs(1)), (3, secs(1)), (10, secs(1)), (3, secs(60))] {
        let api = Api::new();
        let _idle = api.consume(&[], 100, period).await;
        let paused = api.consume(&["null"; 50], 100, period).await;
        paused.pause().await;
        let mut consumers = Vec::new();
        for _ in 0..busy {
            consumers.push(api.consume(&["null"; 600], 100, period).await);
        }
        api.clock.advance(period * 5).await;
        let calls = api.calls();
        assert!(calls.len() >= 470, "{} calls of {busy}", calls.len());
        assert!(calls.windows(101).all(|run| run[100] - run[0] >= period));
        let shares = Vec::from_iter(consumers.iter().map(|consumer| consumer.stats().acked));
        assert!(shares.iter().all(|share| *share > 0), "{shares:?}");
    }
}

#[tokio::test]
async fn undecodable_messages_use_none_of_the_rate_and_a_restart_gains_none() {
    let api = Api::new();
    let start = api.clock.now();
    let first = api.consume(&["bad", "bad", "null"], 1, secs(60)).await;
    api.clock.advance(secs(1)).await;
    drop(first);
    let _second = api.consume(&["null"], 1, secs(60)).await;
    api.clock.advance(secs(100)).await;
    assert_eq!(Vec::from_iter(api.calls().iter().map(|call| (*call - start).as_millis())), [0, 61_000]);
}

async fn succeed((): (), _: Context) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_consumer_waits_and_reports_a_stall_while_the_store_fails() {
    let file = File::new();
    let limit = file.open("").await.shared_limit("api", 1_000, secs(1)).await.unwrap();
    file.execute("ALTER TABLE windlass_limits RENAME TO away");
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("calls");
    queue.publish("null");
    let consumer = QueueConsumer::new(queue.source(), succeed).shared_limit(limit).start().unwrap();
    until("the consumer stalls", async || {
        clock.advance(secs(5)).await;
        matches!(consumer.progress(), Progress::Stalled(stall) if stall.reason == StallReason::SharedLimit)
    })
    .await;
    assert_eq!(queue.acked(), 0);
    file.execute("ALTER TABLE away RENAME TO windlass_limits");
    until("the call starts", async || {
        clock.advance(Duration::from_millis(30)).await;
        queue.acked() == 1
    })
    .await;
}

#[tokio::test]
async fn two_limits_with_one_name_are_refused() {
    let memory = MemoryBroker::new();
    let fast = memory.broker().shared_limit("api", 10, secs(1)).await.unwrap();
    let slow = memory.broker().shared_limit("api", 1_000, secs(86_400)).await.unwrap();
    let consumer = QueueConsumer::new(memory.queue("calls").source(), succeed).shared_limit(fast);
    let error = consumer.shared_limit(slow).start().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("give each a unique name"), "{error}");
}
