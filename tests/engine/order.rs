//! The order of a key while the broker is away for about a lease, so that only some leases end.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::Engine;
use windlass::memory::MemoryBroker;
use windlass::source::Prefetch;
use windlass::{Context, HandlerError, Message, MessageSource, QueueConsumer};

use super::hooked::hooked;
use crate::support::{Logs, drive, log_to, receive};

const SECOND: Duration = Duration::from_secs(1);
const MESSAGES: u32 = 60;

#[derive(Debug, Clone, Copy)]
struct Case {
    /// The seconds that message 20 takes. The others take 10 ms.
    slow: u32,
    /// The seconds at which the outage begins, and that it lasts.
    begin: u32,
    length: u32,
}

/// Publishes 20 messages, and then one each second. Returns their numbers in the order of their first calls.
async fn first_calls(Case { slow, begin, length }: Case) -> Vec<u32> {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    queue.set_lease(30 * SECOND);
    let (driver, calls) = (hooked(&queue), Arc::new(Mutex::new(Vec::new())));
    let (losses, log) = (Arc::clone(&driver.losses), Arc::clone(&calls));
    let handle = move |_: Bytes, context: Context| {
        let (number, mut log) = (context.message().id().parse().unwrap(), log.lock().unwrap());
        let is_first = !log.contains(&number);
        log.extend(is_first.then_some(number));
        let work = context.clock().sleep(if is_first && number == 20 { slow * SECOND } else { SECOND / 100 });
        async move {
            work.await;
            Ok::<_, HandlerError>(())
        }
    };
    let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let consumer =
        QueueConsumer::with_codec(source, Raw, handle).max_concurrent(4).ordered_by(|_| Some("key"));
    let _consumer = consumer.start().unwrap();
    let mut messages = (0..MESSAGES).map(|number| Message::new("").with_id(number.to_string()));
    messages.by_ref().take(20).for_each(|message| queue.publish(message));
    for second in 0..180 {
        losses.store(if (begin..begin + length).contains(&second) { usize::MAX } else { 0 }, SeqCst);
        messages.next().into_iter().for_each(|message| queue.publish(message));
        clock.advance(SECOND).await;
    }
    assert_eq!(queue.acked(), u64::from(MESSAGES));
    calls.lock().unwrap().clone()
}

#[tokio::test]
async fn no_message_overtakes_one_whose_lease_has_ended_while_it_waited_for_its_key() {
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    for (slow, begin) in [(15, 10), (55, 25), (80, 2)] {
        for length in [20, 24, 28, 32] {
            let case = Case { slow, begin, length };
            let calls = first_calls(case).await;
            assert!(calls.is_sorted(), "{case:?}: {calls:?}");
        }
    }
    assert!(logs.count("lease expired before its handler started") > 0, "{}", logs.text());
}

/// Returns an ordered source with the messages 99 and 100 in its buffer. Only the first one has lost its lease.
async fn source_with_gap() -> (ControlledClock, Arc<dyn MessageSource>) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    queue.set_lease(30 * SECOND);
    let (mut driver, distance) = (hooked(&queue), clock.clone());
    driver.prefetch = Box::new(move |count| {
        Box::pin(distance.sleep(if count == 0 { SECOND / 50 } else { Duration::ZERO }))
    });
    let losses = Arc::clone(&driver.losses);
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    source.set_prefetch(Prefetch::default().with_ordered(true));
    let publish = |number: u32| queue.publish(Message::new("").with_id(number.to_string()));
    (0..100).for_each(publish);
    for _ in 0..98 {
        source.ack(receive(&source).await.receipt).await.unwrap();
    }
    clock.advance(2 * SECOND).await;
    publish(100);
    source.ack(receive(&source).await.receipt).await.unwrap();
    clock.advance(SECOND).await;
    assert_eq!(queue.prefetched().len(), 2);

    // The lease of 99 ends at 30 s, and that of 100 at 32 s.
    losses.store(usize::MAX, SeqCst);
    clock.advance(28 * SECOND).await;
    losses.store(0, SeqCst);
    (clock, source)
}

#[tokio::test]
async fn no_message_overtakes_one_whose_lease_has_ended_in_the_buffer() {
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let (clock, source) = source_with_gap().await;
    let ids = drive(&clock, async move {
        [receive(&source).await, receive(&source).await].map(|delivery| delivery.message.id().to_owned())
    });
    assert_eq!(ids.await, ["99", "100"]);
    assert_eq!(logs.count("the lease of a prefetched message expired"), 1, "{}", logs.text());
}

#[tokio::test]
async fn receivers_that_overlap_have_no_order_to_keep_and_go_on() {
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let (clock, source) = source_with_gap().await;
    let both = drive(&clock, async move { <[_; 2]>::from(tokio::join!(receive(&source), receive(&source))) });
    let mut ids = both.await.map(|delivery| delivery.message.id().to_owned());
    ids.sort();
    assert_eq!(ids, ["100", "99"]);
    assert!(logs.count("the lease of a prefetched message expired") <= 2, "{}", logs.text());
}
