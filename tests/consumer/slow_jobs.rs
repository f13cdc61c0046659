//! Prefetching uses up no attempts on brokers that count deliveries.

use std::sync::{Arc, Mutex};

use futures::TryStreamExt;
use windlass::clock::{Clock, ControlledClock};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{Context, HandlerError, QueueConsumer};

use crate::bench::secs;

/// A queue whose payloads are the durations of its jobs in seconds.
struct Jobs {
    clock: ControlledClock,
    queue: MemoryQueue,
    attempts: Mutex<Vec<u32>>,
}

impl Jobs {
    fn new(broker: &str, durations: &[u64]) -> Arc<Self> {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).like(broker).unwrap().queue("work");
        durations.iter().for_each(|seconds| queue.publish(seconds.to_string()));
        Arc::new(Self { clock, queue, attempts: Mutex::default() })
    }

    async fn work(self: Arc<Self>, seconds: u64, attempt: u32) -> Result<(), HandlerError> {
        self.attempts.lock().unwrap().push(attempt);
        self.clock.sleep(secs(seconds)).await;
        Ok(())
    }

    fn start_loop(self: &Arc<Self>) {
        let jobs = Arc::clone(self);
        tokio::spawn(self.queue.source().payloads().try_for_each_concurrent(
            10,
            move |(seconds, delivery)| {
                let work = Arc::clone(&jobs).work(seconds, delivery.message().attempt());
                async move {
                    work.await.unwrap();
                    delivery.ack().await
                }
            },
        ));
    }

    async fn assert_first_attempts(&self, count: usize) {
        self.clock.advance(secs(300)).await;
        assert_eq!(*self.attempts.lock().unwrap(), vec![1; count]);
    }
}

#[tokio::test]
async fn the_slow_jobs_of_concurrent_loops_are_first_attempts() {
    for (broker, replicas) in [("sqs", 1), ("sqs", 3), ("nats", 3)] {
        let jobs = Jobs::new(broker, &[20; 100]);
        (0..replicas).for_each(|_| jobs.start_loop());
        jobs.assert_first_attempts(100).await;
    }
}

#[tokio::test]
async fn the_slow_jobs_of_three_consumers_are_first_attempts() {
    let jobs = Jobs::new("sqs", &[20; 100]);
    let _consumers = [&jobs; 3].map(Arc::clone).map(|jobs| {
        let source = jobs.queue.source();
        let work = move |seconds, context: Context| Arc::clone(&jobs).work(seconds, context.attempt());
        QueueConsumer::new(source, work).max_concurrent(10).start().unwrap()
    });
    jobs.assert_first_attempts(100).await;
}

#[tokio::test]
async fn slow_jobs_that_were_prefetched_behind_quick_ones_are_first_attempts() {
    let jobs = Jobs::new("sqs", &[[0; 100], [20; 100]].concat());
    jobs.start_loop();
    jobs.assert_first_attempts(200).await;
}
