//! `publish_all`, on a backend that confirms messages when the test allows it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use windlass::broker::QueueStats;
use windlass::engine::{Backend, BrokerFacts, Publish, View, Visitor};
use windlass::{Broker, Error, ErrorKind, Message, MessageSource, Result};

/// Confirms one message for each permit, and refuses an empty one at once.
struct Gated(Arc<Semaphore>);

fn unsupported<T: Send + 'static>() -> BoxFuture<'static, Result<T>> {
    std::future::ready(Err(Error::new(ErrorKind::Unsupported, "test"))).boxed()
}

impl Backend for Gated {
    fn facts(&self) -> BrokerFacts {
        let mut facts = BrokerFacts::new("gated");
        facts.needs_serial_publishing = |queue| queue == "serial";
        facts
    }
    fn publish<'a>(&'a self, request: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        if request.message.body().is_empty() {
            return unsupported();
        }
        self.0.acquire().map(|permit| permit.unwrap().forget()).map(Ok).boxed()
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

crate::support::cases::case!(
    run,
    once_cases,
    tokio::test,
    publishing_once_is_unsupported_and_points_to_the_inbox,
    async { Broker::new(Gated(Arc::new(Semaphore::new(0)))) }
);

#[tokio::test]
async fn an_endless_iterator_is_read_only_up_to_the_limits() {
    for (queue, size, unconfirmed) in [("orders", 1, 4_096), ("orders", 1 << 20, 16), ("serial", 1, 1)] {
        let (broker, body) = (Broker::new(Gated(Arc::new(Semaphore::new(3)))), Bytes::from(vec![0; size]));
        let read = AtomicUsize::new(0);
        let mut results =
            broker.publish_all(queue, std::iter::repeat(body).inspect(|_| _ = read.fetch_add(1, SeqCst)));
        assert_eq!(results.by_ref().take(3).count().await, 3);
        assert!(results.next().now_or_never().is_none());
        assert_eq!(read.load(SeqCst), 3 + unconfirmed);
    }
}

#[tokio::test]
async fn results_have_the_order_of_their_messages_and_go_on_after_an_error() {
    let (permits, bodies) = (Arc::new(Semaphore::new(1)), ["a", "b", "", "c"]);
    let broker = Broker::new(Gated(Arc::clone(&permits)));
    let results = broker.publish_all("orders", bodies).map(|result| result.is_ok()).collect::<Vec<_>>();
    // A task can own the stream.
    let results = results.boxed();
    let (results, ()) = tokio::join!(results, async { permits.add_permits(2) });
    assert_eq!(results, [true, true, false, true]);
    assert_eq!(broker.publish_all("orders", [""; 0]).count().await, 0);
}

#[tokio::test]
async fn messages_are_sent_soon_after_they_are_read_and_other_tasks_get_turns() {
    const COUNT: usize = 20_000;
    let permits = Arc::new(Semaphore::new(COUNT));
    let broker = Broker::new(Gated(Arc::clone(&permits)));
    let count_sent = move || COUNT - permits.available_permits();
    let other_task = tokio::spawn(futures::future::lazy({
        let count_sent = count_sent.clone();
        move |_| count_sent()
    }));

    let messages = (0..COUNT).inspect(|read| assert!(read - count_sent() <= 100)).map(|_| "lamp");
    broker.publish_all("orders", messages).try_collect::<()>().await.unwrap();
    assert_eq!(count_sent(), COUNT);
    assert!(other_task.await.unwrap() < COUNT);
}

#[tokio::test]
async fn each_message_gets_its_own_random_id_which_its_clones_share() {
    let broker = windlass::open("memory:").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let mut messages = Vec::from_iter((0..200).map(|_| Message::new("lamp")));
    messages[1] = Message::new("lamp").with_id("chosen");
    let (read_early, changed_early) = (messages[2].id().to_owned(), messages[3].clone().with_body("desk"));
    for half in messages.chunks(100) {
        broker.publish_all("orders", half.to_vec()).try_collect::<()>().await.unwrap();
    }

    let stored = broker.browse("orders", 200).await.unwrap();
    let mut ids = Vec::from_iter(stored.iter().map(Message::id));
    assert_eq!(ids, Vec::from_iter(messages.iter().map(Message::id)));
    assert_eq!(ids[1..4], ["chosen", &read_early, changed_early.id()]);
    assert_eq!(BTreeSet::from_iter(&ids).len(), 200);
    ids.remove(1);
    assert!(ids.iter().all(|id| id.len() == 36 && id.parse::<uuid::Uuid>().unwrap().get_version_num() == 4));
}
