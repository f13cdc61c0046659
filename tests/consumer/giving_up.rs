//! Handlers that stop at their token, and return a result that would end their message.

use std::time::Duration;

use bytes::Bytes;
use windlass::backoff::Backoff;
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::handler::{Forward, Handler, WithPolicies, WithState};
use windlass::memory::MemoryBroker;
use windlass::router::Route;
use windlass::source::Settlement;
use windlass::{BatchConsumer, BatchContext, ConsumerHandle, Context, HandlerError, QueueConsumer, Router};

use crate::bench::{Bench, bench, secs};
use crate::workload::{HOUR, Workload};

const BROKERS: [&str; 9] =
    ["rabbitmq", "amqp10", "kafka", "nats", "postgres", "sqlite", "redis", "bullmq", "sqs"];

async fn long_job(_: Bytes, context: Context) -> Result<(), HandlerError> {
    tokio::select! {
        () = context.clock().sleep(HOUR) => {}
        () = context.cancellation().cancelled() => {}
    }
    Ok(())
}

async fn long_batch(_: Vec<Bytes>, batch: BatchContext) -> Result<(), HandlerError> {
    batch.cancellation().run_until_cancelled(batch.contexts()[0].clock().sleep(HOUR)).await;
    Ok(())
}

/// Checks that a shutdown leaves ten jobs in the queue, as first attempts.
async fn assert_returns(start: impl FnOnce(&Bench) -> ConsumerHandle) {
    let bench = bench(10);
    let consumer = start(&bench);
    bench.clock.advance(secs(1)).await;
    let report = bench.stop(consumer).await;
    assert_eq!((report.finished, report.requeued), (0, 10), "{}", bench.queue.history());
    assert_eq!(Vec::from_iter(bench.queue.messages().iter().map(|job| job.attempt())), [1; 10]);
}

async fn assert_handler_returns(handler: impl Handler<Bytes, Output = ()>) {
    assert_returns(|bench| bench.consumer(handler).max_concurrent(10).start().unwrap()).await;
}

#[tokio::test]
async fn jobs_that_stop_at_a_shutdown_return_to_the_queue() {
    for broker in BROKERS {
        let work = Workload::like(broker);
        work.publish(10);
        let consumer = QueueConsumer::with_codec(work.queue.source(), Raw, long_job).max_concurrent(10);
        let consumer = consumer.start().unwrap();
        work.clock.advance(secs(1)).await;
        tokio::join!(consumer.stop(), work.clock.advance(secs(20)));
        assert_eq!((work.queue.acked(), work.queue.messages().len()), (0, 10), "{broker}");
    }
}

#[tokio::test]
async fn they_return_from_each_wrapper() {
    assert_handler_returns(WithPolicies::new(long_job).timeout(2 * HOUR).concurrency(5, 5)).await;
    assert_handler_returns(WithState::new((), async |(), body, context| long_job(body, context).await)).await;
    let shared = std::sync::Arc::new(WithPolicies::new(long_job));
    assert_handler_returns(move |body: Bytes, context: Context| {
        let shared = std::sync::Arc::clone(&shared);
        async move { shared.call_with(body, context).await }
    })
    .await;
    assert_handler_returns(async |body: Bytes, context: Context| {
        tokio::spawn(long_job(body, context)).await.unwrap()
    })
    .await;
    assert_returns(|bench| {
        let router =
            Router::by(|_| Some("job")).route_with_codec("job", Raw, Route::new(long_job).timeout(2 * HOUR));
        QueueConsumer::new(bench.queue.source(), router).max_concurrent(10).start().unwrap()
    })
    .await;
}

#[tokio::test]
async fn they_return_from_a_batch() {
    assert_returns(|bench| BatchConsumer::with_codec(bench.queue.source(), Raw, long_batch).start().unwrap())
        .await;
    let each = async |bodies: Vec<Bytes>, batch: BatchContext| {
        batch.contexts()[9].cancellation().cancelled().await;
        vec![Ok::<_, HandlerError>(()); bodies.len()]
    };
    assert_returns(|bench| BatchConsumer::with_codec(bench.queue.source(), Raw, each).start().unwrap()).await;
}

