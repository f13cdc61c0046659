//! Handlers that end at once, so that workers receive for each other and gather their acks.

use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::bench::{bench, secs};
use crate::support::{bounded, sized};

fn number(context: &Context) -> usize {
    context.message().id()[2..].parse().unwrap()
}

#[tokio::test]
async fn no_ack_waits_for_a_handler_that_hangs() {
    for (workers, has_keys) in [(1, false), (2, false), (16, false), (1, true), (2, true), (16, true)] {
        for quick in [1, 7, 100, 333] {
            let bench = bench(500);
            let handle = move |_: Bytes, context: Context| async move {
                if number(&context) >= quick { pending().await } else { Ok::<_, HandlerError>(()) }
            };
            let consumer = bench.consumer(handle).max_concurrent(workers);
            let consumer = if has_keys {
                consumer.ordered_by(|message| Some(message.id().to_owned()))
            } else {
                consumer
            };
            let consumer = consumer.start().unwrap();
            bench.clock.until_idle().await;
            assert_eq!(
                (bench.queue.acked(), consumer.in_flight()),
                (quick as u64, workers),
                "{workers}, {has_keys}"
            );
        }
    }
}

#[tokio::test]
async fn a_pause_from_within_a_run_of_quick_calls_starts_no_further_one_and_loses_no_ack() {
    let (bench, handle) = (bench(1_000), Arc::new(Mutex::new(None::<windlass::ConsumerHandle>)));
    let consumer = Arc::clone(&handle);
    let pause_at_500 = move |_: Bytes, context: Context| {
        if number(&context) == 500 {
            let consumer = consumer.lock().unwrap().clone().unwrap();
            assert!(futures::FutureExt::now_or_never(consumer.pause()).is_none());
        }
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    *handle.lock().unwrap() = Some(bench.consumer(pause_at_500).max_concurrent(16).start().unwrap());
    bench.clock.until_idle().await;
    assert_eq!((bench.queue.acked(), bench.queue.stats().ready), (501, 499));
}

#[tokio::test]
async fn other_tasks_run_although_neither_the_queue_nor_the_handler_ever_waits() {
    let bench = bench(20_000);
    let succeed = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::with_codec(bench.queue.source(), Raw, succeed).start().unwrap();
    bench.queue.until(|queue| queue.acked() > 0).await.unwrap();
    assert!(bench.stop(consumer).await.stats.acked < 20_000);
}

#[tokio::test]
async fn each_call_has_its_own_token_even_if_it_asks_late() {
    let (bench, tokens) = (bench(50), Arc::new(Mutex::new(Vec::new())));
    let contexts = Arc::clone(&tokens);
    let handle = move |_: Bytes, context: Context| {
        contexts.lock().unwrap().push(context.clone());
        async move { if number(&context) == 20 { pending().await } else { Ok::<_, HandlerError>(()) } }
    };
    let _consumer = bench.consumer(handle).timeout(secs(1)).start().unwrap();
    bench.clock.advance(secs(1)).await;
    let contexts = tokens.lock().unwrap();
    let cancelled = contexts.iter().filter(|context| context.cancellation().is_cancelled());
    assert_eq!((contexts.len(), Vec::from_iter(cancelled.map(number))), (50, vec![20]));
}

/// Returns true if all other messages are acked while the handler of one blocks its thread.
async fn others_pass(workers: usize, blocker: usize, block: fn(&dyn Fn())) -> bool {
    let queue = MemoryBroker::new().queue("work");
    (0..300).for_each(|number| queue.publish(Message::new("").with_id(format!("m-{number}"))));
    let (unblock, blocked) = mpsc::channel::<()>();
    let blocked = Mutex::new(blocked);
    let handle = move |_: Bytes, context: Context| {
        if number(&context) == blocker {
            block(&|| assert!(blocked.lock().unwrap().recv().is_err()));
        }
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let consumer =
        QueueConsumer::with_codec(queue.source(), Raw, handle).max_concurrent(workers).start().unwrap();
    // A separate thread, because the blocked one may be in charge of the timers.
    let (watched, runtime) =
        (queue.clone(), tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap());
    let acked =
        tokio::task::spawn_blocking(move || runtime.block_on(watched.until(|queue| queue.acked() == 299)));
    let have_passed = acked.await.unwrap().is_ok();
    drop(unblock);
    queue.until(|queue| queue.acked() == 300).await.unwrap();
    assert_eq!(consumer.stop().await.stats.acked, 300);
    have_passed
}

/// With `block_in_place`, tokio leaves no other task on the thread. So only the worker could hold up a message.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_worker_that_is_blocked_among_quick_calls_holds_up_no_other_message() {
    for (workers, blocker) in
        (0..20).step_by(sized(4, 1)).flat_map(|round| [(2, round * 15), (16, round * 15)])
    {
        let have_passed = others_pass(workers, blocker, |wait| tokio::task::block_in_place(wait)).await;
        assert!(have_passed, "{workers} workers, blocked at message {blocker}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "measures a rate, and needs a quiet machine; part of `tests/run long`"]
async fn a_handler_that_blocks_its_thread_among_quick_ones_rarely_holds_up_another_message() {
    let mut held_up = Vec::new();
    for (workers, blocker) in (0..20).flat_map(|round| [(2, round * 15), (16, round * 15)]) {
        if !others_pass(workers, blocker, |wait| wait()).await {
            held_up.push((workers, blocker));
        }
        // Tokio can leave a task of the source on the blocked thread, in less than one round of a hundred.
        assert!(held_up.len() < 4, "{held_up:?}");
    }
}

#[tokio::test]
async fn a_timer_fires_after_a_few_calls_that_never_wait() {
    let (queue, calls) = (MemoryBroker::new().queue("work"), Arc::new(AtomicUsize::new(0)));
    (0..300).for_each(|_| queue.publish(""));
    let (count, (started, mut has_started)) = (Arc::clone(&calls), watch::channel(()));
    let compute = move |_: Bytes, _: Context| {
        let end = SystemClock.now() + Duration::from_millis(2);
        while SystemClock.now() < end {}
        count.fetch_add(1, SeqCst);
        started.send_replace(());
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let _consumer =
        QueueConsumer::with_codec(queue.source(), Raw, compute).max_concurrent(4).start().unwrap();
    bounded("the first call", has_started.changed()).await.unwrap();
    let before = calls.load(SeqCst);
    SystemClock.sleep(Duration::from_millis(1)).await;
    assert!(before < 20 && calls.load(SeqCst) - before < 20, "{before}, and then {calls:?}");
}
