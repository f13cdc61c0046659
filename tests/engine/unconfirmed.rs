//! A loop whose `settle` returns before the broker has confirmed it.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::LocalSet;
use windlass::clock::{Clock, SystemClock};
use windlass::consumer::RetryPolicy;
use windlass::deliveries::StreamDelivery;
use windlass::engine::Engine;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::Prefetch;
use windlass::{Error, ErrorKind, HandlerError, Message, MessageSource};

use super::hooked::hooked;
use crate::support::{Logs, bounded, log_to, until};

fn filled(count: usize) -> MemoryQueue {
    let queue = MemoryBroker::new().queue("work");
    (0..count).for_each(|number| queue.publish(Message::new("").with_id(number.to_string())));
    queue
}

/// Returns a source whose settlements take a round trip of real time, which the end of a runtime does not wait for.
fn far(queue: &MemoryQueue) -> Arc<dyn MessageSource> {
    let mut driver = hooked(queue);
    driver.settle = Box::new(|_| SystemClock.sleep(Duration::from_millis(20)));
    Arc::new(Engine::new(driver, Arc::new(SystemClock)))
}

/// Returns a source whose settlements wait until the sender has `true`.
fn held(queue: &MemoryQueue) -> (Arc<dyn MessageSource>, watch::Sender<bool>) {
    let (open, is_open) = watch::channel(false);
    let mut driver = hooked(queue);
    driver.settle = Box::new(move |_| {
        let mut is_open = is_open.clone();
        async move { drop(is_open.wait_for(|is_open| *is_open).await) }.boxed()
    });
    (Arc::new(Engine::new(driver, Arc::new(SystemClock))), open)
}

async fn succeed(delivery: StreamDelivery) {
    delivery.settle(Ok::<_, HandlerError>(()), &RetryPolicy::default()).await.unwrap();
}

async fn settle_and_break(source: Arc<dyn MessageSource>, count: usize) {
    let mut deliveries = source.deliveries();
    for _ in 0..count {
        succeed(deliveries.try_next().await.unwrap().unwrap()).await;
    }
}

fn runtime(workers: usize) -> Runtime {
    Builder::new_multi_thread().worker_threads(workers).enable_all().build().unwrap()
}

#[test]
fn a_loop_that_ends_main_has_all_its_acks_wherever_it_runs() {
    type Main = fn(Arc<dyn MessageSource>);
    let programs: [(&str, Main); 5] = [
        ("main", |source| runtime(2).block_on(settle_and_break(source, 10))),
        ("the only worker", |source| {
            let runtime = runtime(1);
            runtime.block_on(runtime.spawn(settle_and_break(source, 10))).unwrap();
        }),
        ("a task on each worker", |source| {
            let runtime = runtime(2);
            let loops = [5, 5].map(|count| runtime.spawn(settle_and_break(Arc::clone(&source), count)));
            runtime.block_on(futures::future::try_join_all(loops)).unwrap();
        }),
        ("a local task", |source| {
            let local = LocalSet::new();
            local.block_on(&runtime(2), local.spawn_local(settle_and_break(source, 10))).unwrap();
        }),
        ("one thread", |source| {
            Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
                .block_on(settle_and_break(source, 10));
        }),
    ];
    for (place, main) in programs {
        let queue = filled(20);
        // The source outlives the program, so only the stream can wait.
        let source = far(&queue);
        main(Arc::clone(&source));
        assert_eq!(queue.acked(), 10, "{place}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settle_returns_before_the_confirmation_and_ack_after_it() {
    let queue = filled(2);
    let (source, open) = held(&queue);
    let mut deliveries = source.deliveries();
    let [first, second] =
        [deliveries.next().await, deliveries.next().await].map(|next| next.unwrap().unwrap());
    bounded("`settle` returns", succeed(first)).await;
    let mut acking = second.ack().boxed();
    assert!((&mut acking).now_or_never().is_none());
    assert_eq!(queue.acked(), 0);
    open.send_replace(true);
    acking.await.unwrap();
    assert_eq!(queue.acked(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loop_stops_receiving_while_the_broker_confirms_nothing() {
    let queue = filled(20_000);
    let (source, open) = held(&queue);
    open.send_replace(true);
    let mut deliveries = source.deliveries();
    // The prefetch grows meanwhile.
    for _ in 0..3_000 {
        succeed(deliveries.try_next().await.unwrap().unwrap()).await;
    }
    until("the first messages are acked", async || queue.acked() == 3_000).await;
    open.send_replace(false);
    let mut unconfirmed = 0;
    while let Some(delivery) = tokio::task::unconstrained(deliveries.next()).now_or_never() {
        succeed(delivery.unwrap().unwrap()).await;
        unconfirmed += 1;
    }
    assert!(unconfirmed < 5_000 && queue.stats().ready > 12_000, "{unconfirmed}");
    open.send_replace(true);
    succeed(bounded("the loop goes on", deliveries.try_next()).await.unwrap().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nack_on_an_ordered_source_waits_for_the_broker() {
    let queue = filled(2);
    let (source, open) = held(&queue);
    source.set_prefetch(Prefetch::default().with_ordered(true));
    let mut deliveries = source.deliveries();
    let delivery = deliveries.try_next().await.unwrap().unwrap();
    let mut settling =
        delivery.settle(Err::<(), _>(HandlerError::terminal("bad")), &RetryPolicy::default()).boxed();
    assert!((&mut settling).now_or_never().is_none());
    open.send_replace(true);
    settling.await.unwrap();
    assert_eq!(queue.dead_letters().len(), 1);
}

#[test]
fn a_failure_after_settle_has_returned_is_logged_and_the_message_arrives_again() {
    let (queue, logs) = (filled(1), Logs::default());
    let of_workers = logs.clone();
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(1)
        .enable_all()
        .on_thread_start(move || std::mem::forget(log_to(of_workers.clone())));
    builder.build().unwrap().block_on(async {
        let (source, open) = held(&queue);
        let mut deliveries = source.deliveries();
        queue.fail_next(Operation::Ack, Error::new(ErrorKind::Other, "ack"));
        succeed(deliveries.try_next().await.unwrap().unwrap()).await;
        open.send_replace(true);
        succeed(bounded("the message arrives again", deliveries.try_next()).await.unwrap().unwrap()).await;
    });
    assert_eq!(queue.acked(), 1);
    assert_eq!(logs.count(r#"handled again queue="work" id="0" settlement=ack"#), 1, "{}", logs.text());
}
