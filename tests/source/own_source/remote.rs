//! A source whose `receive` is a request and a reply, and so is not cancel safe.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use windlass::clock::{Clock, ControlledClock};
use windlass::conformance::Harness;
use windlass::handler::WithState;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::{Capabilities, Delivery, Nack, Prefetch, Receipt};
use windlass::{
    BatchConsumer, BatchContext, ConsumerHandle, Context, Error, ErrorKind, HandlerError, Message,
    MessageSource, MessageSourceExt, QueueConsumer, Result,
};

const LATENCY: Duration = Duration::from_millis(23);
const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(30);

/// The client of a server, for which a memory queue stands. It shows neither that source nor its receipts.
struct Remote {
    server: Arc<dyn MessageSource>,
    requests: TaskTracker,
}

struct Reservation(Receipt);

impl Remote {
    fn new(queue: &MemoryQueue) -> Arc<Self> {
        Arc::new(Self { server: queue.source(), requests: TaskTracker::new() })
    }
}

impl MessageSource for Remote {
    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        Box::pin(self.requests.track_future(async {
            let Delivery { message, receipt } = self.server.receive().await?;
            self.clock().sleep(LATENCY).await;
            Ok(Delivery { message, receipt: Receipt::new().with_token(Reservation(receipt)) })
        }))
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.server.ack(receipt.into_token::<Reservation>().unwrap().0)
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.server.nack(receipt.into_token::<Reservation>().unwrap().0, nack)
    }

    /// Panics at a receipt that this source has not issued.
    fn extend(&self, receipt: &Receipt) -> BoxFuture<'static, Result<()>> {
        self.server.extend(&receipt.token::<Reservation>().unwrap().0)
    }

    fn release(&self) -> BoxFuture<'_, Result<()>> {
        assert!(self.requests.is_empty(), "`release` is called during a `receive`");
        self.server.release()
    }

    fn set_prefetch(&self, limits: Prefetch) -> bool {
        self.server.set_prefetch(limits)
    }

    fn capabilities(&self) -> Capabilities {
        self.server.capabilities()
    }

    fn clock(&self) -> Arc<dyn Clock> {
        self.server.clock()
    }
}

fn backlog(jobs: u32) -> (ControlledClock, MemoryQueue) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("jobs");
    (0..jobs).for_each(|job| queue.publish(job.to_string()));
    (clock, queue)
}

