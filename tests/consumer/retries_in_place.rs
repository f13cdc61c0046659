//! Retries that wait in the process for a day, and the way to end them sooner.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use windlass::clock::Clock;
use windlass::codec::Raw;
use windlass::consumer::{ConsumerEvent, RetryPolicy, StallReason};
use windlass::source::{Capabilities, DeadLetter, Delivery, Nack, Receipt, Settlement};
use windlass::{Context, HandlerError, MessageSource, QueueConsumer};

use super::ordered_streams::run_loop;
use crate::bench::secs;
use crate::support::child::Child;
use crate::workload::{Call, HOUR, MINUTE, Workload, down, stall};

const DAY: Duration = secs(86_400);

/// The calls of a message that fails for a day.
const ATTEMPTS: u32 = 63;

fn first_fails(call: Call) -> Result<(), HandlerError> {
    if call.number == 0 { down() } else { Ok(()) }
}

/// Checks that message 0 is the only dead letter, after all its attempts, and that each of the other two has had one call.
fn assert_first_is_dead_lettered(work: &Workload) {
    let letters = Vec::from_iter(
        work.queue.dead_letters().iter().map(|letter| DeadLetter::of(letter).unwrap().attempts),
    );
    assert_eq!((letters, work.queue.acked(), work.calls()), (vec![ATTEMPTS], 2, ATTEMPTS + 2));
}

#[tokio::test]
async fn on_a_plain_rabbitmq_queue_no_delivery_lasts_until_the_consumer_timeout() {
    for like in ["rabbitmq", "amqp10"] {
        let work = Workload::like(like);
        work.publish(3);
        let (clock, requeues) = (work.clock.clone(), Arc::new(Mutex::new(vec![work.clock.now()])));
        let noted = Arc::clone(&requeues);
        let note = move |event: &ConsumerEvent| {
            if event.message.id() == "0"
                && matches!(event.settlement, Settlement::Nack(Nack::RequeueNow { .. }))
            {
                noted.lock().unwrap().push(clock.now());
            }
        };
        let consumer = work.consumer(first_fails).ordered_by(|_| Some("key")).on_event(note);
        let _consumer = consumer.retry_policy(RetryPolicy::for_up_to(DAY)).start().unwrap();
        assert_eq!(work.warnings(), [""; 0]);

        work.clock.advance(DAY - MINUTE).await;
        assert_eq!((work.queue.acked(), work.queue.dead_letters().len()), (0, 0), "{like}");
        let times = [requeues.lock().unwrap().clone(), vec![work.clock.now()]].concat();
        let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        assert!(longest < 20 * MINUTE, "{like}: {longest:?}");
        work.clock.advance(HOUR).await;
        assert_first_is_dead_lettered(&work);
    }
}

/// A lower `consumer_timeout` closes the channel, as these cuts do.
#[tokio::test]
async fn a_message_that_the_broker_keeps_taking_back_still_gets_the_calls_of_its_policy() {
    let work = Workload::like("rabbitmq");
    work.publish(3);
    let consumer = work.consumer(first_fails).ordered_by(|_| Some("key"));
    let _consumer = consumer.retry_policy(RetryPolicy::for_up_to(DAY)).start().unwrap();
    for _ in 0..25 * 6 {
        work.clock.advance(10 * MINUTE).await;
        work.queue.cut_connections();
    }
    assert_first_is_dead_lettered(&work);
}

