//! Tests of keyed queues and shared limits for every broker that stores them. [`keyed_tests`] runs all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::try_join_all;
use windlass::clock::{Clock, SystemClock};
use windlass::consumer::RetryPolicy;
use windlass::dead_letters::DeadLetters;
use windlass::live::{Plan, WaitingMessages};
use windlass::memory::{MemoryBroker, Operation};
use windlass::message::{HeaderValue, Headers};
use windlass::outbox::{Destination, Outbox, relay};
use windlass::overview::Overview;
use windlass::source::{Delivery, Nack, Receipt};
use windlass::transfer::Transfer;
use windlass::{
    BatchConsumer, BatchContext, Broker, Context, Error, ErrorKind, HandlerError, Message, MessageSource,
    QueueConsumer,
};

use super::logs::{Logs, log_to};
use super::wait::{bounded, is_empty, receive, until};

/// Creates a test for each of these [`cases`](super::cases::cases). The expression is a future that returns a broker.
#[macro_export]
macro_rules! keyed_tests {
    ($broker:expr) => {
        $crate::support::cases::cases! {
            keyed_cases,
            tokio::test,
            [
                a_message_keeps_its_place_until_it_is_acked_or_dead_lettered: $broker,
                another_source_continues_a_key: $broker,
                a_higher_limit_frees_the_slot_of_a_waiting_retry: $broker,
                a_delayed_message_joins_its_key_when_it_is_due: $broker,
                a_delay_that_ends_without_a_consumer_keeps_its_place: $broker,
                messages_with_the_same_delay_keep_their_order: $broker,
                emptying_a_queue_lets_no_message_behind_a_retry_run: $broker,
                messages_without_a_key_are_not_limited: $broker,
                unusual_keys_are_distinct_and_keep_their_order: $broker,
                a_long_number_and_its_text_are_one_key: $broker,
                the_tools_count_list_and_delete_the_messages_that_wait_for_their_key: $broker,
                a_move_keeps_the_keys_and_their_order: $broker,
                creating_never_converts: $broker,
                an_open_source_follows_each_conversion: $broker,
                a_new_key_passes_a_converted_backlog_that_stays_in_the_broker: $broker,
                a_batch_does_not_wait_for_the_messages_that_it_blocks: $broker,
                an_outbox_orders_by_the_destination_and_the_key: $broker,
                the_users_of_a_shared_limit_wait_for_each_other: $broker,
            ]
        }
    };
}
pub use keyed_tests;

const HOUR: Duration = Duration::from_secs(3_600);

/// A queue with one source. The id of a message is its key and then one digit.
pub struct Trial<'a> {
    pub broker: &'a Broker,
    pub queue: String,
    pub source: Arc<dyn MessageSource>,
}

pub fn keyed(id: &str) -> Message {
    Message::new("null").with_id(id).with_key(&id[..id.len() - 1])
}

fn ids(messages: &[Message]) -> Vec<&str> {
    messages.iter().map(Message::id).collect()
}

impl<'a> Trial<'a> {
    pub async fn new(broker: &'a Broker, max_per_key: Option<usize>) -> Self {
        let queue = format!("keyed-{}", Message::new("").id());
        match max_per_key {
            Some(limit) => broker.create_keyed_queue(&queue, limit).await.unwrap(),
            None => broker.create_queue(&queue).await.unwrap(),
        }
        Self::open(broker, &queue).await
    }

    pub async fn open(broker: &'a Broker, queue: &str) -> Self {
        Self { broker, queue: queue.to_owned(), source: broker.source(queue).await.unwrap() }
    }

    pub async fn publish(&self, ids: &[&str]) {
        for id in ids {
            self.broker.publish(&self.queue, keyed(id)).await.unwrap();
        }
    }

    /// Receives these messages in any order. Then a message of a new key must be next, which shows that no other is free.
    pub async fn expect<const N: usize>(&self, ids: [&str; N]) -> [Receipt; N] {
        let mut received = BTreeMap::new();
        for _ in ids {
            let Delivery { message, receipt } = receive(&self.source).await;
            assert!(ids.contains(&message.id()), "{} instead of {ids:?}", message.id());
            received.insert(message.id().to_owned(), receipt);
        }
        self.publish(&["marker0"]).await;
        let marker = receive(&self.source).await;
        assert_eq!(marker.message.id(), "marker0", "after {ids:?}");
        self.ack(marker.receipt).await;
        ids.map(|id| received.remove(id).unwrap())
    }

    pub async fn ack(&self, receipt: Receipt) {
        self.source.ack(receipt).await.unwrap();
    }

