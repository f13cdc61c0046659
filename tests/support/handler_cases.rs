//! Tests of batches, limits, delays and the stream on a real broker. The bench `brokers` measures the times.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw;
use windlass::consumer::{ConsumerEvent, Journal, RetryPolicy};
use windlass::dead_letters::DeadLetters;
use windlass::handler::Forward;
use windlass::source::{Delivery, Nack};
use windlass::{
    BatchConsumer, BatchContext, Broker, ConsumerHandle, Context, HandlerError, Message, MessageSource,
    QueueConsumer,
};

use super::replicas::Replicas;
use super::wait::{bounded, is_empty, receive, until, until_some};

const SECOND: Duration = Duration::from_secs(1);

/// Creates a test for each of these [`cases`](super::cases::cases). Both expressions are futures that return a broker.
/// The second one has a short lease, if the broker has leases.
#[macro_export]
macro_rules! handler_tests {
    ($broker:expr, $short:expr; $($exceptions:tt)*) => {
        $crate::support::cases::cases! {
            handler_cases,
            tokio::test(flavor = "multi_thread", worker_threads = 2),
            [
                batches_fill_up_and_settle_each_message: $broker,
                a_message_for_later_returns_as_the_same_attempt: $broker,
                a_busy_tenant_does_not_hold_up_the_others: $broker,
                a_dead_letter_keeps_its_kind_until_a_redrive: $broker,
                a_message_without_a_kind_is_not_ignored: $broker,
                a_failing_route_and_an_unknown_kind_hold_up_no_other: $broker,
                a_job_stops_when_idle_and_later_runs_get_its_retry: $broker,
                long_retries_outlast_an_outage_a_deploy_and_a_broken_replica: $broker,
                one_worker_forwards_in_order: $broker,
                healthy_keys_pass_more_retries_than_the_prefetch: $broker,
                a_loop_keeps_the_leases_of_its_deliveries: $short,
            ]
            $($exceptions)*
        }
    };
}
pub use handler_tests;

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

