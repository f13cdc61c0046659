//! Loops that end while they hold a delivery.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::{FutureExt, StreamExt, TryStreamExt};
use windlass::clock::ControlledClock;
use windlass::deliveries::StreamDelivery;
use windlass::error::BoxError;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::Prefetch;
use windlass::{Message, MessageSource};

use crate::bench::{bench, secs};
use crate::support::{Logs, log_to};

type Source = Arc<dyn MessageSource>;
type Exit = Result<(), BoxError>;

const UNORDERED: [&str; 9] =
    ["memory", "rabbitmq", "amqp10", "nats", "postgres", "sqlite", "redis", "bullmq", "sqs"];

/// A queue with one bad message before ten good ones.
struct Service {
    clock: ControlledClock,
    queue: MemoryQueue,
}

impl Service {
    fn like(broker: &str) -> Self {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).like(broker).unwrap().queue("work");
        queue.publish(Message::new("").with_id("bad"));
        (0..10).for_each(|number| queue.publish(Message::new("").with_id(format!("good-{number}"))));
        Self { clock, queue }
    }

    /// Starts the program `times` times, once every `seconds`.
    async fn restart<F>(&self, times: usize, seconds: u64, program: impl Fn(Source) -> F)
    where
        F: Future<Output = Exit> + Send + 'static,
    {
        for _ in 0..times {
            let process = tokio::spawn(AssertUnwindSafe(program(self.queue.source())).catch_unwind());
            self.clock.advance(secs(seconds)).await;
            process.abort();
            self.clock.until_idle().await;
        }
    }
}

fn work(delivery: &StreamDelivery) -> Exit {
    if delivery.message().id() == "bad" { Err("invalid".into()) } else { Ok(()) }
}

async fn with_question_mark(source: Source) -> Exit {
    let mut deliveries = source.deliveries();
    while let Some(delivery) = deliveries.try_next().await? {
        work(&delivery)?;
        delivery.ack().await?;
    }
    Ok(())
}

async fn assert_gets_past<F: Future<Output = Exit> + Send + 'static>(program: impl Fn(Source) -> F) {
    for broker in UNORDERED {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let service = Service::like(broker);
        service.restart(3, 5, &program).await;
        assert_eq!(service.queue.acked(), 10, "{broker}: {}", service.queue.history());
        assert_eq!(service.queue.stats().delayed, Some(1), "{broker}");
        assert_eq!([logs.count("WARN"), logs.count(r#"id="bad""#)], [1, 1], "{broker}: {}", logs.text());
    }
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_it_returns() {
    assert_gets_past(with_question_mark).await;
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_it_panics() {
    assert_gets_past(async |source| {
        let mut deliveries = source.deliveries();
        while let Some(delivery) = deliveries.try_next().await? {
            work(&delivery).unwrap();
            delivery.ack().await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_it_breaks_and_closes_its_source() {
    assert_gets_past(async |source| {
        let mut deliveries = source.clone().deliveries();
        while let Some(delivery) = deliveries.try_next().await? {
            if work(&delivery).is_err() {
                break;
            }
            delivery.ack().await?;
        }
        Ok(source.close().await?)
    })
    .await;
}

#[tokio::test]
async fn a_loop_gets_past_the_message_that_it_holds_when_it_closes_its_source() {
    assert_gets_past(async |source| {
        let mut deliveries = source.clone().deliveries();
        while let Some(delivery) = deliveries.try_next().await? {
            if let Err(error) = work(&delivery) {
                source.close().await?;
                return Err(error);
            }
            delivery.ack().await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_concurrent_loop_postpones_only_the_message_that_has_failed() {
    assert_gets_past(async |source| {
        let clock = &source.clock();
        let deliveries = source.deliveries().err_into::<BoxError>();
        let handling = deliveries.try_for_each_concurrent(11, |delivery| async move {
            clock.sleep(secs(1)).await;
            work(&delivery)?;
            clock.sleep(secs(1)).await;
            Ok(delivery.ack().await?)
        });
        handling.boxed().await
    })
    .await;
}

#[tokio::test]
async fn the_delay_outgrows_slow_restarts_where_a_postponed_message_comes_first() {
    let service = Service::like("sqs");
    service.restart(6, 100, with_question_mark).await;
    assert_eq!(service.queue.acked(), 10);
}

#[tokio::test]
async fn the_first_exit_leaves_the_message_in_its_place() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let service = Service::like("postgres");
    service.restart(1, 0, with_question_mark).await;
    let first = &service.queue.messages()[0];
    assert_eq!((first.id(), first.attempt(), first.headers().len()), ("bad", 1, 0));
    assert_eq!(logs.count("WARN"), 0);
}

#[tokio::test]
async fn exits_during_an_outage_count_as_neither_crashes_nor_attempts() {
    let service = Service::like("postgres");
    service.restart(50, 31, with_question_mark).await;
    let bad = &service.queue.messages()[0];
    assert_eq!((bad.id(), bad.attempt(), bad.unsettled_deliveries()), ("bad", 1, 0));
}

#[tokio::test]
async fn a_queue_with_an_order_keeps_it_and_the_log_names_the_message() {
    for (broker, ordered) in [("kafka", false), ("rabbitmq", true)] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let service = Service::like(broker);
        let program = |source: Source| {
            source.set_prefetch(Prefetch::default().with_ordered(ordered));
            with_question_mark(source)
        };
        service.restart(5, 1, program).await;
        assert_eq!((service.queue.acked(), service.queue.messages()[0].id()), (0, "bad"));
        assert!(logs.count(r#"id="bad""#) >= 4, "{}", logs.text());
    }
}

#[tokio::test]
async fn a_running_loop_postpones_a_message_that_an_earlier_one_has_dropped() {
    let bench = bench(1);
    drop(bench.queue.source().deliveries().next().await);
    bench.clock.until_idle().await;

    let mut deliveries = bench.queue.source().deliveries();
    drop(deliveries.next().await);
    let next = tokio::spawn(async move { deliveries.try_next().await.unwrap().unwrap().ack().await });
    bench.clock.advance(secs(29)).await;
    assert!(!next.is_finished());
    bench.clock.advance(secs(1)).await;
    assert_eq!(bench.queue.acked(), 1);
}

#[tokio::test]
async fn a_loop_that_drops_whole_batches_does_not_circle() {
    let bench = bench(5);
    let (count, counted) = tokio::sync::watch::channel(0);
    let batches = bench.queue.source().deliveries().ready_chunks(5);
    let _task = tokio::spawn(batches.for_each(move |batch| {
        count.send_modify(|count| *count += batch.len());
        std::future::ready(())
    }));
    bench.clock.advance(secs(29)).await;
    assert_eq!(bench.queue.stats().delayed, Some(5));
    assert!(*counted.borrow() <= 40, "{}", bench.queue.history());
}