    pub async fn nack(&self, receipt: Receipt, nack: Nack) {
        self.source.nack(receipt, nack).await.unwrap();
    }

    /// Acks these messages, each of which must arrive alone.
    pub async fn drain(&self, ids: &[&str]) {
        for id in ids {
            let [receipt] = self.expect([id]).await;
            self.ack(receipt).await;
        }
    }

    pub async fn counts(&self) -> [u64; 3] {
        let stats = self.broker.stats(&self.queue).await.unwrap();
        [stats.ready, stats.delayed.unwrap(), stats.in_flight.unwrap()]
    }

    fn waiting(&self) -> WaitingMessages {
        WaitingMessages::new(self.broker, &self.queue)
    }

    pub async fn run_now(&self) {
        assert_eq!(self.waiting().plan_run_now().await.unwrap().run().await.unwrap(), 1);
    }
}

pub async fn a_message_keeps_its_place_until_it_is_acked_or_dead_lettered(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    trial.publish(&["a1", "a2", "a3", "b1"]).await;
    let [mut first, _other] = trial.expect(["a1", "b1"]).await;
    let soon = Duration::from_millis(20);
    for nack in
        [Nack::requeue_now("test"), Nack::retry_after(soon, "test"), Nack::requeue_after(soon, "test")]
    {
        trial.source.extend(&first).await.unwrap();
        trial.nack(first, nack).await;
        [first] = trial.expect(["a1"]).await;
    }
    trial.nack(first, Nack::retry_after(HOUR, "test")).await;
    trial.expect([]).await;
    assert_eq!(trial.counts().await, [2, 1, 1]);
    trial.run_now().await;
    let last = receive(&trial.source).await;
    assert_eq!((last.message.id(), last.message.attempt()), ("a1", 3));
    trial.nack(last.receipt, Nack::dead_letter("test")).await;

    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    assert_eq!(DeadLetters::new(broker, &trial.queue).redrive().await.unwrap().done, 1);
    assert_eq!(logs.count("joins the end"), 1, "{}", logs.text());
    trial.drain(&["a2", "a3", "a1"]).await;
}

pub async fn another_source_continues_a_key(broker: &Broker) {
    let one = Trial::new(broker, Some(1)).await;
    one.publish(&["a1", "a2"]).await;
    let [first] = one.expect(["a1"]).await;
    one.source.release().await.unwrap();
    let other = Trial::open(broker, &one.queue).await;
    other.expect([]).await;
    tokio::join!(other.drain(&["a2"]), one.ack(first));
}

pub async fn a_higher_limit_frees_the_slot_of_a_waiting_retry(broker: &Broker) {
    let trial = Trial::new(broker, Some(2)).await;
    trial.publish(&["a1", "a2", "a3"]).await;
    let [first, second] = trial.expect(["a1", "a2"]).await;
    trial.nack(first, Nack::retry_after(HOUR, "test")).await;
    let _third = trial.expect(["a3"]).await;
    assert_eq!(trial.counts().await, [0, 1, 2]);
    trial.run_now().await;
    trial.expect([]).await;
    trial.ack(second).await;
    trial.drain(&["a1"]).await;
}

pub async fn a_delayed_message_joins_its_key_when_it_is_due(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    broker.publish_after(&trial.queue, keyed("a3"), HOUR).await.unwrap();
    broker.publish_after(&trial.queue, keyed("b1"), Duration::from_millis(200)).await.unwrap();
    trial.publish(&["a1", "a2"]).await;
    let [first, _other] = trial.expect(["a1", "b1"]).await;
    trial.run_now().await;
    trial.expect([]).await;
    trial.publish(&["a4"]).await;
    trial.ack(first).await;
    trial.drain(&["a2", "a3", "a4"]).await;
}

pub async fn a_delay_that_ends_without_a_consumer_keeps_its_place(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    trial.publish(&["a1"]).await;
    broker.publish_after(&trial.queue, keyed("a2"), Duration::from_millis(50)).await.unwrap();
    broker.publish_after(&trial.queue, keyed("a3"), Duration::from_millis(60)).await.unwrap();
    // Times have whole milliseconds. This one lets the next publish wait for a later one.
    broker.publish_after(&trial.queue, keyed("b1"), Duration::from_millis(70)).await.unwrap();
    until("the delays have ended", async || trial.counts().await == [4, 0, 0]).await;
    trial.publish(&["a4"]).await;
    for receipt in trial.expect(["a1", "b1"]).await {
        trial.ack(receipt).await;
    }
    trial.drain(&["a2", "a3", "a4"]).await;
    assert_eq!(trial.counts().await, [0, 0, 0]);
}

