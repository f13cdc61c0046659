//! A keyed queue keeps its order through retries and deploys, while the release publishes to it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, QueueConsumer};

use crate::Version::{self, New, Released};
use crate::peer::{QUEUE, Request};
use crate::support::rabbit::Node;
use crate::support::until;
use crate::{Process, expect_empty};

const KEYS: usize = 5;
const ROUNDS: usize = 3;
const PER_ROUND: usize = 100;

/// The numbers that were handled, for each key.
type Handled = Arc<Mutex<[Vec<usize>; KEYS]>>;

/// Every seventh message fails twice.
async fn start_consumer(broker: &Broker, handled: &Handled) -> ConsumerHandle {
    let handled = Arc::clone(handled);
    let handle = move |_: Bytes, context: Context| {
        let number: usize = context.message().id().parse().unwrap();
        if number.is_multiple_of(7) && context.attempt() < 3 {
            return std::future::ready(Err(HandlerError::failed("planned")));
        }
        handled.lock().unwrap()[number % KEYS].push(number);
        std::future::ready(Ok(()))
    };
    let consumer =
        QueueConsumer::with_codec(broker.source(QUEUE).await.unwrap(), Raw, handle).max_concurrent(4);
    consumer.retry_policy(RetryPolicy::delays([Duration::from_millis(200); 8])).start().unwrap()
}

async fn keep_order([creator, guest]: [Version; 2]) {
    let url = Node::shared().await.uri();
    let publishers = [Process::start(creator, &url).await, Process::start(guest, &url).await];
    for publisher in &publishers {
        publisher.ask(Request::CreateKeyedQueue).await;
    }
    let (broker, handled) = (windlass::open(&url).await.unwrap(), Handled::default());
    let count = || handled.lock().unwrap().iter().map(Vec::len).sum::<usize>();
    let mut consumer = start_consumer(&broker, &handled).await;
    for round in 0..ROUNDS {
        // The two take turns within each key.
        for number in round * PER_ROUND..(round + 1) * PER_ROUND {
            let request = Request::PublishKeyed { key: (number % KEYS).to_string(), id: number.to_string() };
            publishers[number % 2].ask(request).await;
        }
        until("the consumer makes progress", async || count() > round * PER_ROUND).await;
        // Retries still wait, and hold up their keys.
        let successor = start_consumer(&broker, &handled).await;
        let report = std::mem::replace(&mut consumer, successor).stop().await;
        assert!(report.error.is_none(), "{report:?}");
    }
    until("all messages are handled", async || count() >= ROUNDS * PER_ROUND).await;
    consumer.stop().await;
    expect_empty(&url).await;
    for (key, numbers) in handled.lock().unwrap().iter().enumerate() {
        assert_eq!(*numbers, Vec::from_iter((key..ROUNDS * PER_ROUND).step_by(KEYS)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_the_release_created_keeps_the_order_of_both_publishers() {
    keep_order([Released, New]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_the_new_version_created_keeps_the_order_of_both_publishers() {
    keep_order([New, Released]).await;
}
