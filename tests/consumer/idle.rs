//! Consumers that stop when their queue is empty.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::consumer::{RetryPolicy, Status};
use windlass::engine::{Driver, Fetch};
use windlass::memory::{MemoryBroker, Operation};
use windlass::source::{Delivery, Nack, Receipt};
use windlass::{
    BatchConsumer, BatchContext, ConsumerHandle, Context, Error, ErrorKind, HandlerError, Message,
    MessageSource, QueueConsumer, Result,
};

use crate::bench::{bench, secs};
use crate::support::{Logs, log_to};
use crate::workload::{Call, Consumer, HOUR, Workload, down};

async fn succeed(_: Bytes, _: Context) -> Result<()> {
    Ok(())
}

async fn fail(_: Bytes, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed("down"))
}

async fn take_a_minute(_: Bytes, context: Context) -> Result<()> {
    context.clock().sleep(secs(60)).await;
    Ok(())
}

async fn take_an_hour(_: Bytes, context: Context) -> Result<()> {
    context.clock().sleep(HOUR).await;
    Ok(())
}

/// Advances the clock until the consumer has stopped. Returns `None` after five minutes.
async fn seconds_until_stop(clock: &ControlledClock, consumer: &ConsumerHandle) -> Option<u64> {
    for second in 1..=300 {
        clock.advance(secs(1)).await;
        if consumer.status() == Status::Stopped {
            assert!(consumer.wait().await.error.is_none());
            return Some(second);
        }
    }
    None
}

#[tokio::test]
async fn the_time_starts_again_with_each_message() {
    let bench = bench(0);
    let consumer = bench.consumer(succeed).stop_when_idle(secs(5)).start().unwrap();
    bench.clock.advance(secs(4)).await;
    bench.publish(0, 100);
    assert_eq!(seconds_until_stop(&bench.clock, &consumer).await, Some(5));
    assert_eq!(bench.queue.acked(), 100);
}

#[tokio::test]
async fn a_long_call_beside_free_workers_does_not_count() {
    let bench = bench(1);
    let consumer = bench.consumer(take_a_minute).max_concurrent(4).stop_when_idle(secs(5)).start().unwrap();
    assert_eq!(seconds_until_stop(&bench.clock, &consumer).await, Some(65));
}

#[tokio::test]
async fn the_wait_of_a_batch_does_not_count() {
    let bench = bench(3);
    let insert = async |_: Vec<Bytes>, _: BatchContext| Ok::<_, HandlerError>(());
    let consumer = BatchConsumer::with_codec(bench.queue.source(), Raw, insert).max_batch_wait(secs(20));
    let consumer = consumer.stop_when_idle(secs(5)).start().unwrap();
    assert_eq!(seconds_until_stop(&bench.clock, &consumer).await, Some(25));
    assert_eq!(bench.queue.acked(), 3);
}

#[tokio::test]
async fn a_pause_does_not_count() {
    let bench = bench(0);
    let consumer = bench.consumer(succeed).stop_when_idle(secs(5)).start().unwrap();
    bench.clock.advance(secs(4)).await;
    consumer.pause().await;
    assert_eq!(seconds_until_stop(&bench.clock, &consumer).await, None);
    consumer.resume();
    assert_eq!(seconds_until_stop(&bench.clock, &consumer).await, Some(5));
}

#[tokio::test]
async fn an_outage_of_the_broker_does_not_count() {
    let bench = bench(0);
    // With the pauses between them, these errors last for 48 s.
    (0..20)
        .for_each(|_| bench.queue.fail_next(Operation::Receive, Error::new(ErrorKind::Timeout, "receive")));
    let consumer = bench.consumer(succeed).max_concurrent(4).stop_when_idle(secs(2)).start().unwrap();
    let seconds = seconds_until_stop(&bench.clock, &consumer).await;
    assert!(matches!(seconds, Some(50..=52)), "{seconds:?}");
}

