//! Codecs that wait or fail for the moment, and keys from payloads.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::{Codec, ContentType, Json};
use windlass::consumer::{Journal, field_key};
use windlass::error::BoxError;
use windlass::handler::{CircuitBreaker, CircuitState, WithState};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::DeadLetter;
use windlass::{
    BatchConsumer, BatchContext, Context, Error, ErrorKind, HandlerError, Message, Queue, QueueConsumer,
};

use crate::support::short_retries;

const SECOND: Duration = Duration::from_secs(1);

/// A key and a number.
type Record = (u64, u32);

/// A codec that needs a service. The header `wait` has the seconds that it takes for a message.
#[derive(Clone)]
struct Remote {
    clock: ControlledClock,
    queue: MemoryQueue,
    is_down: Arc<AtomicBool>,
    /// The numbers of the records, in the order in which their calls ended.
    handled: Arc<Mutex<Vec<u32>>>,
}

impl Codec<Record> for Remote {
    fn encode(&self, payload: &Record) -> Result<Message, BoxError> {
        Json.encode(payload)
    }

    fn decode(&self, _: &Message) -> Result<Record, BoxError> {
        Err("this codec must wait".into())
    }

    async fn decode_async(&self, message: &Message) -> Result<Record, BoxError> {
        if let Some(seconds) = message.headers().get("wait").and_then(|wait| wait.as_i64()) {
            self.clock.sleep(SECOND * seconds.try_into()?).await;
        }
        if self.is_down.load(SeqCst) && message.headers().get("cached").is_none() {
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into());
        }
        Json.decode(message)
    }
}

async fn handle(remote: Remote, (_, number): Record, context: Context) -> io::Result<()> {
    if context.message().headers().get("slow").is_some() {
        remote.clock.sleep(SECOND * 10).await;
    }
    remote.handled.lock().unwrap().push(number);
    Ok(())
}

async fn handle_all(remote: Remote, records: Vec<Record>, _: BatchContext) -> io::Result<()> {
    remote.handled.lock().unwrap().extend(records.iter().map(|(_, number)| number));
    Ok(())
}

fn record(key: u64, number: u32) -> Message {
    Message::json(&(key, number)).unwrap()
}

impl Remote {
    fn new() -> Self {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).queue("records");
        Self { clock, queue, is_down: Arc::default(), handled: Arc::default() }
    }

    fn consumer(&self) -> QueueConsumer<impl windlass::handler::Handler<Record> + use<>, Record> {
        let typed = Queue::with_codec("records", ContentType::new("application/json", self.clone()));
        QueueConsumer::with_codec(self.queue.source(), typed, WithState::new(self.clone(), handle))
            .max_concurrent(8)
    }

    async fn after(&self, seconds: u32) -> Vec<u32> {
        self.clock.advance(SECOND * seconds).await;
        self.handled.lock().unwrap().clone()
    }

    /// Lets the service be down for a minute while 2,000 records wait. Checks that few are dead-lettered.
    async fn survives_an_outage(&self) {
        self.is_down.store(true, SeqCst);
        let records = crate::support::sized(100, 2_000);
        (0..records).for_each(|number| self.queue.publish(record(0, number)));
        assert!(self.after(60).await.is_empty());
        self.is_down.store(false, SeqCst);
        let (handled, dead) = (self.after(120).await.len(), self.queue.dead_letters().len());
        assert!(dead <= 20 && handled + dead == records as usize, "{handled} handled, {dead} dead-lettered");
    }
}

#[tokio::test]
async fn an_outage_of_the_codec_is_one_of_the_consumer() {
    let remote = Remote::new();
    let _consumer = remote.consumer().start().unwrap();
    remote.survives_an_outage().await;
}

#[tokio::test]
async fn an_outage_of_the_codec_is_one_of_the_batches() {
    let remote = Remote::new();
    let handler = WithState::new(remote.clone(), handle_all);
    let _consumer =
        BatchConsumer::with_codec(remote.queue.source(), remote.clone(), handler).start().unwrap();
    remote.survives_an_outage().await;
}