pub async fn batches_fill_up_and_settle_each_message(broker: &Broker) {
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

pub async fn a_message_for_later_returns_as_the_same_attempt(broker: &Broker) {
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

pub async fn a_busy_tenant_does_not_hold_up_the_others(broker: &Broker) {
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

/// On NATS and BullMQ, such a message has a subject or a name that windlass has chosen.
pub async fn a_message_without_a_kind_is_not_ignored(broker: &Broker) {
    let queue = "handlers-no-kind";
    let source = filled(broker, queue, 1).await;
    broker.publish(queue, Message::new("1").with_kind("noise")).await.unwrap();
    let bill = async |_: u32, _: Context| Ok::<_, HandlerError>(());
    let router = windlass::Router::new().route("bill", bill).ignore_unknown();
    let consumer = QueueConsumer::new(source, router).start().unwrap();
    finish(broker, queue, consumer.clone(), 2).await;
    assert_eq!((consumer.stats().acked, consumer.stats().dead_lettered), (1, 1));
}

/// The kind is in a header of the producer, so only the record can name it.
pub async fn a_dead_letter_keeps_its_kind_until_a_redrive(broker: &Broker) {
    let (queue, kinds) = ("handlers-kinds", ["order.created", "order.paid €"]);
    broker.create_queue(queue).await.unwrap();
    for kind in kinds {
        broker
            .publish(queue, Message::new("{}").with_id(&kind[6..10]).with_header("event", kind))
            .await
            .unwrap();
    }
    let fail = async |_: Bytes, _: Context| Err::<(), _>(HandlerError::terminal("declined"));
    let router = windlass::Router::by_header("event")
        .route_with_codec(kinds[0], Raw, fail)
        .route_with_codec(kinds[1], Raw, fail);
    finish(
        broker,
        queue,
        QueueConsumer::new(broker.source(queue).await.unwrap(), router).start().unwrap(),
        2,
    )
    .await;

    let letters = DeadLetters::new(broker, queue);
    let both = async || {
        until_some("both dead letters are stored", async || {
            letters.breakdown().await.ok().filter(|breakdown| breakdown.summary.done == 2)
        })
        .await
    };
    let groups = both().await.groups;
    assert_eq!((groups.len(), &groups[0].kinds[..]), (1, &kinds.map(|kind| (kind.to_owned(), 1))[..]));

    assert_eq!(letters.clone().kind(kinds[1]).redrive().await.unwrap().done, 1);
    let source = broker.source(queue).await.unwrap();
    let Delivery { message, receipt } = receive(&source).await;
    assert_eq!((message.id(), message.headers().get("windlass-cause-kind")), ("paid", None));
    source.nack(receipt, Nack::dead_letter("again")).await.unwrap();
    source.close().await.unwrap();
    let found =
        Vec::from_iter(both().await.groups.into_iter().map(|group| (group.cause.unwrap(), group.kinds)));
    assert_eq!(found, [("again".into(), vec![]), ("terminal".into(), vec![(kinds[0].to_owned(), 1)])]);
}

/// More messages wait than a consumer of NATS may have pending by default.
pub async fn a_failing_route_and_an_unknown_kind_hold_up_no_other(broker: &Broker) {
    let queue = "handlers-routes";
    broker.create_queue(queue).await.unwrap();
    for (kind, count) in [("mail", 1_200), ("refund", 100), ("bill", 20)] {
        let messages = (0..count).map(|_| Message::new("1").with_kind(kind));
        broker.publish_all(queue, messages).try_collect::<()>().await.unwrap();
    }
    let mail = async |_: u32, _: Context| Err::<(), _>(HandlerError::failed("down"));
    let bill = async |_: u32, _: Context| Ok::<_, HandlerError>(());
    let (router, journal) = (windlass::Router::new().route("mail", mail).route("bill", bill), Journal::new());
    let consumer = QueueConsumer::new(broker.source(queue).await.unwrap(), router).max_concurrent(4);
    let policy = RetryPolicy::delays([SECOND * 600]);
    let consumer = consumer.retry_policy(policy).on_event(journal.recorder()).start().unwrap();
    until("the healthy route is done", async || consumer.stats().acked == 20).await;
    let stats = bounded("the consumer stops", consumer.stop()).await.stats;
    let events = journal.events();
    let failed = Vec::from_iter(events.iter().filter_map(|event| event.settle_error.as_ref()));
    assert_eq!((stats.dead_lettered, stats.not_settled), (0, 0), "{failed:?}");
}

pub async fn a_loop_keeps_the_leases_of_its_deliveries(broker: &Broker) {
    let source = filled(broker, "handlers-loop", 40).await;
    let (lease, mut deliveries) = (source.capabilities().lease.unwrap(), source.deliveries());
    let held: Vec<_> = bounded("40 deliveries", deliveries.by_ref().take(40).try_collect()).await.unwrap();
    let again = within(&SystemClock, lease + SECOND * 2, deliveries.next()).await;
    assert!(again.is_none(), "{again:?}");
    for delivery in held {
        delivery.ack().await.unwrap();
    }
}

/// The calls overlap while the broker confirms their messages. Those must still arrive in the order of the calls.
pub async fn one_worker_forwards_in_order(broker: &Broker) {
    const COUNT: usize = 400;
    let (source, next) = (filled(broker, "handlers-forward", COUNT).await, "handlers-forwarded");
    broker.create_queue(next).await.unwrap();
    let calls = AtomicUsize::new(0);
    let pass_on = move |_: usize, _: Context| {
        let message = Message::new(calls.fetch_add(1, Relaxed).to_string()).with_key("one");
        std::future::ready(Ok::<_, HandlerError>(Forward::new().publish(next, message)))
    };
    let consumer = QueueConsumer::new(source, Forward::with(broker.clone(), pass_on)).start().unwrap();
    until("all messages are forwarded", async || consumer.stats().acked == COUNT as u64).await;
    consumer.stop().await;

    let forwarded = broker.source(next).await.unwrap().payloads::<usize>().take(COUNT);
    let numbers = forwarded.and_then(async |(number, delivery)| delivery.ack().await.map(|()| number));
    let numbers: Vec<_> = bounded("all messages arrive", numbers.try_collect()).await.unwrap();
    assert_eq!(numbers, Vec::from_iter(0..COUNT));
}

pub async fn a_job_stops_when_idle_and_later_runs_get_its_retry(broker: &Broker) {
    async fn import(row: u32, context: Context) -> Result<(), HandlerError> {
        if row == 7 && context.attempt() == 1 { Err(HandlerError::failed("busy")) } else { Ok(()) }
    }
    let queue = "handlers-idle";
    filled(broker, queue, 20).await.close().await.unwrap();
    let mut acked = 0;
    let runs = async {
        while acked < 20 {
            let job = QueueConsumer::new(broker.source(queue).await.unwrap(), import).max_concurrent(4);
            let job = job.retry_policy(RetryPolicy::delays([2 * SECOND; 3])).stop_when_idle(SECOND);
            acked += job.run(std::future::pending()).await.unwrap().stats.acked;
        }
    };
    bounded("the runs have imported all rows", runs).await;
    assert_eq!(acked, 20);
    until("the queue is empty", || is_empty(broker, queue)).await;
}

/// The deploy and the broken replica come while the messages of the outage wait for their third attempt, so the case
/// takes little more than their delays of 1 s and 4 s.
pub async fn long_retries_outlast_an_outage_a_deploy_and_a_broken_replica(broker: &Broker) {
    let mut replicas = Replicas::start(broker, "handlers-long-retries").await;
    replicas.go_through_outage().await;
    replicas.deploy().await;
    replicas.break_one().await;
    replicas.finish().await;
}

pub async fn healthy_keys_pass_more_retries_than_the_prefetch(broker: &Broker) {
    const FAILING: usize = 2_200;
    let queue = "handlers-failing-keys";
    broker.create_queue(queue).await.unwrap();
    // With one key, the messages share a partition.
    let messages = (0..FAILING + 100).map(|number| Message::new(number.to_string()).with_key("one"));
    broker.publish_all(queue, messages).try_collect::<()>().await.unwrap();
    let book = async |number: usize, _: Context| if number < FAILING { Err("down") } else { Ok(()) };
    let consumer = QueueConsumer::new(broker.source(queue).await.unwrap(), book).max_concurrent(16);
    let consumer =
        consumer.ordered_by_payload(|number| *number).retry_policy(RetryPolicy::delays([SECOND * 600]));
    let consumer = consumer.start().unwrap();
    until("the healthy keys are done", async || consumer.stats().acked == 100).await;
    assert_eq!(bounded("the consumer stops", consumer.stop()).await.stats.dead_lettered, 0);
}