#[tokio::test]
async fn neither_on_result_nor_a_terminal_error_ends_them() {
    let terminal = async |body: Bytes, context: Context| {
        long_job(body, context).await?;
        Err(HandlerError::terminal("cancelled"))
    };
    assert_handler_returns(terminal).await;
    assert_returns(|bench| {
        bench.consumer(terminal).max_concurrent(10).on_result(|_, _| Settlement::Ack).start().unwrap()
    })
    .await;
}

#[tokio::test]
async fn a_partial_result_is_not_forwarded() {
    let memory = MemoryBroker::new();
    let reports = memory.queue("reports");
    let report = async |body: Bytes, context: Context| {
        long_job(body, context).await.map(|()| Forward::new().publish("reports", "the first page"))
    };
    assert_handler_returns(Forward::with(memory.broker(), report)).await;
    assert_eq!(reports.messages().len(), 0);
}

#[tokio::test]
async fn one_lost_message_does_not_end_the_others_of_its_batch() {
    let bench = bench(1);
    bench.queue.set_lease(secs(60));
    let consumer = BatchConsumer::with_codec(bench.queue.source(), Raw, long_batch).max_batch_wait(secs(10));
    let _consumer = consumer.retry_policy(RetryPolicy::delays([])).start().unwrap();
    bench.clock.advance(secs(5)).await;
    bench.publish(1, 9);
    bench.clock.advance(secs(6)).await;
    let stale = windlass::Error::new(windlass::ErrorKind::Stale, "extend");
    bench.queue.fail_next(windlass::memory::Operation::Extend, stale);
    bench.clock.advance(HOUR / 2).await;
    assert_eq!((bench.queue.acked(), bench.queue.dead_letters().len()), (0, 0), "{}", bench.queue.history());
    assert!(bench.queue.history().to_string().contains("requeue (cancelled)"), "{}", bench.queue.history());
    bench.clock.advance(3 * HOUR).await;
    assert_eq!(bench.queue.acked(), 10);
}

#[tokio::test]
async fn a_job_that_never_looks_at_its_token_is_acked() {
    let bench = bench(1);
    let job = async |_: Bytes, context: Context| {
        context.clock().sleep(Duration::from_millis(10_500)).await;
        Ok::<_, HandlerError>(())
    };
    let consumer = bench.consumer(job).start().unwrap();
    bench.clock.until_idle().await;
    assert_eq!((bench.stop(consumer).await.finished, bench.queue.acked()), (1, 1));
}

#[tokio::test]
async fn a_job_that_ends_within_the_drain_or_cancels_its_own_token_is_acked() {
    let bench = bench(2);
    let job = async |_: Bytes, context: Context| {
        let _ends_helpers = context.cancellation().clone().drop_guard();
        context.clock().sleep(secs(5)).await;
        Ok::<_, HandlerError>(())
    };
    let consumer = bench.consumer(job).start().unwrap();
    bench.clock.advance(secs(6)).await;
    assert_eq!((bench.stop(consumer).await.finished, bench.queue.acked()), (1, 2));
}

#[tokio::test]
async fn a_job_that_cancels_its_own_token_keeps_its_quick_retries() {
    let bench = bench(1);
    let job = async |_: Bytes, context: Context| {
        context.cancellation().cancel();
        Err::<(), _>("down")
    };
    let _consumer = bench.consumer(WithPolicies::new(job).retry(3, Backoff::new(secs(1)))).start().unwrap();
    bench.clock.advance(secs(5)).await;
    assert!(bench.queue.history().to_string().starts_with("m-0 attempt 1: dead-letter (retry_exhausted:3"));
}
