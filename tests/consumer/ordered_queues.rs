//! Consumers of queues that keep the order of each key: their warnings, their prefetch, and the imitation of RabbitMQ.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use windlass::codec::Raw;
use windlass::consumer::StallReason;
use windlass::handler::{BatchResult, CircuitBreaker, Forward};
use windlass::topology::{QueueSpec, Topology};
use windlass::{
    BatchConsumer, BatchContext, Broker, ConsumerHandle, Context, ErrorKind, HandlerError, Message, Queue,
    QueueConsumer,
};

use crate::bench::secs;
use crate::workload::{HOUR, MINUTE, Workload, down, endless, stall};

const STORED: [&str; 3] = ["postgres", "sqlite", "redis"];
const NO_KEYS: &str = "`Forward::send_with_key`";

/// Returns a workload whose queue is keyed, and the broker that has made it so.
async fn keyed(like: &str, max_per_key: usize) -> (Workload, Broker) {
    let work = Workload::like(like);
    let broker = work.memory.broker();
    broker.create_keyed_queue("work", max_per_key).await.unwrap();
    (work, broker)
}

/// Takes as many seconds as its payload says.
async fn job(seconds: u64, context: Context) -> Result<(), HandlerError> {
    context.clock().sleep(secs(seconds)).await;
    Ok(())
}

/// The messages of each key, in the order of their success.
#[derive(Clone, Default)]
struct Ledger(Arc<Mutex<BTreeMap<u32, Vec<u32>>>>);

impl Ledger {
    /// Fails once for the fifth message of each key.
    fn book(&self, number: u32, context: &Context) -> Result<(), HandlerError> {
        if number / 5 == 4 && context.attempt() == 1 {
            return down();
        }
        self.0.lock().unwrap().entry(number % 5).or_default().push(number);
        Ok(())
    }
}

#[tokio::test]
async fn a_replica_that_only_opens_the_source_keeps_the_order_through_retries() {
    for like in ["rabbitmq", "kafka", "postgres"] {
        for (workers, has_batches) in [(16, false), (1, false), (4, true)] {
            let (work, _) = keyed(like, 1).await;
            (0..100)
                .for_each(|number| work.queue.publish(Message::new(number.to_string()).with_key(number % 5)));
            let (ledger, source) = (Ledger::default(), work.memory.broker().source("work").await.unwrap());
            let booked = ledger.clone();
            let _consumer = if has_batches {
                let handle = move |numbers: Vec<u32>, batch: BatchContext| {
                    let results = numbers
                        .iter()
                        .zip(batch.contexts())
                        .map(|(number, context)| ledger.book(*number, context));
                    ready(BatchResult::Each(results.collect::<Vec<_>>()))
                };
                BatchConsumer::new(source, handle).max_concurrent(workers).start().unwrap()
            } else {
                let handle = move |number: u32, context: Context| ready(ledger.book(number, &context));
                QueueConsumer::new(source, handle).max_concurrent(workers).start().unwrap()
            };
            work.clock.advance(MINUTE).await;
            let expected = (0..5).map(|key| (key, (key..100).step_by(5).collect()));
            assert_eq!(*booked.0.lock().unwrap(), expected.collect(), "{like}, {workers} workers");
            assert_eq!(work.warnings(), [""; 0]);
        }
    }
}

#[tokio::test]
async fn a_plain_queue_lets_messages_with_the_same_key_pass_a_retry() {
    for like in ["rabbitmq", "kafka"] {
        let work = Workload::like(like);
        work.publish_with_key("a", 3);
        let _consumer = work.consumer(|call| if call.number == 0 { down() } else { Ok(()) }).start().unwrap();
        work.clock.until_idle().await;
        assert_eq!(work.queue.acked(), 2, "{like}");
    }
}