#[tokio::test]
async fn the_stall_of_a_key_that_fills_the_prefetch_names_the_message_and_its_removal() {
    for (like, is_keyed) in [("rabbitmq", true), ("rabbitmq", false), ("kafka", false)] {
        let work = Workload::like(like);
        if is_keyed {
            work.memory.broker().create_keyed_queue("work", 1).await.unwrap();
        }
        (0..1_000).for_each(|number| work.publish_with_key(&(number % 10).to_string(), 1));
        let consumer = work.consumer(first_fails).max_prefetch(20).retry_policy(RetryPolicy::for_up_to(DAY));
        let consumer = if is_keyed { consumer } else { consumer.ordered_by_key() }.start().unwrap();
        for time in [MINUTE, 10 * MINUTE, 3 * HOUR, 15 * MINUTE] {
            work.clock.advance(time).await;
            let stall = stall(&consumer).unwrap();
            let names_it = stall.detail.contains(r#"`WINDLASS_POISON_IDS` set to "0""#);
            assert!(stall.reason == StallReason::KeysBusy && names_it, "{like}: {stall:?}");
        }
        assert_ne!(work.warnings_with("`WINDLASS_POISON_IDS`").len(), 0, "{like}");
    }
}

#[tokio::test]
async fn after_a_lost_connection_the_lost_messages_of_a_failing_key_leave_their_room_to_other_keys() {
    let work = Workload::like("rabbitmq");
    work.memory.broker().create_keyed_queue("work", 1).await.unwrap();
    work.publish_with_key("blocked", 80);
    let consumer = work.consumer(first_fails).max_prefetch(100).retry_policy(RetryPolicy::delays([HOUR]));
    let consumer = consumer.start().unwrap();
    work.clock.advance(MINUTE).await;
    work.queue.cut_connections();
    work.publish_with_key("other", 5);
    work.clock.advance(MINUTE).await;
    assert_eq!((work.queue.acked(), work.calls(), consumer.in_flight()), (5, 6, 80));
    assert!(stall(&consumer).unwrap().detail.contains(r#"the key "blocked""#));
}

/// Has the capabilities of a Kafka source.
struct Partitioned(Arc<dyn MessageSource>);

impl MessageSource for Partitioned {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        Some(&*self.0)
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities().with_partitioned(true)
    }

    fn receive(&self) -> BoxFuture<'_, windlass::Result<Delivery>> {
        self.0.receive()
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, windlass::Result<()>> {
        self.0.ack(receipt)
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, windlass::Result<()>> {
        self.0.nack(receipt, nack)
    }
}

#[tokio::test]
async fn a_key_that_stops_its_partition_is_named_while_other_partitions_go_on() {
    let work = Workload::like("kafka");
    // Beyond three quarters of the prefetch, only other partitions deliver.
    work.publish_with_key("blocked", 80);
    let handle =
        async |_: Bytes, context: Context| if context.message().id() == "0" { down() } else { Ok(()) };
    let consumer = QueueConsumer::with_codec(Arc::new(Partitioned(work.queue.source())), Raw, handle);
    let consumer = consumer.ordered_by_key().max_prefetch(100).start().unwrap();
    work.traffic(secs(5), 2 * MINUTE).await;
    let warnings = work.warnings_with("a partition is stalled");
    assert!(matches!(&warnings[..], [line] if line.contains("`WINDLASS_POISON_IDS`")), "{warnings:?}");
    assert!(stall(&consumer).is_none());
}

#[tokio::test]
async fn an_operator_can_dead_letter_a_message_that_blocks_its_key() {
    let mut child =
        Child::start_with("consumer::retries_in_place::child_with_named_messages", &[], |command| {
            command.env("WINDLASS_POISON_IDS", "0,1");
        });
    assert_eq!(child.receive().await.as_deref(), Some("checked"));
    assert!(child.stop().await.success());
}

/// Message 1 is named, too, but succeeds, as a redriven one does after a fix.
#[tokio::test]
#[ignore = "another test runs it in a child process"]
async fn child_with_named_messages() {
    for (like, is_stream) in [("rabbitmq", false), ("rabbitmq", true), ("kafka", false), ("kafka", true)] {
        let work = Workload::like(like);
        work.memory.broker().create_keyed_queue("work", 1).await.unwrap();
        work.publish_with_key("a", 3);
        let policy = RetryPolicy::for_up_to(DAY);
        let _stream =
            is_stream.then(|| run_loop(work.queue.source(), 1, policy.clone(), |number, _| number == 0));
        let _consumer =
            (!is_stream).then(|| work.consumer(first_fails).retry_policy(policy).start().unwrap());
        work.clock.advance(secs(1)).await;
        let letter = DeadLetter::of(&work.queue.dead_letters()[0]).unwrap();
        assert_eq!((letter.cause.code(), work.queue.acked()), ("poison_message", 2), "{like}");
    }
    crate::support::child::send("checked");
}