pub async fn messages_with_the_same_delay_keep_their_order(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    for number in 0..300 {
        let message = Message::new("").with_id(number.to_string()).with_key("a");
        broker.publish_after(&trial.queue, message, Duration::from_millis(200)).await.unwrap();
    }
    for number in 0..300 {
        let Delivery { message, receipt } = receive(&trial.source).await;
        assert_eq!(message.id(), number.to_string());
        trial.ack(receipt).await;
    }
}

pub async fn emptying_a_queue_lets_no_message_behind_a_retry_run(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    trial.publish(&["a1", "a2", "a3"]).await;
    let [first] = trial.expect(["a1"]).await;
    trial.nack(first, Nack::retry_after(HOUR, "test")).await;
    let emptying = Plan::empty_queue(broker, &trial.queue, &Default::default()).await.unwrap();
    tokio::select! {
        biased;
        delivery = trial.source.receive() => panic!("{delivery:?}"),
        deleted = emptying.run() => assert_eq!(deleted.unwrap(), 3),
    }
}

pub async fn messages_without_a_key_are_not_limited(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    let nested = Headers::from_iter([("windlass-key", HeaderValue::from("a"))]);
    for id in ["1", "2"] {
        broker
            .publish(&trial.queue, Message::new("").with_id(id).with_header("inner", nested.clone()))
            .await
            .unwrap();
    }
    let [first, _second] = trial.expect(["1", "2"]).await;
    trial.nack(first, Nack::retry_after(Duration::from_millis(1), "test")).await;
    trial.drain(&["1"]).await;
}

pub async fn unusual_keys_are_distinct_and_keep_their_order(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    let long = String::from_iter((0..300).map(|_| Message::new("").id().to_owned()));
    let texts = ["", "a", "A", "a ", "n\0ul", "'\"\\u{}", "ключ🔑", &long, &format!("{long}x")];
    let same = texts.map(|text| [text.into(), text.into()]);
    let bytes = HeaderValue::Bytes(vec![0xff, 0].into());
    let mut held = Vec::new();
    for keys in same.into_iter().chain([[7_i64.into(), "7".into()], [bytes.clone(), bytes]]) {
        for (id, key) in ["first", "second"].into_iter().zip(keys) {
            let message =
                Message::new("").with_id(id).with_header("windlass-key", key).with_header("other", "\0");
            broker.publish(&trial.queue, message).await.unwrap();
        }
        held.extend(trial.expect(["first"]).await);
    }
    for receipt in held {
        trial.ack(receipt).await;
        trial.drain(&["second"]).await;
    }
}

pub async fn a_long_number_and_its_text_are_one_key(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    let mut held = Vec::new();
    // The first two are equal as floating-point numbers.
    for number in [1_234_567_890_123_456_789, 1_234_567_890_123_456_790, (1 << 53) + 1, i64::MIN] {
        let first = Message::new("").with_id("first").with_header("windlass-key", number);
        broker.publish(&trial.queue, first).await.unwrap();
        broker.publish(&trial.queue, Message::new("").with_id("second").with_key(number)).await.unwrap();
        held.extend(trial.expect(["first"]).await);
    }
    for receipt in held {
        trial.ack(receipt).await;
        trial.drain(&["second"]).await;
    }
}

pub async fn the_tools_count_list_and_delete_the_messages_that_wait_for_their_key(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    trial.publish(&["a1", "a2", "a3", "a4", "b1"]).await;
    let [first, _other] = trial.expect(["a1", "b1"]).await;
    trial.nack(first, Nack::retry_after(HOUR, "test")).await;
    let status = Overview::new(broker).queues([&trial.queue]).read().await.unwrap().remove(0);
    assert_eq!((status.max_per_key, status.stuck, status.counts.unwrap().backlog()), (Some(1), None, 4));
    assert_eq!(status.busiest_keys, [("a".to_owned(), 4), ("b".to_owned(), 1)]);
    assert_eq!(ids(&broker.browse(&trial.queue, 10).await.unwrap()), ["a2", "a3", "a4"]);

    let deletion = trial.waiting().delayed().all().plan_delete().await.unwrap();
    assert!(deletion.caveats().concat().contains("even if they depend on the deleted ones"));
    assert_eq!(deletion.run().await.unwrap(), 1);
    let [second] = trial.expect(["a2"]).await;
    let emptying = Plan::empty_queue(broker, &trial.queue, &Default::default()).await.unwrap();
    assert_eq!(emptying.run().await.unwrap(), 2);
    trial.ack(second).await;
    trial.publish(&["a5"]).await;
    trial.drain(&["a5"]).await;
}

