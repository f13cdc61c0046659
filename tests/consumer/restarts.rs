//! Retries that wait in the process, and continue in the next one.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use windlass::consumer::{RetryPolicy, StallReason};
use windlass::memory::Operation;
use windlass::source::DeadLetter;
use windlass::{ConsumerHandle, Error, ErrorKind, Message};

use super::ordered_streams::run_loop;
use crate::bench::secs;
use crate::workload::{Call, Consumer, HOUR, MINUTE, Workload, down, stall};

const BROKERS: [&str; 2] = ["rabbitmq", "kafka"];

/// The brokers that store such a retry in its message. Their keyed queues have none.
const IN_THE_MESSAGE: [&str; 5] = ["memory", "postgres", "sqlite", "redis", "bullmq"];

fn eight_retries() -> RetryPolicy {
    RetryPolicy::delays([secs(1); 8])
}

async fn keyed(like: &str) -> Workload {
    let work = Workload::like(like);
    work.memory.broker().create_keyed_queue("work", 1).await.unwrap();
    work
}

/// The id, the attempt and the time of each call.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<(u32, u32, Duration)>>>);

impl Calls {
    /// Returns a consumer for which the messages below `bad` always fail, and the others until their ninth attempt.
    fn consumer(&self, work: &Workload, bad: u32) -> Consumer {
        let calls = self.clone();
        let consumer = work.consumer(move |Call { number, attempt, at }| {
            calls.0.lock().unwrap().push((number, attempt, at));
            if number < bad || attempt < 9 { down() } else { Ok(()) }
        });
        consumer.retry_policy(eight_retries())
    }

    fn attempts(&self) -> Vec<(u32, u32)> {
        self.0.lock().unwrap().iter().map(|(number, attempt, _)| (*number, *attempt)).collect()
    }
}

fn nine_attempts_each(numbers: impl IntoIterator<Item = u32>) -> Vec<(u32, u32)> {
    numbers.into_iter().flat_map(|number| (1..=9).map(move |attempt| (number, attempt))).collect()
}

fn attempts_of_dead_letters(work: &Workload) -> Vec<u32> {
    work.queue.dead_letters().iter().map(|letter| DeadLetter::of(letter).unwrap().attempts).collect()
}

/// Runs `count` releases, each for `time`.
async fn deploy(work: &Workload, count: u32, time: Duration, consumer: impl Fn() -> Consumer) {
    for _ in 0..count {
        let consumer = consumer().start().unwrap();
        work.clock.advance(time).await;
        stop(work, consumer).await;
    }
}

async fn stop(work: &Workload, consumer: ConsumerHandle) {
    let (report, ()) = tokio::join!(consumer.stop(), work.clock.until_idle());
    assert!(report.error.is_none(), "{report:?}");
}

#[tokio::test]
async fn deploys_neither_keep_a_bad_message_alive_nor_cost_those_behind_it_a_retry() {
    for like in BROKERS {
        let (work, calls) = (keyed(like).await, Calls::default());
        work.publish_with_key("a", 6);
        deploy(&work, 3, secs(4), || calls.consumer(&work, 1)).await;
        assert_eq!(attempts_of_dead_letters(&work), [9], "{like}");
        deploy(&work, 10, secs(4), || calls.consumer(&work, 1)).await;
        assert_eq!((calls.attempts(), work.queue.acked()), (nine_attempts_each(0..6), 5), "{like}");
    }
}

#[tokio::test]
async fn the_default_policy_ends_after_a_day_with_two_deploys() {
    for like in BROKERS {
        let work = keyed(like).await;
        work.publish_with_key("a", 6);
        let consumer = || work.consumer(|call| if call.number == 0 { down() } else { Ok(()) });
        deploy(&work, 2, 12 * HOUR - MINUTE, consumer).await;
        assert_eq!(work.queue.dead_letters().len(), 0, "{like}");
        deploy(&work, 1, HOUR, consumer).await;
        assert_eq!((attempts_of_dead_letters(&work), work.calls()), (vec![63], 63 + 5), "{like}");
    }
}