#[tokio::test]
async fn a_later_retry_stays_with_the_broker_and_is_logged() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let bench = bench(1);
    let consumer = bench.consumer(fail).retry_policy(RetryPolicy::delays([secs(2), secs(60)]));
    let consumer = consumer.stop_when_idle(secs(5)).start().unwrap();
    assert_eq!(seconds_until_stop(&bench.clock, &consumer).await, Some(7));
    assert_eq!(bench.queue.stats().delayed, Some(1));
    assert_eq!(logs.count("delayed=1 in_flight=0"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_retry_that_the_broker_refuses_returns_to_the_queue() {
    let bench = bench(1);
    bench.queue.fail_next(Operation::Retry, Error::new(ErrorKind::Refused, "retry"));
    let consumer = bench.consumer(fail).retry_policy(RetryPolicy::delays([secs(20)]));
    let consumer = consumer.stop_when_idle(secs(5)).start().unwrap();
    assert_eq!(seconds_until_stop(&bench.clock, &consumer).await, Some(5));
    assert_eq!(consumer.wait().await.remaining.unwrap().ready, 1);
}

#[tokio::test]
async fn a_standby_stays_while_messages_are_ready_and_takes_over() {
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    broker.create_keyed_queue("work", 1).await.unwrap();
    for _ in 0..3 {
        broker.publish("work", Message::new("").with_key("only")).await.unwrap();
    }
    let active = broker.source("work").await.unwrap();
    let _running = active.receive().await.unwrap();
    let standby = QueueConsumer::with_codec(broker.source("work").await.unwrap(), Raw, succeed);
    drop(broker);

    let standby = standby.stop_when_idle(secs(5)).start().unwrap();
    assert_eq!(seconds_until_stop(&clock, &standby).await, None);
    active.close().await.unwrap();
    assert_eq!(seconds_until_stop(&clock, &standby).await, Some(5));
    assert_eq!(standby.stats().acked, 3);
}

#[tokio::test]
async fn the_messages_of_a_fetch_whose_reply_was_lost_are_handled() {
    for like in ["postgres", "sqlite", "redis", "bullmq", "nats", "sqs"] {
        let work = Workload::like(like);
        work.publish(10);
        // The broker leases the messages, and no process learns of them.
        let lost = work.queue.driver();
        assert_eq!(lost.fetch(Fetch::new(10)).await.unwrap().len(), 10);
        let consumer = work.consumer(|_| Ok(())).stop_when_idle(secs(5)).start().unwrap();
        assert!(seconds_until_stop(&work.clock, &consumer).await.is_some(), "{like}");
        assert_eq!(work.queue.acked(), 10, "{like}");
    }
}

#[tokio::test]
async fn the_long_call_of_another_replica_delays_the_end_by_two_leases() {
    let work = Workload::like("postgres");
    work.publish(1);
    let _busy = work.slow_consumer(HOUR, |_| Ok(())).start().unwrap();
    work.clock.until_idle().await;
    let consumer = work.consumer(|_| Ok(())).stop_when_idle(secs(5)).start().unwrap();
    assert_eq!(seconds_until_stop(&work.clock, &consumer).await, Some(65));
    assert_eq!(consumer.wait().await.remaining.unwrap().in_flight, Some(1));
}

/// Runs a job that retries the first message for a day. Returns the number of messages that it reports as remaining.
async fn remaining_behind_a_bad_message(work: &Workload, order: fn(Consumer) -> Consumer) -> u64 {
    work.publish_with_key("bad", 10);
    work.publish_with_key("good", 10);
    let consumer = work.consumer(|Call { number, .. }| if number == 0 { down() } else { Ok(()) });
    let consumer = order(consumer).retry_policy(RetryPolicy::for_up_to(24 * HOUR));
    let consumer = consumer.stop_when_idle(secs(5)).start().unwrap();
    work.clock.advance(HOUR / 6).await;
    assert_eq!(consumer.status(), Status::Stopped);
    let left = consumer.wait().await.remaining.unwrap();
    left.ready + left.delayed.unwrap_or(0) + left.in_flight.unwrap_or(0)
}

#[tokio::test]
async fn a_job_on_a_keyed_queue_ends_and_reports_the_messages_behind_a_bad_one() {
    for like in ["postgres", "sqlite", "redis", "rabbitmq", "kafka"] {
        let work = Workload::like(like);
        work.memory.broker().create_keyed_queue("work", 1).await.unwrap();
        assert_eq!(remaining_behind_a_bad_message(&work, |consumer| consumer).await, 10, "{like}");
        assert_eq!(work.queue.acked(), 10, "{like}");
    }
}

#[tokio::test]
async fn a_job_whose_retries_wait_in_the_consumer_warns_unless_the_broker_stores_them() {
    for (like, warnings) in [("nats", 1), ("postgres", 0), ("rabbitmq", 0), ("kafka", 0)] {
        let work = Workload::like(like);
        assert_eq!(remaining_behind_a_bad_message(&work, Consumer::ordered_by_key).await, 10, "{like}");
        assert_eq!(work.warnings_with("their attempts may start again").len(), warnings, "{like}");
    }
}

#[tokio::test]
async fn a_job_ends_if_a_blocked_key_fills_its_prefetch() {
    let work = Workload::like("rabbitmq");
    let remaining = remaining_behind_a_bad_message(&work, |consumer| {
        consumer.ordered_by_key().max_concurrent(1).max_prefetch(4)
    });
    assert_eq!(remaining.await, 20);
}

#[tokio::test]
async fn a_job_on_an_sqs_fifo_queue_ends_although_its_retry_counts_as_in_flight() {
    let work = Workload::like("sqs");
    let broker = work.memory.broker();
    broker.create_keyed_queue("work.fifo", 1).await.unwrap();
    for _ in 0..3 {
        broker.publish("work.fifo", Message::new("x").with_key("bad")).await.unwrap();
    }
    // As on SQS, the first message is invisible for its retry delay, and the others are ready.
    let waiting = QueueConsumer::with_codec(broker.source("work.fifo").await.unwrap(), Raw, take_an_hour);
    let _waiting = waiting.start().unwrap();
    work.clock.until_idle().await;
    let job = QueueConsumer::with_codec(broker.source("work.fifo").await.unwrap(), Raw, succeed);
    let job = job.stop_when_idle(secs(5)).start().unwrap();
    assert_eq!(seconds_until_stop(&work.clock, &job).await, Some(125));
    assert_eq!(job.wait().await.remaining.unwrap().ready, 2);
}

/// A program's own source, whose server is away.
struct Unreachable(ControlledClock);

impl MessageSource for Unreachable {
    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        Box::pin(async { Err(Error::new(ErrorKind::Disconnected, "receive")) })
    }

    fn ack(&self, _: Receipt) -> BoxFuture<'static, Result<()>> {
        unreachable!()
    }

    fn nack(&self, _: Receipt, _: Nack) -> BoxFuture<'static, Result<()>> {
        unreachable!()
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(self.0.clone())
    }
}

