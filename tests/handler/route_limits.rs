//! A route with a concurrency limit, beside other kinds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::consumer::{Journal, StallReason};
use windlass::handler::{Handler, WithPolicies, WithState};
use windlass::router::{Route, Undecoded};
use windlass::{Context, HandlerError, QueueConsumer, Router};

use crate::bench::secs;
use crate::workload::{HOUR, MINUTE, Workload, stall};

const BROKERS: [&str; 9] =
    ["rabbitmq", "amqp10", "kafka", "nats", "postgres", "sqlite", "redis", "bullmq", "sqs"];

#[derive(Default)]
struct Exports {
    running: AtomicU32,
    most: AtomicU32,
}

async fn export(exports: Arc<Exports>, _: Bytes, context: Context) -> Result<(), HandlerError> {
    exports.most.fetch_max(exports.running.fetch_add(1, SeqCst) + 1, SeqCst);
    context.clock().sleep(MINUTE).await;
    exports.running.fetch_sub(1, SeqCst);
    Ok(())
}

struct Shop {
    work: Workload,
    exports: Arc<Exports>,
}

impl Shop {
    /// Publishes 40 exports, and a mail behind them.
    fn like(broker: &str) -> Self {
        let work = Workload::like(broker);
        (0..40).for_each(|_| work.queue.publish(work.message().with_kind("export")));
        work.queue.publish(work.message().with_kind("mail"));
        Self { work, exports: Arc::default() }
    }

    fn limited(&self, max_waiting: usize) -> WithPolicies<impl Handler<Bytes, Output = ()> + use<>, Bytes> {
        WithPolicies::new(WithState::new(Arc::clone(&self.exports), export)).concurrency(2, max_waiting)
    }

    fn consumer(&self, export: impl Handler<Bytes, Output = ()>) -> QueueConsumer<Router, Undecoded> {
        let mail = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
        let router = Router::new()
            .route_with_codec("export", Raw, Route::new(export))
            .route_with_codec("mail", Raw, mail);
        QueueConsumer::new(self.work.queue.source(), router).max_concurrent(8)
    }
}

#[tokio::test]
async fn a_mail_passes_the_exports_that_wait() {
    for broker in BROKERS {
        for max_waiting in [0, 5, 100] {
            let shop = Shop::like(broker);
            let _consumer = shop.consumer(shop.limited(max_waiting)).timeout(2 * MINUTE).start().unwrap();
            shop.work.clock.advance(secs(1) / 2).await;
            assert_eq!(shop.work.queue.acked(), 1, "{broker}, {max_waiting}");
        }
    }
}

#[tokio::test]
async fn the_exports_run_two_at_a_time_without_a_timeout_or_a_warning() {
    for broker in BROKERS {
        let shop = Shop::like(broker);
        let _consumer = shop.consumer(shop.limited(100)).timeout(2 * MINUTE).start().unwrap();
        shop.work.clock.advance(20 * MINUTE + secs(1)).await;
        assert_eq!((shop.work.queue.acked(), shop.exports.most.load(SeqCst)), (41, 2), "{broker}");
        assert_eq!(shop.work.warnings(), [""; 0], "{broker}");
    }
}

#[tokio::test]
async fn exports_beyond_the_line_wait_in_the_broker() {
    for (drops_oldest, first_refused) in [(false, "7 attempt 1"), (true, "2 attempt 1")] {
        let (shop, journal) = (Shop::like("postgres"), Journal::new());
        let limited = if drops_oldest { shop.limited(5).drop_oldest() } else { shop.limited(5) };
        let consumer = shop.consumer(limited).on_event(journal.recorder()).start().unwrap();
        shop.work.clock.advance(secs(1) / 2).await;
        assert_eq!((consumer.in_flight(), shop.work.queue.stats().delayed), (7, Some(33)));
        assert!(journal.to_string().lines().next().unwrap().contains(first_refused), "{journal}");
        shop.work.clock.advance(21 * MINUTE).await;
        assert_eq!((shop.work.queue.acked(), shop.exports.most.load(SeqCst)), (41, 2));
    }
}

#[tokio::test]
async fn a_pause_returns_the_waiting_exports_and_keeps_the_limit() {
    let shop = Shop::like("postgres");
    let consumer = shop.consumer(shop.limited(100)).start().unwrap();
    shop.work.clock.advance(secs(1)).await;
    consumer.pause().await;
    assert_eq!(shop.work.queue.stats().ready, 38);
    consumer.resume();
    shop.work.clock.advance(HOUR).await;
    assert_eq!((shop.work.queue.acked(), shop.exports.most.load(SeqCst)), (41, 2));
}

#[tokio::test]
async fn exports_that_may_hang_are_a_stall() {
    let shop = Shop::like("postgres");
    let consumer = shop.consumer(shop.limited(100)).start().unwrap();
    shop.work.clock.advance(secs(45)).await;
    assert_eq!(stall(&consumer).unwrap().reason, StallReason::RouteBusy);
}

#[tokio::test]
async fn no_export_is_refused_if_that_would_use_an_attempt() {
    for broker in ["sqs", "nats"] {
        let shop = Shop::like(broker);
        let consumer = shop.consumer(shop.limited(0)).start().unwrap();
        shop.work.clock.advance(21 * MINUTE).await;
        assert_eq!((consumer.stats().acked, consumer.stats().requeued), (41, 0), "{broker}");
    }
}