pub async fn a_move_keeps_the_keys_and_their_order(broker: &Broker) {
    let from = Trial::new(broker, Some(1)).await;
    let to = Trial::new(broker, Some(1)).await;
    from.publish(&["a1", "a2", "a3"]).await;
    assert_eq!(Transfer::new(broker, &from.queue, broker, &to.queue).run().await.unwrap().moved, 3);
    to.drain(&["a1", "a2", "a3"]).await;
}

pub async fn creating_never_converts(broker: &Broker) {
    let plain = Trial::new(broker, None).await;
    let fair = Trial::new(broker, Some(2)).await;
    for queue in [&plain.queue, &fair.queue] {
        let refused = broker.create_keyed_queue(queue, 1).await.unwrap_err();
        assert!(
            refused.kind() == ErrorKind::Invalid && refused.to_string().contains("windlass convert"),
            "{refused}"
        );
    }
    broker.create_queue(&fair.queue).await.unwrap();
    broker.create_keyed_queue(&fair.queue, 3).await.unwrap();
    fair.publish(&["a1", "a2", "a3"]).await;
    let _held = fair.expect(["a1", "a2"]).await;
    fair.source.close().await.unwrap();

    broker.delete_queue(&fair.queue).await.unwrap();
    assert_eq!(broker.convert_queue(&fair.queue, Some(1)).await.unwrap_err().kind(), ErrorKind::NotFound);
    broker.create_queue(&fair.queue).await.unwrap();
    let new = Trial::open(broker, &fair.queue).await;
    new.publish(&["a4", "a5", "a6"]).await;
    let _held = new.expect(["a4", "a5", "a6"]).await;
}

pub async fn an_open_source_follows_each_conversion(broker: &Broker) {
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let trial = Trial::new(broker, None).await;
    trial.publish(&["a1"]).await;
    let [first] = trial.expect(["a1"]).await;
    trial.source.release().await.unwrap();
    trial.publish(&["a2", "a3", "a4", "a5"]).await;
    broker.convert_queue(&trial.queue, Some(2)).await.unwrap();
    let [second] = trial.expect(["a2"]).await;
    trial.ack(first).await;
    let [third] = trial.expect(["a3"]).await;
    trial.source.release_with(vec![second, third]).await.unwrap();

    broker.convert_queue(&trial.queue, Some(1)).await.unwrap();
    trial.drain(&["a2"]).await;
    trial.source.release_with(trial.expect(["a3"]).await.into()).await.unwrap();

    broker.convert_queue(&trial.queue, None).await.unwrap();
    assert_eq!(ids(&broker.browse(&trial.queue, 10).await.unwrap()), ["a3", "a4", "a5"]);
    let _held = trial.expect(["a3", "a4", "a5"]).await;
    assert_eq!(logs.count("no longer keyed"), 1, "{}", logs.text());
}

pub async fn a_new_key_passes_a_converted_backlog_that_stays_in_the_broker(broker: &Broker) {
    let trial = Trial::new(broker, None).await;
    // On a machine that is short of CPU, a debug build would not confirm all of them at once within the timeout.
    for first in (0..4_500).step_by(250) {
        let part =
            (first..first + 250).map(|number| Message::new("").with_id(number.to_string()).with_key("large"));
        broker.publish_all(&trial.queue, part).try_collect::<()>().await.unwrap();
    }
    broker.convert_queue(&trial.queue, Some(1)).await.unwrap();
    let held = trial.expect(["0"]).await;
    assert_eq!(trial.counts().await, [4_499, 0, 1]);
    assert_eq!(broker.browse(&trial.queue, 5_000).await.unwrap().len(), 4_499);
    trial.source.release_with(held.into()).await.unwrap();
    broker.convert_queue(&trial.queue, None).await.unwrap();
    let listed = broker.browse(&trial.queue, 5_000).await.unwrap();
    assert!(listed.iter().map(|message| message.id().parse::<u32>().unwrap()).eq(0..4_500));
}

pub async fn a_batch_does_not_wait_for_the_messages_that_it_blocks(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    let handle = async |_: Vec<()>, _: BatchContext| Ok::<_, HandlerError>(());
    let consumer =
        BatchConsumer::new(Arc::clone(&trial.source), handle).max_batch_wait(HOUR / 6).start().unwrap();
    trial.publish(&["a1"]).await;
    until("the batch waits", async || trial.counts().await == [0, 0, 1]).await;
    trial.publish(&["a2", "a3"]).await;
    until("two batches have run", async || consumer.stats().acked >= 2).await;
    consumer.stop().await;
}

