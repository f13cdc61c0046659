//! No call begins after the expiry of its message, wherever that has waited.

use std::future::{Ready, ready};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use tokio_util::task::AbortOnDropHandle;
use windlass::backoff::Backoff;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::{Codec, Raw};
use windlass::consumer::RetryPolicy;
use windlass::dead_letters::DeadLetters;
use windlass::error::BoxError;
use windlass::handler::WithPolicies;
use windlass::source::{DeadLetter, Nack};
use windlass::{BatchConsumer, BatchContext, Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::bench::secs;
use crate::support::receive;
use crate::workload::{HOUR, Workload, down};

const EXPIRATION: Duration = secs(2);

fn expiring(workload: &Workload) -> Message {
    workload.message().with_expiration(EXPIRATION)
}

/// Returns the id and the code of each dead letter.
fn letters(workload: &Workload) -> Vec<String> {
    let describe =
        |letter: &Message| format!("{} {}", letter.id(), DeadLetter::of(letter).unwrap().cause.code());
    workload.queue.dead_letters().iter().map(describe).collect()
}

/// The ids of the messages that have reached the program.
#[derive(Clone, Default)]
struct Seen(Arc<Mutex<Vec<String>>>);

impl Seen {
    fn add(&self, message: &Message) {
        self.0.lock().unwrap().push(message.id().to_owned());
    }

    fn ids(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    fn handler(&self) -> impl Fn(Bytes, Context) -> Ready<Result<(), HandlerError>> + use<> {
        let seen = self.clone();
        move |_, context| {
            seen.add(context.message());
            ready(Ok(()))
        }
    }

    fn batch_handler(&self) -> impl Fn(Vec<Bytes>, BatchContext) -> Ready<Result<(), HandlerError>> + use<> {
        let seen = self.clone();
        move |_, batch| {
            batch.contexts().iter().for_each(|context| seen.add(context.message()));
            ready(Ok(()))
        }
    }
}

/// Takes 3 s for the message with this id, as a schema registry can.
struct SlowFor(&'static str, ControlledClock);

impl Codec<Bytes> for SlowFor {
    fn decode(&self, message: &Message) -> Result<Bytes, BoxError> {
        Ok(message.body().clone())
    }

    async fn decode_async(&self, message: &Message) -> Result<Bytes, BoxError> {
        if message.id() == self.0 {
            self.1.sleep(secs(3)).await;
        }
        self.decode(message)
    }
}

#[tokio::test]
async fn a_request_is_not_handled_after_its_caller_has_given_up() {
    let workload = Workload::like("rabbitmq");
    let consumer = workload.consumer(|call| if call.at < secs(4) { down() } else { Ok(()) });
    let _consumer = consumer.start().unwrap();
    let (broker, request) = (workload.memory.broker(), expiring(&workload));
    let call = tokio::spawn(async move { broker.request("work", request, EXPIRATION).await });
    workload.clock.advance(HOUR).await;
    assert_eq!(call.await.unwrap().unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!((workload.calls(), workload.queue.acked()), (2, 0));
    let cause = DeadLetter::of(&workload.queue.dead_letters()[0]).unwrap().cause;
    assert_eq!(cause.to_string(), "expired: handler_error: the database is down");
}

#[tokio::test]
async fn a_retry_or_a_postponement_that_would_be_too_late_is_dead_lettered_at_once() {
    for broker in ["rabbitmq", "amqp10"] {
        for is_in_place in [false, true] {
            for error in [HandlerError::failed("busy"), HandlerError::later(secs(2))] {
                let workload = Workload::like(broker);
                let consumer =
                    workload.consumer(move |call| if call.number == 0 { Err(error.clone()) } else { Ok(()) });
                let consumer = consumer.retry_policy(RetryPolicy::delays([secs(3)]));
                let _consumer =
                    if is_in_place { consumer.ordered_by_key() } else { consumer }.start().unwrap();
                workload.queue.publish(expiring(&workload).with_key("gold"));
                workload.publish_with_key("gold", 1);
                workload.clock.advance(secs(1)).await;
                assert_eq!(letters(&workload), ["0 expired"], "{broker}, {is_in_place}");
                assert_eq!((workload.calls(), workload.queue.acked()), (2, 1));
            }
        }
    }
}

#[tokio::test]
async fn a_prefetched_message_expires_while_it_waits_for_a_worker() {
    let (workload, seen) = (Workload::like("rabbitmq"), Seen::default());
    // Quick calls raise the prefetch, until the last of these holds up the only worker.
    workload.publish(200);
    workload.queue.publish(expiring(&workload));
    let codec = SlowFor("199", workload.clock.clone());
    let consumer = QueueConsumer::with_codec(workload.queue.source(), codec, seen.handler());
    let _consumer = consumer.max_concurrent(1).start().unwrap();
    workload.clock.advance(secs(5)).await;
    assert_eq!((seen.ids().len(), letters(&workload)), (200, vec!["200 expired".into()]));
}

#[tokio::test]
async fn a_message_expires_while_it_waits_for_its_key() {
    let workload = Workload::like("rabbitmq");
    workload.publish_with_key("gold", 1);
    workload.queue.publish(expiring(&workload).with_key("gold"));
    workload.queue.publish(workload.message().with_expiration(secs(4)).with_key("gold"));
    let consumer = workload.slow_consumer(secs(3), |_| Ok(())).max_concurrent(4);
    let _consumer = consumer.ordered_by_key().start().unwrap();
    workload.clock.advance(secs(10)).await;
    // The last call has begun in time, and ends after the expiry.
    assert_eq!((workload.calls(), workload.queue.acked()), (2, 2));
    assert_eq!(letters(&workload), ["1 expired"]);
}

#[tokio::test]
async fn a_message_that_expires_behind_a_rate_limit_uses_none_of_it() {
    let workload = Workload::like("rabbitmq");
    workload.publish(1);
    (0..2).for_each(|_| workload.queue.publish(expiring(&workload)));
    workload.publish(1);
    let _consumer = workload.consumer(|_| Ok(())).ordered_by_key().rate_limit(1, secs(3)).start().unwrap();
    workload.clock.advance(secs(4)).await;
    assert_eq!((workload.calls(), workload.queue.acked()), (2, 2));
    assert_eq!(letters(&workload), ["1 expired", "2 expired"]);
}

#[tokio::test]
async fn a_retry_keeps_its_deadline_for_another_replica() {
    let workload = Workload::like("rabbitmq");
    workload.queue.publish(expiring(&workload));
    let first = workload.consumer(|_| down()).start().unwrap();
    workload.clock.advance(Duration::from_millis(1)).await;
    first.stop().await;
    workload.clock.advance(secs(3)).await;
    let _second = workload.consumer(|_| Ok(())).start().unwrap();
    workload.clock.advance(secs(1)).await;
    assert_eq!((workload.calls(), letters(&workload)), (1, vec!["0 expired".into()]));
}

#[tokio::test]
async fn a_batch_starts_without_the_messages_that_have_expired_while_it_filled_or_was_decoded() {
    for (wait, slow) in [(secs(3), ""), (Duration::from_millis(1), "1")] {
        let (workload, seen) = (Workload::like("rabbitmq"), Seen::default());
        workload.queue.publish(expiring(&workload));
        workload.publish(1);
        let codec = SlowFor(slow, workload.clock.clone());
        let consumer = BatchConsumer::with_codec(workload.queue.source(), codec, seen.batch_handler());
        let _consumer = consumer.max_batch_wait(wait).start().unwrap();
        workload.clock.advance(secs(5)).await;
        assert_eq!((seen.ids(), letters(&workload)), (vec!["1".into()], vec!["0 expired".into()]));
    }
}

#[tokio::test]
async fn a_message_expires_while_it_is_decoded() {
    let (workload, seen) = (Workload::like("rabbitmq"), Seen::default());
    workload.queue.publish(expiring(&workload));
    let codec = SlowFor("0", workload.clock.clone());
    let _consumer =
        QueueConsumer::with_codec(workload.queue.source(), codec, seen.handler()).start().unwrap();
    workload.clock.advance(secs(5)).await;
    assert_eq!((seen.ids(), letters(&workload)), (vec![], vec!["0 expired".into()]));
}

#[tokio::test]
async fn a_loop_gets_neither_an_expired_retry_nor_a_message_that_expires_while_it_is_decoded() {
    let (workload, seen) = (Workload::like("rabbitmq"), Seen::default());
    workload.queue.publish(expiring(&workload));
    let source = workload.queue.source();
    source.nack(receive(&source).await.receipt, Nack::retry_after(secs(3), "busy")).await.unwrap();
    workload.queue.publish(expiring(&workload));
    workload.publish(1);
    let (mut payloads, in_loop) =
        (source.payloads_with_codec(SlowFor("1", workload.clock.clone())), seen.clone());
    let _loop = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Some((_, delivery)) = payloads.try_next().await.unwrap() {
            in_loop.add(delivery.message());
            delivery.ack().await.unwrap();
        }
    }));
    workload.clock.advance(secs(10)).await;
    assert_eq!(seen.ids(), ["2"]);
    assert_eq!(letters(&workload), ["1 expired", "0 expired"]);
}

#[tokio::test]
async fn the_retries_of_a_policy_end_at_the_expiry() {
    let (workload, seen) = (Workload::like("rabbitmq"), Seen::default());
    workload.queue.publish(expiring(&workload));
    let in_handler = seen.clone();
    let handler = move |_: Bytes, context: Context| {
        in_handler.add(context.message());
        ready(down())
    };
    let handler = WithPolicies::new(handler).retry(5, Backoff::new(secs(3)));
    let _consumer = QueueConsumer::with_codec(workload.queue.source(), Raw, handler).start().unwrap();
    workload.clock.advance(HOUR).await;
    assert_eq!((seen.ids(), letters(&workload)), (vec!["0".into()], vec!["0 expired".into()]));
}

#[tokio::test]
async fn a_consumer_of_dead_letters_gets_expired_ones_and_can_publish_them_again() {
    let workload = Workload::like("rabbitmq");
    workload.queue.publish(expiring(&workload));
    let consumer = workload.consumer(|call| if call.at < secs(4) { down() } else { Ok(()) });
    let _consumer = consumer.start().unwrap();
    workload.clock.advance(secs(10)).await;
    let broker = workload.memory.broker();
    assert_eq!(DeadLetters::new(&broker, "work").cause("handler_error").list().await.unwrap().len(), 1);

    let source = broker.source("work.dlq").await.unwrap();
    let _reader = QueueConsumer::with_codec(source, Raw, {
        let broker = broker.clone();
        move |_: Bytes, context: Context| {
            let broker = broker.clone();
            async move { broker.publish("work", context.message().clone()).await }
        }
    })
    .start()
    .unwrap();
    workload.clock.advance(secs(1)).await;
    assert_eq!((workload.queue.acked(), letters(&workload)), (1, vec![]));
}
