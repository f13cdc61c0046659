//! Tests of batches, limits, delays and the stream on a real broker. The bench `brokers` measures the times.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw;
use windlass::consumer::{Journal, RetryPolicy};
use windlass::{
    BatchConsumer, BatchContext, Broker, ConsumerHandle, Context, HandlerError, Message, MessageSource,
    QueueConsumer,
};

use super::wait::{bounded, is_empty, until};

const SECOND: Duration = Duration::from_secs(1);

/// Creates a test for each of these [`cases`](super::cases::cases). Both expressions are futures that return a broker.
/// The second one has a short lease, if the broker has leases.
macro_rules! handler_tests {
    ($broker:expr, $short:expr; $($exceptions:tt)*) => {
        $crate::support::cases::cases! {
            handler_cases,
            tokio::test(flavor = "multi_thread", worker_threads = 2),
            [
                batches_fill_up_and_settle_each_message: $broker,
                a_message_for_later_returns_as_the_same_attempt: $broker,
                a_busy_tenant_does_not_hold_up_the_others: $broker,
                a_loop_keeps_the_leases_of_its_deliveries: $short,
            ]
            $($exceptions)*
        }
    };
}
pub(crate) use handler_tests;

/// Creates a queue whose messages have numbers as their ids and bodies. Returns a source.
async fn filled(broker: &Broker, queue: &str, count: usize) -> Arc<dyn MessageSource> {
    broker.create_queue(queue).await.unwrap();
    let publish = async |number: usize| {
        broker.publish(queue, Message::new(number.to_string()).with_id(number.to_string())).await.unwrap();
    };
    stream::iter(0..count).for_each_concurrent(10, publish).await;
    broker.source(queue).await.unwrap()
}

fn number(message: &Message) -> usize {
    message.id().parse().unwrap()
}

/// Waits until `count` messages have left the queue, and checks that it is empty.
async fn finish(broker: &Broker, queue: &str, consumer: ConsumerHandle, count: u64) {
    until("all messages are settled", async || {
        consumer.stats().acked + consumer.stats().dead_lettered >= count
    })
    .await;
    bounded("the consumer stops", consumer.stop()).await;
    until("the queue is empty", || is_empty(broker, queue)).await;
}

pub(crate) async fn batches_fill_up_and_settle_each_message(broker: &Broker) {
    let (queue, journal, largest) = ("handlers-batches", Journal::new(), watch::Sender::new(0));
    let (source, sizes) = (filled(broker, queue, 200).await, largest.clone());
    let result = |context: &Context| match (number(context.message()), context.attempt()) {
        (7, 1) => Err(HandlerError::failed("reset")),
        (8, _) => Err(HandlerError::terminal("declined")),
        _ => Ok(()),
    };
    let handler = move |bodies: Vec<Bytes>, batch: BatchContext| {
        sizes.send_modify(|largest| *largest = bodies.len().max(*largest));
        std::future::ready(Vec::from_iter(batch.contexts().iter().map(result)))
    };
    let consumer =
        BatchConsumer::with_codec(source, Raw, handler).max_batch_size(25).max_batch_wait(SECOND * 3);
    finish(broker, queue, consumer.max_concurrent(2).on_event(journal.recorder()).start().unwrap(), 200)
        .await;

    let ended = journal.events().into_iter().filter(|event| event.is_final());
    assert_eq!(BTreeSet::from_iter(ended.map(|event| number(&event.message))), BTreeSet::from_iter(0..200));
    assert_eq!((journal.calls().len(), *largest.borrow()), (201, 25));
    let letters = format!("{queue}.dlq");
    until("the dead letter is stored", async || {
        broker.stats(&letters).await.is_ok_and(|stats| stats.ready == 1)
    })
    .await;
}

pub(crate) async fn a_message_for_later_returns_as_the_same_attempt(broker: &Broker) {
    let (queue, calls) = ("handlers-later", watch::Sender::new(Vec::new()));
    let (source, seen) = (filled(broker, queue, 1).await, calls.clone());
    let handler = move |_: Bytes, context: Context| {
        seen.send_modify(|calls| calls.push((context.attempt(), SystemClock.now())));
        std::future::ready(if seen.borrow().len() < 3 { Err(HandlerError::later(SECOND)) } else { Ok(()) })
    };
    let consumer = QueueConsumer::with_codec(source, Raw, handler).retry_policy(RetryPolicy::delays([]));
    finish(broker, queue, consumer.start().unwrap(), 1).await;

    let calls = calls.borrow();
    assert_eq!(Vec::from_iter(calls.iter().map(|(attempt, _)| *attempt)), [1, 1, 1]);
    // The clock of the broker measures the delay, in whole milliseconds.
    assert!(calls.windows(2).all(|pair| pair[1].1 - pair[0].1 > SECOND.mul_f64(0.95)), "{calls:?}");
}

pub(crate) async fn a_busy_tenant_does_not_hold_up_the_others(broker: &Broker) {
    let (queue, journal, unblock) = ("handlers-tenants", Journal::new(), CancellationToken::new());
    let tenant = |message: &Message| number(message).saturating_sub(59);
    let (source, blocked, token) = (filled(broker, queue, 80).await, watch::Sender::new(0), unblock.clone());
    let count = blocked.clone();
    let handler = move |_: Bytes, context: Context| {
        let (count, token) = (count.clone(), token.clone());
        async move {
            if tenant(context.message()) == 0 {
                count.send_modify(|count| *count += 1);
                token.cancelled().await;
            }
            Ok::<_, HandlerError>(())
        }
    };
    let consumer = QueueConsumer::with_codec(source, Raw, handler).max_concurrent(8).rate_limit(100, SECOND);
    let consumer = consumer.max_per_key(3, move |message| Some(tenant(message).to_string()));
    let consumer = consumer.on_event(journal.recorder()).start().unwrap();
    until("the others are acked", async || consumer.stats().acked == 20 && *blocked.borrow() >= 3).await;
    assert_eq!(*blocked.borrow(), 3);
    unblock.cancel();
    finish(broker, queue, consumer, 80).await;
    assert_eq!(journal.calls().len(), 80);
}

pub(crate) async fn a_loop_keeps_the_leases_of_its_deliveries(broker: &Broker) {
    let source = filled(broker, "handlers-loop", 40).await;
    let (lease, mut deliveries) = (source.capabilities().lease.unwrap(), source.deliveries());
    let held: Vec<_> = bounded("40 deliveries", deliveries.by_ref().take(40).try_collect()).await.unwrap();
    let again = within(&SystemClock, lease + SECOND * 2, deliveries.next()).await;
    assert!(again.is_none(), "{again:?}");
    for delivery in held {
        delivery.ack().await.unwrap();
    }
}