#[tokio::test]
async fn an_ordered_queue_warns_once_if_a_pipeline_has_no_keys() {
    const WORK: Queue<u64> = Queue::new("work");
    for like in ["postgres", "sqlite", "redis", "kafka", "rabbitmq"] {
        for has_key in [false, true] {
            let (work, broker) = keyed(like, 1).await;
            broker.create_queue("first").await.unwrap();
            let forward = move |number: u64, _: Context| async move {
                let forward = Forward::new();
                Ok::<_, HandlerError>(match has_key {
                    true => forward.send_with_key(&WORK, &0, number % 10),
                    false => forward.send(&WORK, &0),
                })
            };
            let first = QueueConsumer::new(
                broker.source("first").await.unwrap(),
                Forward::with(broker.clone(), forward),
            );
            let _first = first.start().unwrap();
            let second = QueueConsumer::new(broker.source("work").await.unwrap(), job).max_concurrent(16);
            let _second = second.retry_policy(endless()).start().unwrap();
            for number in 0..200 {
                broker.publish("first", number.to_string()).await.unwrap();
            }
            work.clock.advance(MINUTE).await;
            assert_eq!(work.queue.acked(), 200);
            let warnings = work.warnings();
            assert_eq!(warnings.len(), usize::from(!has_key), "{like}: {warnings:?}");
            assert!(warnings.iter().all(|line| line.contains(NO_KEYS) && line.contains(r#"queue="work""#)));
        }
    }
}

#[tokio::test]
async fn messages_without_a_key_cause_no_warning_beside_others_or_with_a_higher_limit() {
    for (max_per_key, with_key) in [(1, 1), (8, 0)] {
        let (work, _) = keyed("postgres", max_per_key).await;
        work.publish(9);
        work.publish_with_key("a", with_key);
        work.publish(100);
        let _consumer = work.consumer(|_| Ok(())).retry_policy(endless()).start().unwrap();
        work.clock.advance(MINUTE).await;
        assert_eq!(work.warnings(), [""; 0]);
    }
}

#[tokio::test]
async fn a_consumer_with_its_own_keys_needs_none_from_the_publisher() {
    let (work, broker) = keyed("rabbitmq", 1).await;
    (0..20).for_each(|_| work.queue.publish("0"));
    let consumer =
        QueueConsumer::new(broker.source("work").await.unwrap(), job).ordered_by_payload(|seconds| *seconds);
    let _consumer = consumer.retry_policy(endless()).start().unwrap();
    work.clock.advance(MINUTE).await;
    assert_eq!((work.queue.acked(), work.warnings()), (20, Vec::new()));
}

#[tokio::test]
async fn a_stream_warns_about_missing_keys_too() {
    let (work, _) = keyed("redis", 1).await;
    work.publish(20);
    let mut deliveries = work.queue.source().deliveries();
    for _ in 0..20 {
        deliveries.try_next().await.unwrap().unwrap().ack().await.unwrap();
    }
    assert_eq!(work.warnings_with(NO_KEYS).len(), 1);
}

async fn start_replica(broker: &Broker) -> ConsumerHandle {
    let consumer = QueueConsumer::new(broker.source("work").await.unwrap(), job);
    consumer.max_concurrent(4).ordered_by_key().retry_policy(endless()).start().unwrap()
}

#[tokio::test]
async fn ordered_by_key_keeps_no_keys_in_a_busy_replica_while_the_broker_keeps_the_order() {
    for (like, is_converted) in STORED.into_iter().flat_map(|like| [(like, false), (like, true)]) {
        let work = Workload::like(like);
        let broker = work.memory.broker();
        broker.convert_queue("work", (!is_converted).then_some(1)).await.unwrap();
        let _busy = start_replica(&broker).await;
        work.queue.publish(Message::new("0").with_key("first"));
        work.clock.advance(secs(1)).await;
        broker.convert_queue("work", Some(1)).await.unwrap();

        for (key, seconds) in [[0; 2_000].as_slice(), &[600; 4], &[0; 300]].concat().into_iter().enumerate() {
            work.queue.publish(Message::new(seconds.to_string()).with_key(key));
        }
        work.clock.advance(Duration::from_millis(1)).await;
        assert!(
            work.queue.acked() == 2_001 && work.queue.messages().len() < 300,
            "{like}: the replica has prefetched"
        );
        let _idle = [start_replica(&broker).await, start_replica(&broker).await];
        work.clock.advance(secs(2)).await;
        assert_eq!(work.queue.acked(), 2_301, "{like}, converted: {is_converted}");
    }
}

#[tokio::test]
async fn ordered_by_key_keeps_the_order_again_after_a_conversion_to_a_plain_queue() {
    let (work, broker) = keyed("postgres", 1).await;
    let next = Arc::new(AtomicU32::new(0));
    let expected = Arc::clone(&next);
    let consumer = work.slow_consumer(secs(1), move |call| {
        assert_eq!(call.number, expected.load(Relaxed));
        if call.attempt == 1 {
            return down();
        }
        expected.fetch_add(1, Relaxed);
        Ok(())
    });
    let _consumer = consumer.max_concurrent(4).ordered_by_key().retry_policy(endless()).start().unwrap();
    for limit in [Some(1), None, Some(1)] {
        broker.convert_queue("work", limit).await.unwrap();
        work.publish_with_key("a", 10);
        work.clock.advance(MINUTE).await;
    }
    assert_eq!((next.load(Relaxed), work.calls()), (30, 60));
}

#[tokio::test]
async fn ordered_by_key_warns_once_on_a_higher_limit() {
    for like in STORED {
        let (work, broker) = keyed(like, 8).await;
        (0..20).for_each(|_| work.queue.publish(Message::new("1").with_key("a")));
        let _replica = start_replica(&broker).await;
        work.clock.advance(MINUTE).await;
        let warnings = work.warnings();
        assert!(matches!(&warnings[..], [line] if line.contains("max_per_key=8")), "{like}: {warnings:?}");
    }
}

#[tokio::test]
async fn on_rabbitmq_one_replica_runs_the_keys_concurrently_while_the_others_stand_by() {
    let (work, broker) = keyed("rabbitmq", 1).await;
    let mut replicas = Vec::new();
    for _ in 0..3 {
        replicas.push(start_replica(&broker).await);
        work.clock.advance(secs(1)).await;
    }
    (0..80).for_each(|number| work.queue.publish(Message::new("1").with_key(number % 4)));
    work.clock.advance(Duration::from_millis(9_500)).await;
    tokio::join!(replicas[0].stop(), work.clock.advance(MINUTE));
    assert_eq!(Vec::from_iter(replicas.iter().map(|replica| replica.stats().acked)), [40, 40, 0]);
    assert_eq!(work.warnings(), [""; 0]);
}

#[tokio::test]
async fn on_rabbitmq_a_blocked_key_lets_others_pass_up_to_max_prefetch_and_is_then_reported() {
    let (work, broker) = keyed("rabbitmq", 1).await;
    let handle =
        async |_: Bytes, context: Context| if context.message().id() == "0" { down() } else { Ok(()) };
    let consumer = QueueConsumer::with_codec(broker.source("work").await.unwrap(), Raw, handle);
    let consumer = consumer.max_prefetch(100).max_prefetch_bytes(1).retry_policy(endless()).start().unwrap();
    for (waiting, acked) in [(99, 5), (10, 5)] {
        work.publish_with_key("blocked", waiting);
        work.publish_with_key("other", 5);
        work.clock.advance(3 * HOUR).await;
        assert_eq!((work.queue.acked(), consumer.stats().requeued), (acked, 0));
    }
    let stall = stall(&consumer).unwrap();
    assert!(
        stall.reason == StallReason::KeysBusy && stall.detail.contains(r#"the key "blocked""#),
        "{stall:?}"
    );
}

#[tokio::test]
async fn a_postponed_key_is_reported_once_it_fills_the_prefetch() {
    let (work, broker) = keyed("rabbitmq", 1).await;
    let handle = async |_: Bytes, _: Context| Err::<(), _>(HandlerError::later(secs(10)));
    let consumer = QueueConsumer::with_codec(broker.source("work").await.unwrap(), Raw, handle);
    let consumer = consumer.max_prefetch(100).retry_policy(endless()).start().unwrap();
    work.publish_with_key("postponed", 50);
    work.clock.advance(HOUR).await;
    assert_eq!(work.warnings(), [""; 0]);

    work.publish_with_key("postponed", 100);
    work.clock.advance(MINUTE).await;
    let stall = stall(&consumer).unwrap();
    assert!(
        stall.reason == StallReason::KeysBusy && stall.detail.contains(r#"the key "postponed""#),
        "{stall:?}"
    );
}

#[tokio::test]
async fn on_rabbitmq_a_prefetch_that_is_full_of_failing_keys_is_reported() {
    let (work, broker) = keyed("rabbitmq", 1).await;
    let handle = async |body: Bytes, _: Context| if body == "bad" { down() } else { Ok(()) };
    let consumer = QueueConsumer::with_codec(broker.source("work").await.unwrap(), Raw, handle);
    let consumer = consumer.max_concurrent(16).max_prefetch(20);
    let consumer = consumer.retry_policy(endless()).start().unwrap();
    for order in 0..20 {
        assert!(stall(&consumer).is_none());
        work.queue.publish(Message::new("good").with_key(format!("good-{order}")));
        work.clock.advance(secs(1)).await;
        work.queue.publish(Message::new("bad").with_key(format!("bad-{order}")));
        work.clock.advance(MINUTE).await;
    }
    let stall = stall(&consumer).unwrap();
    assert!(stall.reason == StallReason::KeysBusy && stall.detail.contains(r#"the key "bad-"#), "{stall:?}");
}

#[tokio::test]
async fn on_rabbitmq_and_kafka_max_per_key_is_refused_because_it_would_break_the_order() {
    for (like, is_refused) in [("rabbitmq", true), ("kafka", true), ("postgres", false)] {
        let (work, _) = keyed(like, 1).await;
        let error = work.consumer(|_| Ok(())).max_per_key(4, |_| Some("tenant")).start().err();
        let names_fix = |error: windlass::Error| {
            error.kind() == ErrorKind::Invalid && error.to_string().contains("remove `max_per_key`")
        };
        assert_eq!(error.map(names_fix), is_refused.then_some(true), "{like}");
    }
}

#[tokio::test]
async fn retries_in_place_leave_the_trial_of_an_open_circuit_to_a_new_message() {
    for (bad_keys, workers) in [(2, 1), (2, 16), (4, 16)] {
        let (work, broker) = keyed("rabbitmq", 1).await;
        let handle = async |body: Bytes, _: Context| if body == "bad" { down() } else { Ok(()) };
        let consumer = QueueConsumer::with_codec(broker.source("work").await.unwrap(), Raw, handle);
        let consumer = consumer.max_concurrent(workers).retry_policy(endless());
        let _consumer = consumer.circuit_breaker(CircuitBreaker::after_failures(5)).start().unwrap();
        (0..bad_keys * 3)
            .for_each(|number| work.queue.publish(Message::new("bad").with_key(number % bad_keys)));
        work.clock.advance(secs(20)).await;
        (0..25).for_each(|number| work.queue.publish(Message::new("good").with_key(100 + number % 5)));
        work.clock.advance(secs(20)).await;
        assert_eq!(work.queue.acked(), 25, "{bad_keys} bad keys, {workers} workers");
    }
}

/// Ends a delivery of each message without a settlement, as each deploy does on RabbitMQ.
async fn count_restarts(work: &Workload, broker: &Broker, restarts: u32) {
    for _ in 0..restarts {
        let source = broker.source("work").await.unwrap();
        let mut held = Vec::new();
        for _ in 0..work.queue.messages().len() {
            held.push(source.receive().await.unwrap());
        }
        work.queue.cut_connections();
        source.close().await.unwrap();
    }
}

#[tokio::test]
async fn on_rabbitmq_keys_that_time_out_hold_up_the_others_only_briefly_after_many_deploys() {
    for (keys, timeout, deploys) in [(8, 10, 11), (8, 10, 16), (3, 30, 16)] {
        let (work, broker) = keyed("rabbitmq", 1).await;
        (0..keys).for_each(|key| work.queue.publish(Message::new("3600").with_key(key)));
        count_restarts(&work, &broker, deploys).await;
        (100..120).for_each(|key| work.queue.publish(Message::new("0").with_key(key)));
        let consumer = QueueConsumer::new(broker.source("work").await.unwrap(), job).max_concurrent(16);
        let _consumer = consumer.timeout(secs(timeout)).retry_policy(endless()).start().unwrap();
        work.clock.advance(secs(11)).await;
        assert_eq!(work.queue.acked(), 20, "{keys} keys after {deploys} deploys");
    }
}

#[tokio::test]
async fn on_rabbitmq_the_log_names_the_suspects_that_start_after_a_blocked_key_has_used_up_the_isolation() {
    let (work, broker) = keyed("rabbitmq", 1).await;
    work.queue.publish(Message::new("3600").with_id("blocked").with_key("a"));
    work.queue.publish(Message::new("0").with_id("poison").with_key("b"));
    count_restarts(&work, &broker, 11).await;
    let _replica = start_replica(&broker).await;
    work.clock.advance(secs(11)).await;
    let log = work.logs.text();
    let (before, after) = log.split_once("a crash from now on may be caused by any message").expect(&log);
    assert!(before.contains(r#"id="blocked""#) && !after.contains(r#"id="blocked""#), "{log}");
    assert!(
        log.lines().any(|line| line.contains("starts beside others") && line.contains(r#"id="poison""#)),
        "{log}"
    );
    assert_eq!(work.warnings_with("possible poison message").len(), 1, "{log}");
}

#[tokio::test]
async fn on_rabbitmq_neither_a_consumer_nor_a_stream_dead_letters_a_message_for_its_deploys() {
    for is_stream in [false, true] {
        let (work, broker) = keyed("rabbitmq", 1).await;
        work.queue.publish(Message::new("0").with_key("a"));
        count_restarts(&work, &broker, 30).await;
        if is_stream {
            let mut deliveries = broker.source("work").await.unwrap().deliveries();
            deliveries.try_next().await.unwrap().unwrap().ack().await.unwrap();
        } else {
            let _replica = start_replica(&broker).await;
            work.clock.advance(MINUTE).await;
        }
        assert_eq!((work.queue.acked(), work.queue.dead_letters().len()), (1, 0));
        assert_eq!(work.warnings_with("`WINDLASS_POISON_IDS`").len(), 1);
    }
}

#[tokio::test]
async fn the_imitation_of_rabbitmq_refuses_a_queue_that_would_not_keep_the_order() {
    let work = Workload::like("rabbitmq");
    let broker = work.memory.broker();
    broker.create_queue("plain").await.unwrap();
    let single = QueueSpec::quorum("single").delivery_limit(20).argument("x-single-active-consumer", true);
    broker.declare(&Topology::new().queue(single)).await.unwrap();
    for (queue, cause) in [("plain", "no single active consumer"), ("single", "`x-delivery-limit`")] {
        let error = broker.create_keyed_queue(queue, 1).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(cause), "{error}");
    }
}
