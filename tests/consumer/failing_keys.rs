//! An ordered consumer in which thousands of keys fail.

use windlass::ConsumerHandle;

use crate::bench::secs;
use crate::workload::{Consumer, MINUTE, Workload, down, stall};

/// Publishes 6,000 messages with a key each. Every second one always fails.
fn start(work: &Workload, limit: impl FnOnce(Consumer) -> Consumer) -> ConsumerHandle {
    work.publish(6_000);
    let consumer = work.consumer(|call| if call.number % 2 == 0 { down() } else { Ok(()) });
    limit(consumer.ordered_by(|message| Some(message.id().to_owned()))).start().unwrap()
}

#[tokio::test]
async fn all_healthy_keys_pass_the_retries() {
    for broker in ["rabbitmq", "amqp10", "kafka", "nats", "postgres", "sqlite", "redis", "bullmq", "sqs"] {
        let work = Workload::like(broker);
        let _consumer = start(&work, |consumer| consumer);
        work.clock.advance(secs(1) / 2).await;
        assert_eq!(work.queue.acked(), 3_000, "{broker}");
    }
}

#[tokio::test]
async fn they_also_pass_the_messages_behind_the_retries() {
    for (broker, failing_keys) in [("postgres", 1), ("postgres", 3_000), ("kafka", 3_000), ("rabbitmq", 10)] {
        let work = Workload::like(broker);
        work.publish(7_000);
        let key = move |number: u32| if number < 6_000 { number % failing_keys } else { number };
        let consumer =
            work.slow_consumer(secs(1) / 1_000, |call| if call.number < 6_000 { down() } else { Ok(()) });
        let consumer =
            consumer.ordered_by(move |message| Some(key(message.id().parse().unwrap()).to_string()));
        let _consumer = consumer.max_concurrent(16).start().unwrap();
        work.clock.advance(secs(3)).await;
        assert_eq!(work.queue.acked(), 1_000, "{broker}, {failing_keys}");
    }
}

#[tokio::test]
async fn the_stall_names_the_limit_that_the_retries_have_filled() {
    type Limit = fn(Consumer) -> Consumer;
    let limits: [(Limit, _, _); 2] = [
        (|consumer| consumer.max_prefetch_bytes(100 << 10), "have filled `max_prefetch_bytes`;", 2_116),
        (|consumer| consumer.max_prefetch(100), "have filled `max_prefetch`;", 116),
    ];
    for (limit, text, most) in limits {
        let work = Workload::like("postgres");
        let consumer = start(&work, limit);
        work.clock.advance(2 * MINUTE).await;
        assert!(consumer.in_flight() <= most, "{}", consumer.in_flight());
        let detail = stall(&consumer).unwrap().detail;
        let keys = format!("{} keys are waiting for a retry", consumer.in_flight());
        assert!(detail.contains(&keys) && detail.contains(text), "{detail}");
    }
}