#[tokio::test]
async fn a_crash_loop_runs_no_retry_early_and_the_stall_names_the_key() {
    for like in BROKERS {
        let (work, calls) = (keyed(like).await, Calls::default());
        work.publish_with_key("a", 2);
        let consumer = || calls.consumer(&work, 1).retry_policy(RetryPolicy::delays([HOUR; 2]));
        deploy(&work, 5, secs(4), consumer).await;
        let last = consumer().start().unwrap();
        work.clock.advance(5 * MINUTE).await;
        let stall = stall(&last).unwrap();
        assert!(
            stall.reason == StallReason::KeysBusy && stall.detail.contains(r#"the key "a""#),
            "{stall:?}"
        );
        work.clock.advance(HOUR).await;
        let calls = Vec::from_iter(calls.0.lock().unwrap().iter().map(|call| (call.1, call.2.as_secs())));
        assert_eq!(calls, [(1, 0), (2, 3_600)], "{like}");
    }
}

#[tokio::test]
async fn a_standby_continues_several_keys_when_the_active_replica_dies() {
    let (work, calls) = (keyed("rabbitmq").await, Calls::default());
    ["a", "b", "c"].into_iter().for_each(|key| work.publish_with_key(key, 1));
    let mut active = calls.consumer(&work, 3).start().unwrap();
    for _ in 0..3 {
        work.clock.advance(secs(1)).await;
        let standby = calls.consumer(&work, 3).start().unwrap();
        work.clock.advance(secs(2)).await;
        // The broker takes the messages back before the replica can store anything else.
        work.queue.cut_connections();
        stop(&work, std::mem::replace(&mut active, standby)).await;
    }
    work.clock.advance(secs(1)).await;
    assert_eq!((attempts_of_dead_letters(&work), work.calls()), (vec![9; 3], 27));
}

#[tokio::test]
async fn ordered_by_continues_on_a_plain_queue() {
    for like in ["rabbitmq", "amqp10", "kafka"].into_iter().chain(IN_THE_MESSAGE) {
        let (work, calls) = (Workload::like(like), Calls::default());
        work.publish(2);
        deploy(&work, 5, secs(4), || calls.consumer(&work, 1).ordered_by(|_| Some("a"))).await;
        assert_eq!(calls.attempts(), nine_attempts_each(0..2), "{like}");
    }
}

#[tokio::test]
async fn a_retry_that_is_stored_in_its_message_is_not_early_even_for_a_consumer_without_an_order() {
    for like in IN_THE_MESSAGE {
        let (work, calls) = (Workload::like(like), Calls::default());
        work.publish(1);
        let consumer = || calls.consumer(&work, 1).retry_policy(RetryPolicy::delays([HOUR; 2]));
        deploy(&work, 5, secs(4), || consumer().ordered_by(|_| Some("a"))).await;
        deploy(&work, 1, 3 * HOUR, consumer).await;
        let calls = Vec::from_iter(calls.0.lock().unwrap().iter().map(|call| (call.1, call.2.as_secs())));
        assert_eq!(calls, [(1, 0), (2, 3_600), (3, 7_200)], "{like}");
        let [letter] = &work.queue.dead_letters()[..] else { panic!("{like}") };
        assert_eq!(letter.headers().get("windlass-retry-at"), None, "{like}");
    }
}

#[tokio::test]
async fn a_copied_due_time_does_not_delay_a_new_message() {
    let (work, calls) = (Workload::like("postgres"), Calls::default());
    let in_2100 = 4_102_444_800_000_i64;
    work.queue.publish(work.message().with_header("windlass-retry-at", in_2100));
    deploy(&work, 1, Duration::from_millis(500), || calls.consumer(&work, 1).ordered_by(|_| Some("a"))).await;
    assert_eq!(calls.attempts(), [(0, 1)]);
}

#[tokio::test]
async fn a_retry_that_another_replica_returns_does_not_end_the_delay_of_its_key() {
    for like in IN_THE_MESSAGE.into_iter().chain(["rabbitmq"]) {
        let (work, calls) = (Workload::like(like), Calls::default());
        let consumer =
            || calls.consumer(&work, 2).retry_policy(RetryPolicy::delays([MINUTE])).ordered_by(|_| Some("a"));
        work.publish(1);
        deploy(&work, 1, secs(5), consumer).await;
        let other = work.queue.source();
        let _held = other.receive().await.unwrap();
        other.release().await.unwrap();
        let _running = consumer().start().unwrap();
        work.publish(1);
        work.clock.advance(secs(2)).await;
        other.close().await.unwrap();
        work.clock.advance(5 * MINUTE).await;
        let calls =
            Vec::from_iter(calls.0.lock().unwrap().iter().map(|call| (call.0, call.1, call.2.as_secs())));
        assert_eq!(calls, [(0, 1, 0), (1, 1, 5), (1, 2, 65), (0, 2, 65)], "{like}");
    }
}

#[tokio::test]
async fn a_retry_that_crashes_have_made_a_prime_suspect_runs_at_once() {
    for like in ["memory", "postgres", "sqlite", "bullmq", "rabbitmq"] {
        let work = Workload::like(like);
        work.publish(3);
        let consumer = || {
            let consumer =
                work.consumer(|call| if (call.number, call.attempt) == (0, 1) { down() } else { Ok(()) });
            consumer.ordered_by(|_| Some("a")).retry_policy(RetryPolicy::delays([HOUR]))
        };
        for _ in 0..15 {
            let killed = consumer().start().unwrap();
            work.clock.advance(secs(4)).await;
            work.queue.cut_connections();
            stop(&work, killed).await;
        }
        assert_eq!(work.calls(), 1, "{like}");
        deploy(&work, 1, secs(4), consumer).await;
        assert_eq!((work.calls(), work.queue.acked()), (4, 3), "{like}");
    }
}

#[tokio::test]
async fn a_loop_over_a_stream_continues() {
    for like in BROKERS {
        let (work, mut calls) = (keyed(like).await, Vec::new());
        work.publish_with_key("a", 2);
        for _ in 0..6 {
            let source = work.queue.source();
            let (made, running) = run_loop(Arc::clone(&source), 4, eight_retries(), |_, _| true);
            work.clock.advance(Duration::from_millis(3_950)).await;
            drop(running);
            work.clock.until_idle().await;
            source.close().await.unwrap();
            calls.append(&mut made.lock().unwrap());
        }
        assert_eq!(calls, nine_attempts_each(0..2), "{like}");
    }
}

#[tokio::test]
async fn a_call_that_fails_during_the_shutdown_counts() {
    for like in BROKERS {
        let work = keyed(like).await;
        work.publish_with_key("a", 1);
        for _ in 0..9 {
            let consumer = work.slow_consumer(secs(5), |_| down()).retry_policy(eight_retries());
            let consumer = consumer.start().unwrap();
            work.clock.advance(secs(4)).await;
            tokio::join!(consumer.stop(), work.clock.advance(secs(5)));
        }
        assert_eq!(attempts_of_dead_letters(&work), [9], "{like}");
    }
}

#[tokio::test]
async fn equal_messages_each_get_all_their_retries() {
    for like in BROKERS {
        let (work, calls) = (keyed(like).await, Calls::default());
        (0..3).for_each(|_| work.queue.publish(Message::new("").with_id("0").with_key("a")));
        deploy(&work, 7, secs(4), || calls.consumer(&work, 1)).await;
        assert_eq!(calls.attempts(), nine_attempts_each([0; 3]), "{like}");
    }
}

#[tokio::test]
async fn a_message_that_is_published_again_does_not_inherit_the_failures_of_a_removed_one() {
    for is_keyed in [true, false] {
        let work = if is_keyed { keyed("rabbitmq").await } else { Workload::like("rabbitmq") };
        let (message, calls) = (Message::new("").with_id("0").with_key("a"), Calls::default());
        work.queue.publish(message.clone());
        deploy(&work, 1, secs(4), || calls.consumer(&work, 1).ordered_by_key()).await;
        // Another client leaves the marker as it is.
        let other = work.queue.source();
        other.ack(other.receive().await.unwrap().receipt).await.unwrap();
        other.close().await.unwrap();

        // The new message is only prefetched at first, and so is a redelivered one at its first call.
        work.queue.publish(Message::new("").with_id("1").with_key("a"));
        work.queue.publish(message);
        let calls = Calls::default();
        deploy(&work, 5, secs(4), || calls.consumer(&work, 1).ordered_by_key()).await;
        assert_eq!(calls.attempts(), nine_attempts_each([1, 0]));
    }
}

#[tokio::test]
async fn a_retry_that_kafka_refuses_to_store_keeps_its_attempt_and_its_delay() {
    let (work, calls) = (Workload::like("kafka"), Calls::default());
    let refusal = Error::new(ErrorKind::Refused, "retry").with_transient(false);
    (0..8).for_each(|_| work.queue.fail_next(Operation::Retry, refusal.clone()));
    work.publish(1);
    deploy(&work, 4, Duration::from_millis(2_500), || calls.consumer(&work, 1)).await;
    let times = Vec::from_iter(calls.0.lock().unwrap().iter().map(|call| call.2.as_secs()));
    assert_eq!((calls.attempts(), times), (nine_attempts_each([0]), Vec::from_iter(0..9)));
}
