//! Sources that wrap another one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::{Capabilities, Delivery, Health, Nack, Prefetch, Receipt};
use windlass::{Context, HandlerError, MessageSource, QueueConsumer, Result};

use crate::support::{Logs, log_to, receive};

fn backlog(messages: usize) -> (ControlledClock, MemoryQueue) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    (0..messages).for_each(|_| queue.publish("work"));
    (clock, queue)
}

/// A source of a user, which forwards by hand, and has neither `clock` nor `set_prefetch`.
struct Wrapper(Arc<dyn MessageSource>);

impl MessageSource for Wrapper {
    fn queue_name(&self) -> &str {
        self.0.queue_name()
    }
    fn system(&self) -> &'static str {
        self.0.system()
    }
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }
    fn health(&self) -> Health {
        self.0.health()
    }
    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        // Not cancel safe, like a wrapper that loads the body from elsewhere.
        Box::pin(async {
            let delivery = self.0.receive().await;
            tokio::task::yield_now().await;
            delivery
        })
    }
    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.0.ack(receipt)
    }
    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.0.nack(receipt, nack)
    }
    fn extend(&self, receipt: &Receipt) -> BoxFuture<'static, Result<()>> {
        self.0.extend(receipt)
    }
    fn release(&self) -> BoxFuture<'_, Result<()>> {
        self.0.release()
    }
    fn close(&self) -> BoxFuture<'_, Result<()>> {
        self.0.close()
    }
}

/// A wrapper that cannot keep to the limits.
struct Unlimited(Arc<dyn MessageSource>);

impl MessageSource for Unlimited {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        Some(&*self.0)
    }
    fn set_prefetch(&self, _: Prefetch) -> bool {
        false
    }
    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        self.0.receive()
    }
    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.0.ack(receipt)
    }
    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.0.nack(receipt, nack)
    }
}

#[tokio::test]
async fn a_consumer_does_not_read_ahead_on_a_source_that_ignores_the_limits() {
    let (clock, queue) = backlog(100);
    let hang = |_: Bytes, _: Context| std::future::pending::<Result<(), HandlerError>>();
    let consumer = QueueConsumer::with_codec(Arc::new(Unlimited(queue.source())), Raw, hang);
    let consumer = consumer.max_concurrent(4).max_per_key(1, |_| Some("busy")).start().unwrap();
    clock.until_idle().await;
    assert_eq!(consumer.in_flight(), 4);
    consumer.pause().await;
    assert_eq!(queue.stats().ready, 99);
}

#[tokio::test]
async fn a_consumer_with_keys_warns_about_a_wrapper_that_keeps_their_order_from_its_source() {
    for (is_wrapped, has_keys) in [(false, true), (true, false), (true, true)] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let (_clock, queue) = backlog(100);
        let source = if is_wrapped { Arc::new(Wrapper(queue.source())) } else { queue.source() };
        let succeed = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
        let consumer = QueueConsumer::with_codec(source, Raw, succeed).max_concurrent(4);
        let _consumer =
            if has_keys { consumer.ordered_by(|_| Some("key")) } else { consumer }.start().unwrap();
        queue.until(|queue| queue.acked() == 100).await.unwrap();
        assert_eq!(logs.count("does not forward `set_prefetch`"), usize::from(has_keys && is_wrapped));
    }
}

#[tokio::test]
async fn a_running_consumer_does_not_drop_the_receive_of_a_wrapper() {
    let (_clock, queue) = backlog(1_000);
    let succeed = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::with_codec(Arc::new(Wrapper(queue.source())), Raw, succeed);
    let _consumer = consumer.max_concurrent(16).start().unwrap();
    queue.until(|queue| queue.acked() == 1_000).await.unwrap();
}

#[tokio::test]
async fn a_batch_of_acks_passes_a_wrapper_one_by_one_and_starts_at_once() {
    let (clock, queue) = backlog(2);
    let source: Arc<dyn MessageSource> = Arc::new(Wrapper(queue.source()));
    let receipts = vec![receive(&source).await.receipt, Receipt::new(), receive(&source).await.receipt];
    let results = source.ack_batch(receipts);
    clock.until_idle().await;
    assert_eq!(queue.acked(), 2);
    assert_eq!(Vec::from_iter(results.await.iter().map(Result::is_ok)), [true, false, true]);
}

/// A wrapper with three methods, which counts its acks. It may have `inner_source`, too.
struct Counting {
    inner: Arc<dyn MessageSource>,
    shows_inner: bool,
    acks: AtomicUsize,
}

impl Counting {
    fn new(queue: &MemoryQueue, shows_inner: bool) -> Arc<Self> {
        Arc::new(Self { inner: queue.source(), shows_inner, acks: AtomicUsize::new(0) })
    }
}

impl MessageSource for Counting {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        self.shows_inner.then_some(&*self.inner)
    }
    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        Box::pin(async {
            let delivery = self.inner.receive().await?;
            Ok(Delivery { receipt: delivery.receipt.with_token(1_usize), ..delivery })
        })
    }
    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.acks.fetch_add(*receipt.token().unwrap(), SeqCst);
        self.inner.ack(receipt)
    }
    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.inner.nack(receipt, nack)
    }
}

#[tokio::test]
async fn a_wrapper_with_an_inner_source_keeps_its_leases_and_closes() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (clock, queue) = backlog(3);
    queue.set_lease(Duration::from_secs(3));
    let source = Counting::new(&queue, true);
    let slow = async |_: Bytes, context: Context| {
        context.clock().sleep(Duration::from_secs(10)).await;
        Ok::<_, HandlerError>(())
    };
    let consumer = QueueConsumer::with_codec(source.clone(), Raw, slow).max_concurrent(4);
    let consumer = consumer.ordered_by(|_| Some("key")).start().unwrap();
    clock.advance(Duration::from_secs(30)).await;
    consumer.stop().await;
    assert_eq!((queue.acked(), source.acks.load(SeqCst)), (3, 3));
    assert_eq!((source.queue_name(), source.inner.health()), ("work", Health::Closed));
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}

#[tokio::test]
async fn only_a_wrapper_that_neither_shows_its_source_nor_forwards_gets_a_warning() {
    for forwards in [false, true] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let (_clock, queue) = backlog(3);
        queue.set_lease(Duration::from_secs(30));
        let source: Arc<dyn MessageSource> =
            if forwards { Arc::new(Wrapper(queue.source())) } else { Counting::new(&queue, false) };
        let succeed = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
        let consumer = QueueConsumer::with_codec(source, Raw, succeed).start().unwrap();
        queue.until(|queue| queue.acked() == 3).await.unwrap();
        consumer.stop().await;
        assert_eq!(logs.count("`MessageSource::inner_source`"), usize::from(!forwards), "{}", logs.text());
    }
}
