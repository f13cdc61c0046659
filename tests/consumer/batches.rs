//! Consumers of batches. A payload is a number, which is also the id of its message.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use windlass::clock::Clock;
use windlass::consumer::RetryPolicy;
use windlass::handler::{BatchHandler, BatchResult, CircuitBreaker, CircuitState};
use windlass::{BatchConsumer, BatchContext, ErrorKind, HandlerError, Message};

use crate::bench::{Bench, bench, secs};
use crate::support::short_retries;

const MILLI: Duration = Duration::from_millis(1);

struct Batches {
    bench: Bench,
    seen: Arc<Mutex<Vec<Vec<u32>>>>,
}

impl Batches {
    fn new(numbers: Range<u32>) -> Self {
        let batches = Self { bench: bench(0), seen: Arc::default() };
        batches.publish(numbers);
        batches
    }

    fn publish(&self, numbers: Range<u32>) {
        numbers.for_each(|number| {
            self.bench.queue.publish(Message::new(number.to_string()).with_id(number.to_string()))
        });
    }

    /// Returns a consumer whose handler takes `time`, and then returns the result of `decide`.
    fn consumer<R: Into<BatchResult> + Send + 'static, F: Fn(&[u32]) -> R + Send + Sync + 'static>(
        &self,
        time: Duration,
        decide: F,
    ) -> BatchConsumer<impl BatchHandler<u32> + use<R, F>, u32> {
        let seen = Arc::clone(&self.seen);
        let handler = move |numbers: Vec<u32>, batch: BatchContext| {
            let ids = batch.contexts().iter().map(|context| context.message().id().parse::<u32>().unwrap());
            assert_eq!(Vec::from_iter(ids), numbers);
            seen.lock().unwrap().push(numbers.clone());
            let (result, slept) = (decide(&numbers), batch.contexts()[0].clock().sleep(time));
            async move {
                slept.await;
                result
            }
        };
        BatchConsumer::new(self.bench.queue.source(), handler)
            .retry_policy(short_retries())
            .on_event(self.bench.journal.recorder())
    }

    /// Lets `time` pass. Returns the sizes of the batches that started meanwhile.
    async fn sizes_after(&self, time: Duration) -> Vec<usize> {
        self.bench.clock.advance(time).await;
        self.seen.lock().unwrap().drain(..).map(|batch| batch.len()).collect()
    }

    /// Returns the numbers of acked and of dead-lettered messages.
    fn ended(&self) -> (u64, usize) {
        (self.bench.queue.acked(), self.bench.queue.dead_letters().len())
    }
}

fn succeed(_: &[u32]) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_batch_starts_when_it_is_full_or_its_first_message_has_waited() {
    let batches = Batches::new(0..230);
    let _consumer = batches.consumer(Duration::ZERO, succeed).max_batch_wait(secs(5)).start().unwrap();
    assert_eq!(batches.sizes_after(secs(3)).await, [100, 100]);
    batches.publish(230..240);
    assert_eq!(batches.sizes_after(secs(2) - MILLI).await, [0; 0]);
    assert_eq!(batches.sizes_after(MILLI).await, [40]);
    let ids =
        batches.bench.journal.events().into_iter().map(|event| event.message.id().parse::<u32>().unwrap());
    assert_eq!((BTreeSet::from_iter(ids), batches.ended()), (BTreeSet::from_iter(0..240), (240, 0)));
    assert_eq!(batches.bench.journal.calls()[200].waiting, secs(5));
}

#[tokio::test]
async fn several_workers_fill_one_batch_and_slow_handlers_get_full_ones() {
    let batches = Batches::new(0..0);
    let _consumer = batches.consumer(secs(20), succeed).max_concurrent(4).start().unwrap();
    for number in 0..30 {
        batches.publish(number..number + 1);
        batches.bench.clock.advance(MILLI).await;
    }
    assert_eq!(batches.sizes_after(secs(1)).await, [30]);
    batches.publish(30..1_030);
    assert_eq!(batches.sizes_after(secs(1)).await, [100; 3]);
    assert_eq!(batches.sizes_after(secs(80)).await, [100; 7]);
}

#[tokio::test]
async fn each_message_has_its_own_result_settlement_and_event() {
    let batches = Batches::new(0..2);
    batches.bench.queue.publish(Message::new("").with_id("empty"));
    batches.publish(2..4);
    let result = |number: &u32| match number {
        0 => Ok(()),
        1 => Err(anyhow::anyhow!("reset")),
        2 => Err(HandlerError::terminal("declined").into()),
        _ => Err(HandlerError::later(secs(9)).into()),
    };
    let consumer = batches.consumer(MILLI, move |numbers| Vec::from_iter(numbers.iter().map(result)));
    let _consumer = consumer.start().unwrap();
    assert_eq!(batches.sizes_after(secs(1)).await, [4]);
    batches.bench.expect(&[
        "work 0 attempt 1: done -> ack",
        "work 1 attempt 1: failed -> retry in 1s (handler_error: reset)",
        "work empty attempt 1: invalid -> dead-letter (validation:input: the body is empty, expected JSON)",
        "work 2 attempt 1: terminal -> dead-letter (terminal: declined)",
        "work 3 attempt 1: later -> requeue in 9s (later)",
    ]);
}

