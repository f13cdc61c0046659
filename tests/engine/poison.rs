//! A service that poison messages kill again and again, and the healthy messages beside them.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::deliveries::StreamDelivery;
use windlass::engine::Engine;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::{Context, HandlerError, Message, MessageSource, QueueConsumer};

use super::hooked::hooked;
use crate::support::{Logs, log_to};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Style {
    Consumer,
    Ordered,
    /// Its function for keys crashes, as a decoder can.
    FragileKeys,
    Stream,
}

/// A process on two queues. The body of a message is the length of its call in milliseconds.
#[derive(Clone)]
struct Process {
    clock: ControlledClock,
    queues: [MemoryQueue; 2],
    crashed: CancellationToken,
}

fn job(id: &str, millis: u64) -> Message {
    Message::new(millis.to_string()).with_id(id.to_owned())
}

impl Process {
    fn like(broker: &str) -> Self {
        let clock = ControlledClock::new();
        let broker = MemoryBroker::with_clock(clock.clone()).like(broker).unwrap();
        let queues = [broker.queue("first"), broker.queue("second")];
        Self { clock, queues, crashed: CancellationToken::new() }
    }

    fn crash_at_killer(&self, message: &Message) {
        if message.id().starts_with("killer") && !self.crashed.is_cancelled() {
            self.crashed.cancel();
            self.queues.iter().for_each(MemoryQueue::cut_connections);
        }
    }

    async fn work(&self, message: &Message) {
        let millis = str::from_utf8(message.body()).unwrap().parse().unwrap();
        self.crashed.run_until_cancelled(self.clock.sleep(Duration::from_millis(millis))).await;
        self.crash_at_killer(message);
    }

    async fn work_and_ack(self, delivery: StreamDelivery) -> windlass::Result<()> {
        self.work(delivery.message()).await;
        delivery.ack().await
    }

    /// Returns a source that fetches nothing after the crash.
    fn source(&self, queue: &MemoryQueue) -> Arc<dyn MessageSource> {
        let mut driver = hooked(queue);
        let crashed = self.crashed.clone();
        driver.fetch =
            Box::new(move |_| if crashed.is_cancelled() { pending().boxed() } else { ready(()).boxed() });
        Arc::new(Engine::new(driver, Arc::new(self.clock.clone())))
    }

    async fn consume(self, source: Arc<dyn MessageSource>, style: Style) {
        if let Style::Stream = style {
            let looping = source
                .deliveries()
                .try_for_each_concurrent(4, |delivery| self.clone().work_and_ack(delivery));
            let ended = self.crashed.run_until_cancelled(looping).await;
            return assert!(self.crashed.is_cancelled(), "{ended:?}");
        }
        let process = self.clone();
        let consumer = QueueConsumer::with_codec(source, Raw, move |_: Bytes, context: Context| {
            let process = process.clone();
            async move {
                process.work(context.message()).await;
                Ok::<_, HandlerError>(())
            }
        });
        let process = self.clone();
        let consumer = match style {
            Style::Ordered => consumer.ordered_by(|_| Some("key")),
            Style::FragileKeys => consumer.ordered_by(move |message| {
                process.crash_at_killer(message);
                Some(message.id().to_owned())
            }),
            Style::Consumer | Style::Stream => consumer,
        };
        let _consumer = consumer.max_concurrent(4).start().unwrap();
        self.crashed.cancelled().await;
    }

    /// Starts a new process after each crash, until one has lived for `time`. Returns the number of crashes.
    async fn supervise(&self, style: Style, time: Duration, max_crashes: u32) -> u32 {
        for crashes in 0..max_crashes {
            let process = Self { crashed: CancellationToken::new(), ..self.clone() };
            let _tasks = self.queues.each_ref().map(|queue| {
                AbortOnDropHandle::new(tokio::spawn(process.clone().consume(process.source(queue), style)))
            });
            self.clock.advance(time).await;
            if !process.crashed.is_cancelled() {
                return crashes;
            }
        }
        max_crashes
    }

    /// Ends `times` deliveries of the first `count` messages without a settlement.
    async fn lose(&self, count: usize, times: u32) {
        for _ in 0..times {
            let source = self.queues[0].source();
            let mut held = Vec::new();
            while held.len() < count {
                held.extend(source.receive_batch(count - held.len()).await.unwrap());
            }
            self.queues[0].cut_connections();
        }
    }

    fn dead_letters(&self) -> Vec<String> {
        let letters = self.queues.iter().flat_map(MemoryQueue::dead_letters);
        letters.map(|letter| letter.id().to_owned()).collect()
    }
}