pub async fn an_outbox_orders_by_the_destination_and_the_key(broker: &Broker) {
    let trial = Trial::new(broker, Some(1)).await;
    let rows = [
        (Destination::queue("mails"), keyed("a1")),
        (Destination::queue("mails").ordered_by("a"), keyed("b2")),
        (Destination::queue("mails"), Message::new("").with_id("3").with_header("MessageGroupId", "a")),
        (Destination::queue("parcels"), keyed("a4")),
    ];
    for (destination, message) in rows {
        let row = Outbox::new("outbox").row(destination, message).unwrap();
        broker.publish(&trial.queue, row.message().clone()).await.unwrap();
    }
    let _held = trial.expect(["a1", "a4"]).await;
    trial.source.close().await.unwrap();

    let remote = MemoryBroker::new();
    let [mails, _parcels] = ["mails", "parcels"].map(|name| remote.queue(name));
    mails.fail_next(Operation::Publish, Error::new(ErrorKind::Disconnected, "publish"));
    let mut relays = Vec::new();
    for _ in 0..3 {
        relays.push(relay(broker.source(&trial.queue).await.unwrap(), remote.broker()).start().unwrap());
    }
    until("the outbox is empty", || is_empty(broker, &trial.queue)).await;
    assert_eq!(ids(&mails.messages()), ["a1", "b2", "3"]);
    assert_eq!(mails.messages()[0].headers(), keyed("a1").headers());
}

pub async fn the_users_of_a_shared_limit_wait_for_each_other(broker: &Broker) {
    let name = Message::new("").id().to_owned();
    let period = Duration::from_secs(1);
    let one = broker.shared_limit(&name, 10, period).await.unwrap();
    let other = broker.shared_limit(&name, 10, period).await.unwrap();
    let queue = MemoryBroker::new().queue("calls");
    (0..6).for_each(|_| queue.publish("null"));
    let start = SystemClock.now();
    let consumer =
        QueueConsumer::new(queue.source(), succeed).max_concurrent(4).shared_limit(one).start().unwrap();
    bounded("the calls", try_join_all((0..5).map(|_| other.acquire()))).await.unwrap();
    until("all messages are handled", async || consumer.stats().acked == 6).await;
    assert!(SystemClock.now() - start >= period);
}

async fn succeed((): (), _: Context) -> Result<(), HandlerError> {
    Ok(())
}

/// A way to read a queue.
#[derive(Debug, Clone, Copy)]
pub enum Reader {
    Consumer,
    Stream,
}

/// Checks that `replica`, which has only to open the source, keeps the order of 5 keys with 20 messages each. One message
/// of each key fails once.
pub async fn check_order_through_retries(publisher: &Broker, replica: &Broker, queue: &str, reader: Reader) {
    let messages = (0..100_u32).map(|number| Message::new(number.to_string()).with_key(number % 5));
    publisher.publish_all(queue, messages).try_collect::<()>().await.unwrap();
    let booked = Arc::new(Mutex::new(BTreeMap::<u32, Vec<u32>>::new()));
    let ledger = Arc::clone(&booked);
    let book = move |number: u32, attempt: u32| {
        if number / 5 == 4 && attempt == 1 {
            return Err(HandlerError::failed("the account is locked"));
        }
        ledger.lock().unwrap().entry(number % 5).or_default().push(number);
        Ok(())
    };
    let all_booked =
        until("all are booked", async || booked.lock().unwrap().values().flatten().count() >= 100);
    let (source, policy) =
        (replica.source(queue).await.unwrap(), RetryPolicy::delays([Duration::from_millis(300)]));
    match reader {
        Reader::Consumer => {
            let handle =
                move |number: u32, context: Context| std::future::ready(book(number, context.attempt()));
            let consumer = QueueConsumer::new(source, handle).max_concurrent(16).retry_policy(policy);
            assert!(consumer.run(all_booked).await.unwrap().error.is_none());
        }
        Reader::Stream => {
            let run =
                Arc::clone(&source).payloads().try_for_each_concurrent(16, async |(number, delivery)| {
                    let result = book(number, delivery.message().attempt());
                    delivery.settle(result, &policy).await.map(drop)
                });
            tokio::select! {
                ended = run => panic!("the stream has ended: {ended:?}"),
                () = all_booked => source.close().await.unwrap(),
            }
        }
    }
    let expected = (0..5).map(|key| (key, (key..100).step_by(5).collect()));
    assert_eq!(*booked.lock().unwrap(), expected.collect(), "{queue}, {reader:?}");
}
