//! The log and the handle agree on each kind of trouble.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use windlass::clock::Clock;
use windlass::codec::Raw;
use windlass::consumer::{Progress, RetryPolicy, StallReason, header_key};
use windlass::handler::CircuitBreaker;
use windlass::memory::Operation;
use windlass::source::Nack;
use windlass::{BatchConsumer, BatchContext, Context, Error, ErrorKind, HandlerError, QueueConsumer};

use crate::bench::secs;
use crate::support::short_retries;
use crate::workload::{ERROR, HOUR, MINUTE, Workload, down, endless, for_two_hours, stall};

#[tokio::test]
async fn a_job_that_keeps_failing_among_good_ones_is_named_at_growing_intervals() {
    let workload = Workload::like("rabbitmq");
    let consumer =
        workload.consumer(|call| if call.number == 0 && call.attempt < 50 { down() } else { Ok(()) });
    let consumer = consumer.retry_policy(endless()).start().unwrap();
    let mut times = Vec::new();
    for step in 1..=150 {
        workload.traffic(secs(10), secs(10)).await;
        times.resize(workload.warnings().len(), step * 10);
        assert_eq!(stall(&consumer), None);
    }
    assert_eq!(workload.queue.acked(), 150);
    let warnings = workload.warnings();
    assert!(warnings.iter().all(|line| line.contains(r#"id="0""#) && line.contains(ERROR)), "{warnings:#?}");
    let intervals = Vec::from_iter(times.windows(2).map(|pair| pair[1] - pair[0]));
    assert!(times[0] <= 20 && intervals.len() >= 3 && intervals.is_sorted_by(|a, b| a < b), "{times:?}");
}

#[tokio::test]
async fn a_message_that_has_failed_for_a_day_does_not_hide_the_next_one() {
    let workload = Workload::like("postgres");
    let _consumer = workload.consumer(|_| down()).retry_policy(endless()).start().unwrap();
    workload.publish(1);
    workload.clock.advance(crate::support::sized(2, 24) * HOUR).await;
    workload.publish(1);
    workload.clock.advance(MINUTE).await;
    assert_eq!(workload.warnings_with(r#"id="1""#).len(), 1, "{:#?}", workload.warnings());
}

#[tokio::test]
async fn one_or_two_bad_messages_on_a_quiet_queue_are_no_stall() {
    for broker in ["rabbitmq", "sqs"] {
        for (policy, messages) in [(for_two_hours(), 1), (endless(), 1), (endless(), 2)] {
            let workload = Workload::like(broker);
            let consumer = workload.consumer(|_| down()).retry_policy(policy).start().unwrap();
            workload.publish(messages);
            for _ in 0..60 {
                workload.clock.advance(secs(20)).await;
                assert_eq!(stall(&consumer), None, "{broker}");
            }
            let warnings = workload.warnings();
            assert!(
                !warnings.is_empty() && warnings.iter().all(|line| line.contains("keeps failing")),
                "{warnings:#?}"
            );
        }
    }
}

#[tokio::test]
async fn a_stall_by_failures_ends_when_they_do_not_go_on() {
    let workload = Workload::like("rabbitmq");
    let consumer = workload.consumer(|_| down()).retry_policy(short_retries()).start().unwrap();
    workload.traffic(secs(10), MINUTE).await;
    assert!(stall(&consumer).is_some());
    workload.clock.advance(2 * MINUTE).await;
    assert_eq!((consumer.progress(), workload.logs.count("no longer stalled")), (Progress::Idle, 1));
}

#[tokio::test]
async fn a_brief_fault_is_no_stall_although_another_replica_gets_the_retries() {
    let workload = Workload::like("postgres");
    workload.publish(10);
    let policy = RetryPolicy::delays([secs(1), 10 * MINUTE]);
    let consumer = workload.consumer(|_| down()).retry_policy(policy).start().unwrap();
    workload.clock.advance(5 * MINUTE).await;
    assert_eq!((consumer.progress(), workload.calls(), workload.warnings()), (Progress::Idle, 20, vec![]));
}

#[tokio::test]
async fn calls_that_all_hang_until_their_timeout_are_a_stall() {
    let workload = Workload::like("rabbitmq");
    workload.publish(100);
    let consumer = workload.slow_consumer(HOUR, |_| Ok(())).timeout(5 * MINUTE);
    let consumer = consumer.retry_policy(for_two_hours()).start().unwrap();
    workload.clock.advance(5 * MINUTE).await;
    assert_eq!(workload.warnings_with("timeout").len(), 1, "{:?}", workload.warnings());
    workload.clock.advance(10 * MINUTE).await;
    for _ in 0..20 {
        workload.clock.advance(MINUTE).await;
        assert!(stall(&consumer).unwrap().detail.contains("last error: timeout"));
    }
}

#[tokio::test]
async fn a_failing_key_that_fills_the_prefetch_is_named_with_its_error() {
    for (broker, workers) in [("rabbitmq", 1), ("kafka", 16)] {
        let workload = Workload::like(broker);
        workload.publish_with_key("account-7", 50);
        workload.publish_with_key("account-8", 50);
        let consumer = workload.consumer(|call| if call.number == 0 { down() } else { Ok(()) });
        let consumer = consumer.max_concurrent(workers).max_prefetch(20).ordered_by_key();
        let consumer = consumer.retry_policy(endless()).start().unwrap();
        let names_both = |text: &str| text.contains("account-7") && text.contains(ERROR);
        // This includes a release of the waiting messages.
        for _ in 0..20 {
            workload.clock.advance(MINUTE).await;
            let stall = stall(&consumer).unwrap();
            assert!(stall.reason == StallReason::KeysBusy && names_both(&stall.detail), "{broker}: {stall}");
            let lines = workload.warnings_with("keys_busy");
            assert!(matches!(&*lines, [line] if names_both(line)), "{broker}: {lines:#?}");
        }
    }
}

#[tokio::test]
async fn the_key_from_a_function_is_named_too_and_other_keys_that_finish_end_the_stall() {
    let workload = Workload::like("postgres");
    let publish = |tenant: &str| workload.queue.publish(workload.message().with_header("tenant", tenant));
    let consumer = workload.consumer(|call| if call.number == 0 { down() } else { Ok(()) });
    let consumer = consumer.ordered_by(header_key("tenant"));
    let consumer = consumer.retry_policy(for_two_hours()).start().unwrap();
    ["acme", "acme"].into_iter().for_each(publish);
    workload.clock.advance(MINUTE).await;
    assert!(
        stall(&consumer).unwrap().detail.contains(r#"the failing message "0" is blocking the key "acme""#)
    );
    publish("other");
    workload.clock.advance(secs(10)).await;
    assert_eq!(stall(&consumer), None);
}

#[tokio::test]
async fn a_call_within_its_timeout_is_no_stall_and_the_warning_without_one_advises_it() {
    for timeout in [Some(20 * MINUTE), None] {
        let workload = Workload::like("rabbitmq");
        workload.publish(10);
        let consumer = workload.slow_consumer(10 * MINUTE, |_| Ok(()));
        let consumer = if let Some(timeout) = timeout { consumer.timeout(timeout) } else { consumer };
        let consumer = consumer.start().unwrap();
        let mut stalled = 0;
        for _ in 0..60 {
            workload.clock.advance(MINUTE).await;
            stalled += u32::from(stall(&consumer).is_some());
        }
        let warnings = workload.warnings();
        assert_eq!((stalled, warnings.is_empty()), if timeout.is_some() { (0, true) } else { (54, false) });
        assert!(warnings.iter().all(|line| line.contains("set a `timeout`")), "{warnings:#?}");
        workload.clock.advance(2 * MINUTE).await;
        assert!(consumer.liveness(MINUTE).is_err() && consumer.liveness(3 * MINUTE).is_ok());
    }
}

#[tokio::test]
async fn postponed_messages_are_isolated_without_a_warning_where_only_deliveries_are_counted() {
    let workload = Workload::like("sqs");
    workload.publish(50);
    let later =
        |call: crate::workload::Call| if call.at < HOUR { Err(HandlerError::later(MINUTE)) } else { Ok(()) };
    let _replicas = [(); 3].map(|()| workload.consumer(later).start().unwrap());
    workload.clock.advance(HOUR + 2 * MINUTE).await;
    assert_eq!((workload.queue.acked(), workload.warnings()), (50, vec![]));
    assert_ne!(workload.logs.count("INFO message=a possible poison message is about to run"), 0);
}

#[tokio::test]
async fn a_circuit_that_stays_open_keeps_its_reason_and_names_its_error() {
    let workload = Workload::like("rabbitmq");
    workload.publish(100);
    let consumer = workload.slow_consumer(secs(20), |_| down()).timeout(MINUTE).retry_policy(for_two_hours());
    let consumer = consumer.circuit_breaker(CircuitBreaker::after_failures(3)).start().unwrap();
    workload.clock.advance(MINUTE).await;
    for _ in 0..100 {
        workload.clock.advance(secs(7)).await;
        let stall = stall(&consumer).unwrap();
        assert!(stall.reason == StallReason::CircuitOpen && stall.detail.contains(ERROR), "{stall}");
    }
    assert_eq!((workload.warnings_with("circuit_open").len(), workload.logs.count("no longer")), (1, 0));
}

#[tokio::test]
async fn a_trouble_that_comes_and_goes_is_logged_late_if_it_then_lasts() {
    let workload = Workload::like("postgres");
    let (ready, readiness) = tokio::sync::watch::channel(true);
    let _consumer = workload.consumer(|_| Ok(())).readiness(readiness).start().unwrap();
    let start = workload.clock.now();
    for is_ready in [false, true].repeat(50).into_iter().chain([false]) {
        ready.send_replace(is_ready);
        workload.clock.advance(secs(1)).await;
    }
    assert_eq!((workload.warnings().len(), workload.logs.count("no longer paused")), (5, 5));
    workload.clock.advance(start + 10 * MINUTE - workload.clock.now()).await;
    assert_eq!(workload.warnings_with("not_ready").len(), 6);
    workload.clock.advance(HOUR).await;
    assert_eq!(workload.warnings().len(), 6);
}

#[tokio::test]
async fn the_nacks_of_a_loop_log_a_dead_letter_and_a_message_that_keeps_failing() {
    let workload = Workload::like("postgres");
    workload.publish(1);
    let mut deliveries = workload.queue.source().deliveries();
    for _ in 0..5 {
        let delivery = deliveries.try_next().await.unwrap().unwrap();
        delivery.nack(Nack::retry_after(Duration::from_millis(1), "no_stock")).await.unwrap();
        workload.clock.advance(secs(1)).await;
    }
    deliveries.try_next().await.unwrap().unwrap().nack(Nack::dead_letter("gave_up")).await.unwrap();
    assert_eq!(workload.warnings_with("no_stock").len(), 1);
    assert_eq!(
        workload
            .logs
            .count(r#"ERROR message=a message was dead-lettered queue="work" dead_letter_queue="work.dlq" id="0" attempt=6 cause=gave_up"#),
        1
    );
}

#[tokio::test]
async fn long_jobs_that_run_well_after_a_fault_are_no_stall() {
    for (is_ordered, outage) in [(false, 2 * MINUTE), (true, 2 * MINUTE), (true, secs(1))] {
        let workload = Workload::like("postgres");
        workload.publish_with_key("account-7", 20);
        let back_at = workload.clock.now() + outage;
        let job = move |_: Bytes, context: Context| async move {
            if context.clock().now() < back_at {
                return down();
            }
            context.clock().sleep(10 * MINUTE).await;
            Ok(())
        };
        let consumer = QueueConsumer::with_codec(workload.queue.source(), Raw, job).max_concurrent(4);
        let consumer = if is_ordered { consumer.ordered_by_key() } else { consumer }.timeout(20 * MINUTE);
        let consumer = consumer.retry_policy(RetryPolicy::delays([secs(5); 50])).start().unwrap();
        workload.clock.advance(outage).await;
        assert_eq!(stall(&consumer).is_some(), outage > MINUTE);
        for _ in 0..15 {
            workload.clock.advance(MINUTE).await;
            assert_eq!(stall(&consumer), None, "{is_ordered}, {outage:?}");
        }
        assert_eq!(workload.warnings().is_empty(), outage < MINUTE, "{:?}", workload.warnings());
    }
}

#[tokio::test]
async fn failures_that_have_ended_as_dead_letters_become_no_stall_afterwards() {
    let workload = Workload::like("postgres");
    let _consumer = workload.consumer(|_| down()).retry_policy(short_retries()).start().unwrap();
    workload.traffic(secs(10), secs(30)).await;
    workload.clock.advance(5 * MINUTE).await;
    assert_eq!((workload.queue.dead_letters().len(), workload.warnings()), (3, vec![]));
}

#[tokio::test]
async fn the_first_failure_of_a_message_that_other_replicas_have_postponed_is_no_warning() {
    let workload = Workload::like("sqs");
    workload.publish(1);
    for _ in 0..8 {
        let replica = workload.consumer(|_| Err(HandlerError::later(MINUTE))).start().unwrap();
        workload.clock.advance(secs(30)).await;
        replica.stop().await;
        workload.clock.advance(secs(30)).await;
    }
    let consumer = workload.consumer(|call| if call.at < 9 * MINUTE { down() } else { Ok(()) });
    let _consumer = consumer.retry_policy(for_two_hours()).start().unwrap();
    workload.clock.advance(10 * MINUTE).await;
    assert_eq!((workload.logs.count("attempt=9 delay="), workload.queue.acked()), (1, 1));
    assert_eq!(workload.warnings(), [""; 0]);
}

#[tokio::test]
async fn a_lasting_fault_of_the_broker_is_logged_although_brief_ones_have_used_up_the_limit() {
    let workload = Workload::like("postgres");
    let fail = |text| {
        workload
            .queue
            .fail_next(Operation::Receive, Error::new(ErrorKind::Refused, "receive").with_message(text))
    };
    let _consumer = workload.consumer(|_| Ok(())).start().unwrap();
    for _ in 0..10 {
        fail("brief");
        workload.traffic(secs(1), secs(2)).await;
    }
    (0..1_000).for_each(|_| fail("lasting"));
    workload.traffic(MINUTE, 11 * MINUTE).await;
    let lines = workload.warnings_with("cannot receive messages");
    assert!(lines.len() == 6 && lines[5].contains("lasting"), "{lines:#?}");
}

#[tokio::test]
async fn the_retries_for_one_dead_tenant_are_no_stall_between_healthy_messages() {
    let workload = Workload::like("postgres");
    let consumer = workload.consumer(|call| if call.number % 2 == 1 { down() } else { Ok(()) });
    let consumer = consumer.retry_policy(for_two_hours()).start().unwrap();
    workload.traffic(MINUTE, 11 * MINUTE).await;
    for _ in 0..60 {
        workload.clock.advance(MINUTE).await;
        assert_eq!(stall(&consumer), None);
    }
    assert!(
        workload.warnings().iter().all(|line| line.contains("keeps failing")),
        "{:#?}",
        workload.warnings()
    );
}

#[tokio::test]
async fn a_key_that_blocks_a_keyed_queue_is_a_stall_once_messages_wait_behind_it() {
    for (time, expected) in [(Duration::ZERO, ERROR), (HOUR, "set a `timeout`")] {
        let workload = Workload::like("postgres");
        workload.memory.broker().convert_queue("work", Some(1)).await.unwrap();
        let consumer = workload.slow_consumer(time, |_| down()).max_concurrent(8).ordered_by_key();
        let consumer = consumer.retry_policy(for_two_hours()).start().unwrap();
        workload.publish_with_key("account-7", 1);
        workload.clock.advance(2 * MINUTE).await;
        assert_eq!(stall(&consumer), None);
        workload.publish_with_key("account-7", 5);
        for _ in 0..20 {
            workload.clock.advance(MINUTE).await;
            let stall = stall(&consumer).unwrap();
            assert!(stall.reason == StallReason::KeysBusy && stall.detail.contains(expected), "{stall}");
            assert!(!time.is_zero() || stall.detail.contains("account-7"), "{stall}");
        }
        assert_eq!(workload.warnings_with("keys_busy").len(), 1, "{:#?}", workload.warnings());
    }
}

#[tokio::test]
async fn a_blocked_key_is_a_stall_on_each_kind_of_keyed_queue() {
    for broker in ["postgres", "rabbitmq", "kafka"] {
        let workload = Workload::like(broker);
        let memory = workload.memory.broker();
        memory.create_keyed_queue("keyed", 1).await.unwrap();
        for _ in 0..2 {
            memory.publish("keyed", workload.message().with_key("account-7")).await.unwrap();
        }
        let source = memory.source("keyed").await.unwrap();
        let consumer =
            QueueConsumer::with_codec(source, Raw, async |_: Bytes, _: Context| down()).start().unwrap();
        workload.clock.advance(MINUTE).await;
        let stall = stall(&consumer).expect(broker);
        assert!(
            stall.reason == StallReason::KeysBusy && stall.detail.contains("account-7"),
            "{broker}: {stall}"
        );
    }
}

#[tokio::test]
async fn the_wait_in_a_backlog_does_not_make_a_second_failure_worth_a_warning() {
    let workload = Workload::like("rabbitmq");
    workload.publish(30);
    let job =
        |call: crate::workload::Call| if call.number == 0 && call.attempt < 3 { down() } else { Ok(()) };
    let _consumer = workload.slow_consumer(secs(5), job).retry_policy(for_two_hours()).start().unwrap();
    workload.clock.advance(5 * MINUTE).await;
    assert_eq!((workload.queue.acked(), workload.warnings()), (30, vec![]));
}

#[tokio::test]
async fn one_batch_is_a_stall_if_all_its_messages_keep_failing_and_not_for_one_bad_row() {
    for (bad_rows, is_stalled) in [(1, false), (20, true)] {
        let workload = Workload::like("postgres");
        let insert = async |rows: Vec<Bytes>, _: BatchContext| {
            if rows.contains(&"bad".into()) { down() } else { Ok(()) }
        };
        let consumer = BatchConsumer::with_codec(workload.queue.source(), Raw, insert);
        let consumer = consumer.retry_policy(for_two_hours()).start().unwrap();
        workload.traffic(secs(1), secs(1)).await;
        (0..20).for_each(|row| workload.queue.publish(if row < bad_rows { "bad" } else { "good" }));
        workload.clock.advance(MINUTE).await;
        assert_eq!(stall(&consumer).is_some(), is_stalled);
    }
}