#[tokio::test]
async fn healthy_messages_get_past_a_killer_whose_id_is_in_the_log() {
    for broker in ["rabbitmq", "postgres", "nats", "sqs"] {
        for style in [Style::Consumer, Style::Stream] {
            let logs = Logs::default();
            let _guard = log_to(logs.clone());
            let process = Process::like(broker);
            process.queues[0].publish(job("killer", 1));
            (0..20).for_each(|number| process.queues[0].publish(job(&format!("healthy-{number}"), 10)));
            process.supervise(style, SECOND * 20, 25).await;
            assert_eq!(process.queues[0].acked(), 20, "{broker} {style:?}");
            let expected: &[_] = if matches!(broker, "nats" | "sqs") { &[] } else { &["killer"] };
            assert_eq!(process.dead_letters(), expected, "{broker} {style:?}");
            let text = logs.text();
            let mut warnings = text.lines().filter(|line| line.contains("possible poison message"));
            assert!(warnings.any(|line| line.contains(r#"id="killer""#)), "{text}");
        }
    }
}

#[tokio::test]
async fn killers_in_one_queue_dead_letter_nothing_in_another() {
    for style in [Style::Consumer, Style::Stream] {
        let process = Process::like("rabbitmq");
        process.queues[0].publish(job("killer-1", 1));
        process.queues[0].publish(job("killer-2", 1));
        process.queues[1].publish(job("healthy", 5_000));
        process.supervise(style, SECOND * 60, 50).await;
        assert_eq!(process.dead_letters(), ["killer-1", "killer-2"], "{style:?}");
        assert_eq!(process.queues[1].acked(), 1, "{style:?}");
    }
}

#[tokio::test]
async fn the_wait_for_a_killer_in_another_queue_names_that_queue() {
    for style in [Style::Consumer, Style::Stream] {
        let logs = Logs::default();
        let _logging = log_to(logs.clone());
        let process = Process::like("rabbitmq");
        process.queues[0].publish(job("killer", 1));
        process.supervise(style, SECOND * 60, 50).await;
        let text = logs.text();
        let waits = Vec::from_iter(
            text.lines().filter(|line| line.contains(r#"queue="second""#) && line.contains("is throttled:")),
        );
        assert!(!waits.is_empty(), "{style:?}: {text}");
        assert!(waits.iter().all(|line| line.starts_with("WARN") && line.contains("first")), "{waits:#?}");
    }
}

#[tokio::test]
async fn other_queues_wait_for_a_prime_suspect_in_a_loop_that_collects_a_batch() {
    let process = Process::like("rabbitmq");
    let [first, second] = &process.queues;
    first.publish(job("healthy", 0));
    first.publish(job("suspect", 0));
    for _ in 0..15 {
        let source = first.source();
        let healthy = source.receive().await.unwrap();
        let _suspect = source.receive().await.unwrap();
        source.release_with(vec![healthy.receipt]).await.unwrap();
        first.cut_connections();
    }
    let succeed = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let _neighbour = QueueConsumer::with_codec(second.source(), Raw, succeed).start().unwrap();
    let mut batches = first.source().deliveries().try_chunks(2);
    let collecting = tokio::spawn(async move { (batches.try_next().await.unwrap().unwrap(), batches) });
    while !collecting.is_finished() {
        process.clock.advance(SECOND).await;
    }
    let (batch, _batches) = collecting.await.unwrap();
    second.publish(job("other", 0));
    process.clock.advance(SECOND * 10).await;
    assert_eq!(second.acked(), 0);
    for delivery in batch {
        delivery.ack().await.unwrap();
    }
    process.clock.advance(SECOND).await;
    assert_eq!(second.acked(), 1);
}

#[tokio::test]
async fn a_long_job_beside_a_killer_is_not_dead_lettered() {
    let process = Process::like("rabbitmq");
    process.queues[0].publish(job("healthy", 300_000));
    process.queues[0].publish(job("killer", 1));
    process.supervise(Style::Consumer, SECOND * 400, 30).await;
    assert_eq!(process.dead_letters(), ["killer"]);
    assert_eq!(process.queues[0].acked(), 1);
}

#[tokio::test]
async fn a_message_that_only_waits_behind_killers_is_not_dead_lettered() {
    let process = Process::like("rabbitmq");
    let queue = &process.queues[0];
    queue.publish(job("killer", 1));
    queue.publish(job("healthy", 10));
    // The healthy message has already waited behind another killer.
    for _ in 0..12 {
        let source = queue.source();
        let killer = source.receive().await.unwrap();
        let _healthy = source.receive().await.unwrap();
        source.release_with(vec![killer.receipt]).await.unwrap();
        queue.cut_connections();
    }
    process.supervise(Style::Ordered, SECOND * 10, 30).await;
    assert_eq!(process.dead_letters(), ["killer"]);
    assert_eq!(queue.acked(), 1);
}

#[tokio::test]
async fn a_message_that_kills_the_function_for_keys_is_dead_lettered() {
    let process = Process::like("rabbitmq");
    process.queues[0].publish(job("killer", 1));
    process.queues[0].publish(job("healthy", 10));
    process.supervise(Style::FragileKeys, SECOND * 10, 25).await;
    assert_eq!(process.dead_letters(), ["killer"]);
    assert_eq!(process.queues[0].acked(), 1);
}

#[tokio::test]
async fn two_thousand_healthy_redelivered_messages_do_not_run_one_at_a_time() {
    for broker in ["rabbitmq", "sqs"] {
        for style in [Style::Consumer, Style::Stream] {
            let process = Process::like(broker);
            (0..2_000).for_each(|number| process.queues[0].publish(job(&format!("healthy-{number}"), 100)));
            process.lose(2_000, 11).await;
            // Four workers need 50 s, and one needs 200 s.
            process.supervise(style, SECOND * 60, 1).await;
            assert_eq!(process.queues[0].acked(), 2_000, "{broker} {style:?}");
        }
    }
}