#[tokio::test]
async fn a_wrong_number_of_results_or_a_panic_or_a_timeout_retries_the_batch() {
    let wrong = "returned 2 results for 3 payloads";
    for (results, time, text) in [(2, 0, wrong), (4, 0, "4 results"), (0, 0, "panic"), (3, 9, "timeout")] {
        let batches = Batches::new(0..3);
        let decide = move |_: &[u32]| {
            assert!(results > 0, "simulated");
            Ok::<_, HandlerError>(vec![succeed(&[]); results])
        };
        let consumer = batches.consumer(secs(time), decide).timeout(MILLI).start().unwrap();
        assert_eq!((batches.sizes_after(secs(1)).await, consumer.stats().retried), (vec![3], 3));
        assert_eq!(batches.bench.journal.to_string().lines().filter(|line| line.contains(text)).count(), 3);
        assert_eq!((batches.sizes_after(secs(1)).await, batches.ended()), (vec![3], (0, 0)));
    }
}

#[tokio::test]
async fn a_message_that_fails_its_batches_is_dead_lettered_alone() {
    for policy in [short_retries(), RetryPolicy::delays([secs(1)])] {
        let batches = Batches::new(0..300);
        let insert =
            |numbers: &[u32]| if numbers.contains(&150) { Err("a constraint is violated") } else { Ok(()) };
        let _consumer = batches.consumer(MILLI, insert).retry_policy(policy).start().unwrap();
        batches.sizes_after(secs(8)).await;
        assert_eq!(batches.ended(), (299, 1));
    }
}

#[tokio::test]
async fn a_circuit_breaker_counts_a_batch_as_one_call() {
    let (batches, breaker) = (Batches::new(0..500), CircuitBreaker::after_failures(2));
    let result = |number: &u32| if *number == 99 { Ok(()) } else { Err("down") };
    let consumer = batches.consumer(MILLI, move |numbers| Vec::from_iter(numbers.iter().map(result)));
    let _consumer = consumer.circuit_breaker(breaker.clone()).start().unwrap();
    assert_eq!((batches.sizes_after(MILLI * 500).await, breaker.state()), (vec![100; 3], CircuitState::Open));
}

#[tokio::test]
async fn leases_are_renewed_while_a_batch_fills_and_runs() {
    let batches = Batches::new(0..40);
    batches.bench.queue.set_lease(secs(6));
    let _consumer =
        batches.consumer(secs(60), succeed).max_concurrent(2).max_batch_wait(secs(60)).start().unwrap();
    assert_eq!((batches.sizes_after(secs(200)).await, batches.ended()), (vec![40], (40, 0)));
}

#[tokio::test]
async fn a_message_that_is_lost_while_it_waits_is_left_out_of_its_batch() {
    let batches = Batches::new(0..3);
    let _consumer = batches.consumer(MILLI, succeed).max_batch_wait(secs(5)).start().unwrap();
    batches.sizes_after(secs(1)).await;
    batches.bench.queue.cut_connections();
    let sizes = batches.sizes_after(secs(20)).await;
    assert_eq!((sizes.iter().sum::<usize>(), batches.ended()), (3, (3, 0)));
}

#[tokio::test]
async fn a_shutdown_finishes_running_batches_and_requeues_the_rest() {
    for (time, finished) in [(5, 100), (500, 0)] {
        let batches = Batches::new(0..130);
        let consumer = batches.consumer(secs(time), succeed).max_concurrent(2).max_batch_wait(secs(60));
        let consumer = consumer.start().unwrap();
        assert_eq!((batches.sizes_after(secs(1)).await, consumer.in_flight()), (vec![100], 130));
        let report = batches.bench.stop(consumer).await;
        assert_eq!((report.finished, report.requeued, report.abandoned), (finished, 130 - finished, 0));
        assert_eq!(
            (batches.bench.queue.stats().ready, batches.bench.journal.events().len()),
            (130 - finished, 130)
        );
    }
}