#[tokio::test]
async fn a_stream_postpones_messages_during_an_outage_of_its_codec() {
    let remote = Remote::new();
    let (mut records, handled) =
        (remote.queue.source().payloads_with_codec(remote.clone()), Arc::clone(&remote.handled));
    let _task = tokio::task::JoinSet::from_iter([async move {
        while let Some(((_, number), delivery)) = records.try_next().await.unwrap() {
            handled.lock().unwrap().push(number);
            delivery.ack().await.unwrap();
        }
    }]);
    remote.survives_an_outage().await;
}

#[tokio::test]
async fn only_an_error_that_can_pass_is_retried() {
    struct Failing(fn() -> BoxError);

    impl Codec<u32> for Failing {
        fn encode(&self, _: &u32) -> Result<Message, BoxError> {
            Err(self.0())
        }

        fn decode(&self, _: &Message) -> Result<u32, BoxError> {
            Err(self.0())
        }
    }

    let cases: [(fn() -> BoxError, _); 8] = [
        (|| HandlerError::failed("down").into(), "retry in 1s (handler_error"),
        (
            || anyhow::Error::from(HandlerError::failed("down")).context("schema").into(),
            "retry in 1s (handler_error",
        ),
        (|| HandlerError::later(SECOND * 9).into(), "requeue in 9s (later"),
        (|| Error::new(ErrorKind::Unauthorized, "fetch").into(), "retry in 1s (handler_error"),
        (|| io::Error::from(io::ErrorKind::TimedOut).into(), "retry in 1s (handler_error"),
        (|| io::Error::from(io::ErrorKind::UnexpectedEof).into(), "dead-letter (validation:input"),
        (|| Error::new(ErrorKind::Invalid, "parse").into(), "dead-letter (validation:input"),
        (|| HandlerError::terminal("bad").into(), "dead-letter (validation:input"),
    ];
    for (error, expected) in cases {
        let (remote, journal) = (Remote::new(), Journal::new());
        remote.queue.publish("1");
        let handler = |_: u32, _: Context| async { io::Result::Ok(()) };
        let consumer = QueueConsumer::with_codec(remote.queue.source(), Failing(error), handler);
        let _consumer = consumer.on_event(journal.recorder()).retry_policy(short_retries()).start().unwrap();
        remote.after(0).await;
        let event = &journal.events()[0];
        assert!(event.settlement.to_string().starts_with(expected) && event.call.is_none(), "{event}");
    }
}

#[tokio::test]
async fn the_time_limit_and_the_circuit_breaker_cover_decoding() {
    let (remote, breaker) = (Remote::new(), CircuitBreaker::after_failures(2));
    remote.is_down.store(true, SeqCst);
    remote.queue.publish(record(0, 1).with_header("wait", 3_600));
    remote.queue.publish(record(0, 2));
    let consumer = remote.consumer().timeout(SECOND / 2).circuit_breaker(breaker.clone()).start().unwrap();
    remote.clock.advance(SECOND / 2).await;
    assert_eq!((consumer.stats().retried, breaker.state()), (2, CircuitState::Open));
}

#[tokio::test]
async fn the_messages_of_a_batch_wait_together_and_keep_their_order_and_results() {
    let remote = Remote::new();
    remote.queue.publish(record(0, 0));
    remote.queue.publish(Message::new("bad").with_id("bad").with_header("wait", 1));
    (1..4).for_each(|number| remote.queue.publish(record(0, number).with_header("wait", 4 - number)));
    let handler = WithState::new(remote.clone(), handle_all);
    let consumer = BatchConsumer::with_codec(remote.queue.source(), remote.clone(), handler);
    let _consumer = consumer.max_batch_size(5).start().unwrap();
    assert_eq!(remote.after(3).await, [0, 1, 2, 3]);
    let [letter] = &remote.queue.dead_letters()[..] else { panic!("{:?}", remote.queue) };
    assert_eq!((letter.id(), DeadLetter::of(letter).unwrap().cause.code()), ("bad", "validation:input"));
}

