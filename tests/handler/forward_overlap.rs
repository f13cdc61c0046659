//! Calls that start while a distant broker confirms the `Forward` of earlier ones.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use windlass::broker::QueueStats;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::{Backend, BrokerFacts, Publish, View, Visitor};
use windlass::handler::{Forward, Handler, WithPolicies};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{
    Broker, Context, Error, ErrorKind, HandlerError, Message, MessageSource, QueueConsumer, Result,
};

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// A destination that confirms each message after a round trip, and refuses the body `refused`.
#[derive(Clone)]
struct Far {
    clock: ControlledClock,
    unconfirmed: Arc<AtomicUsize>,
    most_unconfirmed: Arc<AtomicUsize>,
    confirmed: Arc<Mutex<Vec<Bytes>>>,
}

fn unsupported<T: Send + 'static>() -> BoxFuture<'static, Result<T>> {
    std::future::ready(Err(Error::new(ErrorKind::Unsupported, "test"))).boxed()
}

impl Backend for Far {
    fn facts(&self) -> BrokerFacts {
        let mut facts = BrokerFacts::new("far");
        facts.needs_serial_publishing = |queue| queue == "serial";
        facts
    }
    fn publish<'a>(&'a self, request: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.most_unconfirmed.fetch_max(self.unconfirmed.fetch_add(1, SeqCst) + 1, SeqCst);
            self.clock.sleep(ROUND_TRIP).await;
            self.unconfirmed.fetch_sub(1, SeqCst);
            if request.message.body() == "refused" {
                return Err(Error::new(ErrorKind::Timeout, "publish"));
            }
            self.confirmed.lock().unwrap().push(request.message.body().clone());
            Ok(())
        })
    }
    fn source<'a>(&'a self, _: View<'a>) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        unsupported()
    }
    fn create_queue<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<()>> {
        unsupported()
    }
    fn delete_queue<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<()>> {
        unsupported()
    }
    fn stats<'a>(&'a self, _: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        unsupported()
    }
    fn scan<'a>(&'a self, _: View<'a>, _: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        unsupported()
    }
}

impl Far {
    /// Returns a handler that passes each body on.
    fn forward_to(&self, queue: &'static str) -> impl Handler<Bytes, Output = ()> + use<> {
        let pass_on = move |body: Bytes, _: Context| {
            std::future::ready(Ok::<_, HandlerError>(Forward::new().publish(queue, body)))
        };
        Forward::with(Broker::new(self.clone()), pass_on)
    }

    fn confirmed(&self) -> u64 {
        self.confirmed.lock().unwrap().len() as u64
    }

    async fn round_trips(&self, count: u32) {
        self.clock.advance(ROUND_TRIP * count).await;
    }
}

/// Returns a destination, and a queue with numbered messages that have 4 keys.
fn pipeline(messages: usize) -> (Far, MemoryQueue) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("orders");
    for number in 0..messages {
        queue.publish(Message::new(format!("{number:04}")).with_key(number % 4));
    }
    let (unconfirmed, most_unconfirmed, confirmed) = Default::default();
    (Far { clock, unconfirmed, most_unconfirmed, confirmed }, queue)
}

#[tokio::test]
async fn one_worker_forwards_hundreds_at_once_and_acks_none_before_its_confirmation() {
    let (far, queue) = pipeline(1_000);
    let _consumer = QueueConsumer::with_codec(queue.source(), Raw, far.forward_to("next")).start().unwrap();
    for _ in 0..12 {
        far.clock.advance(ROUND_TRIP / 2).await;
        assert!(queue.acked() <= far.confirmed());
    }
    assert_eq!((queue.acked(), far.most_unconfirmed.load(SeqCst)), (1_000, 257));
    assert!(far.confirmed.lock().unwrap().is_sorted());
}

#[tokio::test]
async fn the_handler_itself_never_exceeds_max_concurrent() {
    let (far, queue) = pipeline(200);
    let running = Arc::new(tokio::sync::Semaphore::new(2));
    let pack = move |body: Bytes, context: Context| {
        let place = Arc::clone(&running).try_acquire_owned();
        async move {
            let _place = place.map_err(HandlerError::terminal)?;
            context.clock().sleep(Duration::from_millis(1)).await;
            Ok::<_, HandlerError>(Forward::new().publish("next", body))
        }
    };
    let pack = Forward::with(Broker::new(far.clone()), pack);
    let _consumer = QueueConsumer::with_codec(queue.source(), Raw, pack).max_concurrent(2).start().unwrap();
    far.round_trips(8).await;
    assert_eq!((queue.acked(), queue.dead_letters().len()), (200, 0));
}

#[tokio::test]
async fn the_next_message_of_a_key_waits_for_the_confirmation() {
    let (far, queue) = pipeline(40);
    let consumer = QueueConsumer::with_codec(queue.source(), Raw, far.forward_to("next"));
    let _consumer = consumer.ordered_by_key().start().unwrap();
    far.round_trips(12).await;
    assert_eq!((queue.acked(), far.most_unconfirmed.load(SeqCst)), (40, 4));
}

#[tokio::test]
async fn the_prefetch_limits_bound_the_unconfirmed_messages() {
    for (messages, bytes) in [(10, usize::MAX), (1_000, 2_000)] {
        let (far, queue) = pipeline(100);
        let consumer = QueueConsumer::with_codec(queue.source(), Raw, far.forward_to("next"));
        let _consumer = consumer.max_prefetch(messages).max_prefetch_bytes(bytes).start().unwrap();
        far.round_trips(100).await;
        assert_eq!(queue.acked(), 100);
        assert!((2..=11).contains(&far.most_unconfirmed.load(SeqCst)), "{:?}", far.most_unconfirmed);
    }
}

#[tokio::test]
async fn a_serial_destination_and_a_wrapper_keep_the_worker() {
    let (far, queue) = pipeline(20);
    let serial = QueueConsumer::with_codec(queue.source(), Raw, far.forward_to("serial")).start().unwrap();
    far.round_trips(10).await;
    tokio::join!(serial.stop(), far.round_trips(1));
    let wrapped = WithPolicies::new(far.forward_to("next"));
    let _consumer = QueueConsumer::with_codec(queue.source(), Raw, wrapped).start().unwrap();
    far.round_trips(10).await;
    assert_eq!((queue.acked(), far.most_unconfirmed.load(SeqCst)), (20, 1));
}

#[tokio::test]
async fn a_failed_publish_retries_only_its_own_message_and_a_stop_waits_for_the_others() {
    let (far, queue) = pipeline(50);
    queue.publish("refused");
    (0..50).for_each(|_| queue.publish("later"));
    let consumer = QueueConsumer::with_codec(queue.source(), Raw, far.forward_to("next")).start().unwrap();
    far.round_trips(1).await;
    assert_eq!(far.unconfirmed.load(SeqCst), 100);
    let (report, ()) = tokio::join!(consumer.stop(), far.round_trips(1));
    assert_eq!((report.stats.acked, report.stats.retried, far.confirmed()), (100, 1, 100));
}