#[tokio::test]
async fn the_backoff_of_a_failing_source_does_not_count() {
    let clock = ControlledClock::new();
    let consumer = QueueConsumer::with_codec(Arc::new(Unreachable(clock.clone())), Raw, succeed);
    let consumer = consumer.stop_when_idle(secs(1)).start().unwrap();
    assert_eq!(seconds_until_stop(&clock, &consumer).await, None);
}

#[tokio::test]
async fn an_idle_consumer_lets_the_others_of_a_run_finish() {
    let bench = bench(3);
    let empty = MemoryBroker::with_clock(bench.clock.clone()).queue("empty");
    let consumers = [&empty, &bench.queue].map(|queue| {
        QueueConsumer::with_codec(queue.source(), Raw, take_a_minute).stop_when_idle(secs(5)).start().unwrap()
    });
    let (reports, ()) = tokio::join!(windlass::run(consumers), bench.clock.advance(secs(185)));
    assert_eq!(Vec::from_iter(reports.unwrap().iter().map(|report| report.stats.acked)), [0, 3]);
}

#[tokio::test]
async fn a_time_of_zero_is_refused() {
    let error = bench(0).consumer(succeed).stop_when_idle(secs(0)).start().unwrap_err();
    assert!(error.to_string().contains("`stop_when_idle` is 0"), "{error}");
}