async fn succeed(_: u32, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

fn consume(source: Arc<Remote>) -> ConsumerHandle {
    QueueConsumer::new(source, succeed).max_concurrent(16).start().unwrap()
}

#[tokio::test]
async fn batches_get_each_job_once_and_in_order() {
    async fn insert(rows: Arc<Mutex<Vec<u32>>>, jobs: Vec<u32>, _: BatchContext) -> Result<(), HandlerError> {
        rows.lock().unwrap().extend(jobs);
        Ok(())
    }
    let (clock, queue) = backlog(300);
    let rows = Arc::new(Mutex::new(Vec::new()));
    let _consumer =
        BatchConsumer::new(Remote::new(&queue), WithState::new(rows.clone(), insert)).start().unwrap();
    clock.advance(10 * SECOND).await;
    assert_eq!(queue.acked(), 300);
    assert_eq!(*rows.lock().unwrap(), Vec::from_iter(0..300));
}

#[tokio::test]
async fn a_pause_requeues_the_jobs_that_are_on_their_way() {
    let (clock, queue) = backlog(300);
    let consumer = consume(Remote::new(&queue));
    clock.advance(SECOND / 10).await;
    tokio::join!(consumer.pause(), clock.advance(LATENCY));
    assert_eq!(queue.in_flight().len(), 0);
    consumer.resume();
    clock.advance(SECOND).await;
    assert_eq!(queue.acked(), 300);
}

#[tokio::test(start_paused = true)]
async fn a_stop_requeues_a_job_on_its_way_and_drops_the_other_calls_after_a_second() {
    let queue = MemoryBroker::new().queue("jobs");
    queue.publish("7");
    let source = Remote::new(&queue);
    let consumer = consume(source.clone());
    queue.until(|queue| queue.in_flight().len() == 1).await.unwrap();
    let report = consumer.stop().await;
    assert!(report.error.is_none(), "{report:?}");
    assert_eq!((report.took, queue.in_flight().len(), source.requests.len()), (SECOND, 0, 0));
    assert!(queue.history().to_string().contains("requeue"), "{}", queue.history());
}

#[tokio::test]
async fn a_pause_and_a_stop_on_a_controlled_clock_need_no_advance() {
    let (clock, queue) = backlog(0);
    let source = Remote::new(&queue);
    let consumer = consume(source.clone());
    clock.until_idle().await;
    consumer.pause().await;
    consumer.resume();
    clock.until_idle().await;
    assert_eq!(source.requests.len(), 16);
    assert!(consumer.stop().await.error.is_none());
    assert_eq!(source.requests.len(), 0);
}

#[tokio::test]
async fn a_job_that_arrives_during_a_long_call_keeps_its_lease() {
    async fn insert(_: Vec<u32>, context: BatchContext) -> Result<(), HandlerError> {
        context.contexts()[0].clock().sleep(2 * LEASE).await;
        Ok(())
    }
    let (clock, queue) = backlog(1);
    queue.set_lease(LEASE);
    let _consumer = BatchConsumer::new(Remote::new(&queue), insert).start().unwrap();
    clock.advance(SECOND).await;
    queue.publish("7");
    clock.advance(SECOND).await;
    assert_eq!(queue.in_flight().len(), 2);
    clock.advance(4 * LEASE).await;
    assert_eq!((queue.acked(), queue.history().to_string().lines().count()), (2, 2), "{}", queue.history());
}

#[tokio::test]
async fn a_consumer_that_stays_not_ready_leaves_its_jobs_to_others() {
    let (clock, queue) = backlog(0);
    let (ready, readiness) = watch::channel(true);
    let _consumer = QueueConsumer::new(Remote::new(&queue), succeed).readiness(readiness).start().unwrap();
    clock.until_idle().await;
    ready.send_replace(false);
    queue.publish("7");
    clock.advance(11 * SECOND).await;
    assert_eq!(queue.stats().ready, 1);
}

#[tokio::test]
async fn a_dropped_stream_requeues_the_job_on_its_way_although_the_loop_holds_another() {
    let (clock, queue) = backlog(2);
    let mut deliveries = Remote::new(&queue).deliveries();
    let (_held, ()) = tokio::join!(deliveries.next(), clock.advance(LATENCY));
    assert!(deliveries.next().now_or_never().is_none());
    drop(deliveries);
    assert_eq!(queue.in_flight().len(), 2);
    clock.advance(LATENCY).await;
    assert_eq!(queue.in_flight().len(), 1);
}

#[tokio::test]
async fn calls_that_fail_together_while_nobody_waits_cause_one_backoff() {
    let (clock, queue) = backlog(0);
    let consumer = consume(Remote::new(&queue));
    clock.until_idle().await;
    consumer.set_max_concurrent(1).unwrap();
    clock.until_idle().await;
    queue.fail_next(Operation::Receive, Error::new(ErrorKind::Timeout, "receive"));
    queue.publish("7");
    clock.advance(SECOND).await;
    assert_eq!(queue.acked(), 1);
}

struct Server(MemoryQueue);

impl Harness for Server {
    async fn set_up(case: &'static str) -> Result<Self> {
        let queue = MemoryBroker::new().queue(case);
        queue.set_lease(LEASE);
        Ok(Self(queue))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_lease(Some(LEASE))
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        Ok(Remote::new(&self.0))
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.0.publish(message);
        Ok(())
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        Ok(self.0.dead_letters())
    }
}

windlass::conformance_tests!(Server, start_paused = true);
