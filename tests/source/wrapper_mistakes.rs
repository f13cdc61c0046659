//! Wrappers whose `receive` does more than to pass a message on.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::{Delivery, Nack, Prefetch, Receipt};
use windlass::{
    ConsumerHandle, Context, Error, ErrorKind, HandlerError, Message, MessageSource, MessageSourceExt,
    QueueConsumer, Result,
};

use crate::support::{Logs, log_to};

const SECOND: Duration = Duration::from_secs(1);

type Source = Arc<dyn MessageSource>;

struct Wrapper {
    inner: Source,
    receive: Box<dyn Fn(Source) -> BoxFuture<'static, Result<Delivery>> + Send + Sync>,
    receives: AtomicUsize,
    releases: AtomicUsize,
}

impl MessageSource for Wrapper {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        Some(&*self.inner)
    }
    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        self.receives.fetch_add(1, SeqCst);
        (self.receive)(self.inner.clone())
    }
    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.inner.ack(receipt)
    }
    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.inner.nack(receipt, nack)
    }
    fn set_prefetch(&self, limits: Prefetch) -> bool {
        self.inner.set_prefetch(Prefetch::default().with_messages(10).with_ordered(limits.ordered))
    }
    fn release(&self) -> BoxFuture<'_, Result<()>> {
        self.releases.fetch_add(1, SeqCst);
        self.inner.release()
    }
}

fn wrap<F>(queue: &MemoryQueue, receive: impl Fn(Source) -> F + Send + Sync + 'static) -> Arc<Wrapper>
where
    F: Future<Output = Result<Delivery>> + Send + 'static,
{
    Arc::new(Wrapper {
        inner: queue.source(),
        receive: Box::new(move |inner| Box::pin(receive(inner))),
        receives: AtomicUsize::new(0),
        releases: AtomicUsize::new(0),
    })
}

/// Returns a queue without leases that has the messages `a`, `b` and `c`.
fn backlog() -> (ControlledClock, MemoryQueue) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    ["a", "b", "c"].into_iter().for_each(|id| queue.publish(Message::new("").with_id(id)));
    (clock, queue)
}

fn consume(source: Arc<Wrapper>) -> ConsumerHandle {
    let succeed = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    QueueConsumer::with_codec(source, Raw, succeed).start().unwrap()
}

fn timeout() -> Error {
    Error::new(ErrorKind::Timeout, "load the key")
}

#[tokio::test]
async fn a_message_returns_if_the_receive_of_a_wrapper_is_cancelled() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (clock, queue) = backlog();
    let consumer = consume(wrap(&queue, async |inner| {
        let delivery = inner.receive().await?;
        inner.clock().sleep(SECOND).await;
        Ok(delivery)
    }));
    clock.until_idle().await;
    consumer.pause().await;
    assert_eq!(queue.stats().ready, 3);
    assert_eq!(logs.count("a source wrapper dropped a delivery"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_message_at_which_a_wrapper_fails_waits_and_is_named() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (clock, queue) = backlog();
    let repair = clock.now() + 60 * SECOND;
    let source = wrap(&queue, move |inner| async move {
        let delivery = inner.receive().await?;
        if delivery.message.id() == "a" && inner.clock().now() < repair {
            Err(timeout())
        } else {
            Ok(delivery)
        }
    });
    let _consumer = consume(source.clone());
    clock.advance(59 * SECOND).await;
    assert_eq!((queue.acked(), queue.stats().delayed), (2, Some(1)));
    assert!(source.receives.load(SeqCst) < 15);
    assert!(logs.count(r#"id="a""#) > 0, "{}", logs.text());
    clock.advance(60 * SECOND).await;
    assert_eq!(queue.acked(), 3);
}

#[tokio::test]
async fn a_message_of_an_ordered_source_is_never_postponed_for_a_cancelled_receive() {
    let (clock, queue) = backlog();
    let source = wrap(&queue, async |inner| {
        let delivery = inner.receive().await?;
        inner.clock().sleep(SECOND).await;
        Ok(delivery)
    });
    let succeed = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let consumer =
        QueueConsumer::with_codec(source, Raw, succeed).ordered_by(|_| Some("key")).start().unwrap();
    for _ in 0..3 {
        clock.until_idle().await;
        consumer.pause().await;
        assert_eq!(queue.stats().ready, 3);
        consumer.resume();
    }
}

#[tokio::test]
async fn a_wrapper_may_settle_a_message_itself() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (clock, queue) = backlog();
    let _consumer = consume(wrap(&queue, async |inner| {
        inner.ack(inner.receive().await?.receipt).await?;
        inner.receive().await
    }));
    clock.until_idle().await;
    assert_eq!((queue.acked(), logs.count("WARN")), (3, 0), "{}", logs.text());
}

#[tokio::test]
async fn a_pause_releases_the_buffer_of_a_wrapper() {
    let (clock, queue) = backlog();
    let source = wrap(&queue, async |inner| inner.receive().await);
    let consumer = consume(source.clone());
    clock.until_idle().await;
    consumer.pause().await;
    assert_eq!(source.releases.load(SeqCst), 1);
}

#[tokio::test]
async fn a_message_of_another_source_than_the_inner_one_is_refused() {
    let other = backlog().1.source();
    let source = wrap(&backlog().1, move |_| {
        let other = other.clone();
        async move { other.receive().await }
    });
    let error = source.deliveries().next().await.unwrap().unwrap_err();
    assert!(error.to_string().contains("own receipts must not implement `inner_source`"), "{error}");
}

#[tokio::test]
async fn a_receive_that_keeps_failing_is_spaced_out_and_logged() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (clock, queue) = backlog();
    let source = wrap(&queue, async |_| Err(timeout()));
    let _loop = tokio::spawn(source.clone().deliveries().count());
    clock.advance(60 * SECOND).await;
    assert_eq!(source.receives.load(SeqCst), 17);
    assert_eq!(logs.count("WARN message=the source could not receive"), 5, "{}", logs.text());
    assert_eq!(logs.count("the delivery stream is stalled"), 1, "{}", logs.text());
}