#[tokio::test]
async fn a_key_from_the_payload_keeps_the_order_while_the_codec_waits() {
    let remote = Remote::new();
    remote.queue.publish(record(7, 1).with_header("wait", 2).with_header("slow", true));
    remote.queue.publish(Message::new("bad").with_content_type("application/json"));
    [record(7, 2), record(8, 3)].into_iter().for_each(|message| remote.queue.publish(message));
    let _consumer = remote.consumer().ordered_by_payload(|(key, _)| *key).start().unwrap();
    assert_eq!(remote.after(2).await, [3]);
    assert_eq!((remote.after(12).await, remote.queue.dead_letters().len()), (vec![3, 1, 2], 1));
}

#[tokio::test]
async fn a_message_whose_key_is_unknown_is_neither_overtaken_nor_overtakes() {
    for is_slow in [false, true] {
        let remote = Remote::new();
        remote.is_down.store(!is_slow, SeqCst);
        remote.queue.publish(record(7, 1).with_header("cached", true).with_header("slow", true));
        remote.queue.publish(record(7, 2).with_header("wait", if is_slow { 6 } else { 0 }));
        remote.queue.publish(record(7, 3).with_header("cached", true));
        let _consumer = remote.consumer().ordered_by_payload(|(key, _)| *key).start().unwrap();
        assert!(remote.after(9).await.is_empty());
        remote.after(3).await;
        remote.is_down.store(false, SeqCst);
        assert_eq!(remote.after(30).await, [1, 2, 3]);
    }
}

#[tokio::test]
async fn a_key_from_the_payload_limits_calls_and_batches() {
    let remote = Remote::new();
    (1..=3).for_each(|number| remote.queue.publish(record(7, number).with_header("slow", true)));
    let _consumer = remote.consumer().max_per_payload_key(2, |(key, _)| *key).start().unwrap();
    assert_eq!((remote.after(10).await.len(), remote.after(10).await.len()), (2, 3));

    for (max, first_batch) in [(1, &[1, 4][..]), (2, &[1, 2, 4])] {
        let remote = Remote::new();
        [(7, 1), (7, 2), (7, 3), (8, 4)]
            .into_iter()
            .for_each(|(key, number)| remote.queue.publish(record(key, number)));
        let batches = BatchConsumer::new(remote.queue.source(), WithState::new(remote.clone(), handle_all));
        let batches = batches.rate_limit(1, SECOND * 60);
        let batches = match max {
            1 => batches.ordered_by_payload(|(key, _)| *key),
            _ => batches.max_per_payload_key(max, |(key, _)| *key),
        };
        let _consumer = batches.start().unwrap();
        assert_eq!(remote.after(1).await, first_batch);
    }
}

#[tokio::test]
async fn a_shutdown_does_not_wait_for_a_key() {
    let remote = Remote::new();
    remote.queue.publish(record(7, 1).with_header("wait", 3_600));
    let consumer = remote.consumer().max_per_payload_key(2, |(key, _)| *key).start().unwrap();
    remote.after(1).await;
    assert_eq!(remote.queue.in_flight().len(), 1);
    assert_eq!(consumer.stop().await.took, Duration::ZERO);
    assert_eq!((remote.queue.messages().len(), remote.queue.in_flight().len()), (1, 0));
}

#[test]
fn a_field_is_a_key_as_a_number_or_as_text() {
    let key = |body: &str| field_key("order")(&body.into());
    assert_eq!(
        [r#"{"order": 7}"#, r#"{"order": "7"}"#].map(key),
        [Some("7".to_owned()), Some("7".to_owned())]
    );
    assert_eq!([r#"{"order": null}"#, "{}", "7", "bad"].map(key), [const { None }; 4]);
}