#[tokio::test]
async fn a_rate_limit_counts_batches_and_a_key_limits_its_messages() {
    let batches = Batches::new(0..1_000);
    let _consumer =
        batches.consumer(MILLI, succeed).max_concurrent(4).rate_limit(1, secs(1)).start().unwrap();
    assert_eq!(batches.sizes_after(secs(2)).await, [100; 3]);

    let batches = Batches::new(0..30);
    let consumer = batches.consumer(secs(1), succeed).max_concurrent(4);
    let _consumer = consumer.max_per_key(4, |message| Some(message.id().len().to_string())).start().unwrap();
    batches.bench.clock.advance(secs(1)).await;
    assert_eq!(*batches.seen.lock().unwrap(), [[0, 1, 2, 3, 10, 11, 12, 13]]);
    batches.bench.clock.advance(secs(5)).await;
    assert_eq!(batches.ended(), (30, 0));
}

#[tokio::test]
async fn large_messages_start_a_batch_early() {
    let batches = Batches::new(0..0);
    (0..50).for_each(|number| batches.bench.queue.publish(padded(number)));
    let consumer = batches.consumer(secs(1), succeed).max_batch_wait(secs(60)).max_prefetch_bytes(10_000);
    let _consumer = consumer.start().unwrap();
    let sizes = batches.sizes_after(secs(2)).await;
    assert!(sizes.len() == 3 && sizes.iter().all(|size| (10..=11).contains(size)), "{sizes:?}");
}

#[tokio::test]
async fn invalid_sizes_and_times_are_refused() {
    let batches = Batches::new(0..0);
    let consumer = || batches.consumer(MILLI, succeed);
    for (consumer, text) in [
        (consumer().max_batch_size(0), "`max_batch_size` is 0; use 1 to 10000"),
        (consumer().max_batch_size(usize::MAX), "use 1 to 10000"),
        (consumer().max_batch_wait(Duration::MAX), "use at most 10 minutes"),
    ] {
        let error = consumer.start().unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(text), "{error}");
    }
}

#[tokio::test]
async fn the_workers_share_the_limit_in_bytes() {
    let batches = Batches::new(0..0);
    (0..500).for_each(|number| batches.bench.queue.publish(padded(number)));
    let consumer =
        batches.consumer(secs(60), succeed).max_concurrent(8).max_prefetch_bytes(50_000).start().unwrap();
    assert_eq!(batches.sizes_after(secs(5)).await.len(), 8);
    assert!(consumer.in_flight() <= 58, "{}", consumer.in_flight());
}

#[tokio::test]
async fn a_bad_message_uses_few_calls_of_a_rate_limit() {
    let batches = Batches::new(0..1_000);
    let insert =
        |numbers: &[u32]| if numbers.contains(&50) { Err("a constraint is violated") } else { Ok(()) };
    let _consumer = batches.consumer(MILLI, insert).rate_limit(1, secs(1)).start().unwrap();
    assert_eq!((batches.sizes_after(secs(40)).await.len(), batches.ended()), (31, (999, 1)));
}

#[tokio::test]
async fn the_jitter_does_not_split_a_batch_that_has_failed() {
    let batches = Batches::new(0..100);
    let consumer = batches.consumer(MILLI, |_| Err::<(), _>("down")).retry_policy(RetryPolicy::default());
    let _consumer = consumer.start().unwrap();
    assert_eq!(batches.sizes_after(secs(6)).await, [[100; 2].as_slice(), &[10; 10]].concat());
}

#[tokio::test]
async fn a_short_outage_costs_few_inserts() {
    for (outage, most) in [(MILLI * 500, 4), (MILLI * 1_200, 24), (secs(10), 224)] {
        let batches = Batches::new(0..4_000);
        let (clock, began) = (batches.bench.clock.clone(), batches.bench.clock.now());
        let insert = move |_: &[u32]| if clock.now() - began < outage { Err("down") } else { Ok(()) };
        let consumer = batches.consumer(MILLI, insert).retry_policy(RetryPolicy::default());
        let _consumer = consumer.max_batch_size(2_000).start().unwrap();
        let sizes = batches.sizes_after(secs(30)).await;
        assert!(sizes.len() <= most && batches.ended() == (4_000, 0), "{outage:?}: {sizes:?}");
    }
}

#[tokio::test]
async fn one_bad_message_among_2000_ends_alone_with_the_default_retries() {
    let batches = Batches::new(0..2_000);
    let insert =
        |numbers: &[u32]| if numbers.contains(&777) { Err("a constraint is violated") } else { Ok(()) };
    let consumer = batches.consumer(MILLI, insert).retry_policy(RetryPolicy::default());
    let _consumer = consumer.max_batch_size(2_000).start().unwrap();
    let expected = [&[2_000; 2][..], &[200; 10], &[20; 10], &[2; 10], &[1; 2]].concat();
    assert_eq!((batches.sizes_after(secs(400)).await, batches.ended()), (expected, (1_999, 0)));
    batches.sizes_after(Duration::from_hours(25)).await;
    assert_eq!(batches.ended(), (1_999, 1));
}

fn padded(number: u32) -> Message {
    Message::new(format!("{number:1000}")).with_id(number.to_string())
}
