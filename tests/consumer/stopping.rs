//! Handlers that stop their own consumer.

use std::future::pending;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::consumer::Status;
use windlass::{BatchConsumer, BatchContext, ConsumerHandle, Context, ErrorKind, HandlerError};

use crate::bench::bench;
use crate::support::{Logs, bounded, log_to};

#[tokio::test]
async fn a_handler_that_awaits_stop_gets_a_warning_and_its_message_is_acked() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let bench = bench(3);
    let handle = Arc::new(OnceLock::<ConsumerHandle>::new());
    let own = Arc::clone(&handle);
    let stop = move |_: Bytes, _: Context| {
        let consumer = own.get().unwrap().clone();
        async move {
            assert_eq!(consumer.stop().await.error.unwrap().kind(), ErrorKind::Invalid);
            Ok::<_, HandlerError>(())
        }
    };
    let consumer = handle.get_or_init(|| bench.consumer(stop).start().unwrap());
    bench.clock.until_idle().await;
    assert_eq!((consumer.status(), bench.queue.acked()), (Status::Stopped, 1));
    assert_eq!(logs.count("`Context::stop_consumer`"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_handler_stops_its_consumer_through_its_context() {
    let bench = bench(3);
    let stop = async |_: Bytes, context: Context| {
        context.stop_consumer();
        Ok::<_, HandlerError>(())
    };
    let report = bounded("the consumer ends", bench.consumer(stop).run(pending())).await.unwrap();
    assert_eq!((report.stats.acked, report.abandoned, bench.queue.stats().ready), (1, 0, 2));
}

#[tokio::test]
async fn a_handler_of_batches_stops_its_consumer_through_its_context() {
    let bench = bench(5);
    let stop = async |_: Vec<Bytes>, batch: BatchContext| {
        batch.stop_consumer();
        Ok::<_, HandlerError>(())
    };
    let consumer = BatchConsumer::with_codec(bench.queue.source(), Raw, stop).max_batch_size(2);
    let report = bounded("the consumer ends", consumer.run(pending())).await.unwrap();
    assert_eq!((report.stats.acked, bench.queue.stats().ready), (2, 3));
}

#[tokio::test]
async fn a_handler_that_outlasts_the_drain_is_named() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let bench = bench(1);
    let consumer =
        bench.consumer(|_: Bytes, _: Context| pending::<Result<(), HandlerError>>()).start().unwrap();
    bench.clock.until_idle().await;
    bench.stop(consumer).await;
    assert_eq!(logs.count("still running after `drain_timeout`"), 1, "{}", logs.text());
}
