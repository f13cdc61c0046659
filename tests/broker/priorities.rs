//! Priorities in memory, also while it imitates another broker, and the caveats of the tools.

use std::time::Duration;

use windlass::broker::Once;
use windlass::clock::ControlledClock;
use windlass::dead_letters::DeadLetters;
use windlass::json_lines::Import;
use windlass::memory::MemoryBroker;
use windlass::overview::Overview;
use windlass::source::{Cause, DeadLetter};
use windlass::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};
use windlass::transfer::Transfer;
use windlass::{Broker, ErrorKind, Message};

use crate::support::cases::cases;
use crate::support::priority_cases::{Backlog, jobs_of, keyed_priority_tests, priority_tests};
use crate::support::{Logs, log_to, receive};

const WITH_PRIORITIES: [&str; 6] = ["memory", "postgres", "sqlite", "rabbitmq", "amqp10", "bullmq"];
const WITHOUT_PRIORITIES: [&str; 4] = ["kafka", "nats", "redis", "sqs"];

const CAVEAT: &str = "urgent messages will not be delivered first";

fn like(broker: &str) -> Broker {
    MemoryBroker::new().like(broker).unwrap().broker()
}

fn job(id: &str, priority: Option<u8>) -> Message {
    priority.into_iter().fold(Message::new("null").with_id(id), Message::with_priority)
}

async fn ids(broker: &Broker, queue: &str) -> Vec<String> {
    broker.browse(queue, 10).await.unwrap().iter().map(|message| message.id().to_owned()).collect()
}

priority_tests!(async { MemoryBroker::new().broker() });

mod keyed {
    use super::*;

    keyed_priority_tests!(async { MemoryBroker::new().broker() });
}

mod own_order {
    use super::*;

    cases! {
        priority_cases,
        tokio::test,
        [
            all_levels_are_listed_and_delivered_in_their_order: async { MemoryBroker::new().broker() },
            dead_letters_do_not_sort_whatever_their_queue_is_called: async { MemoryBroker::new().broker() },
            a_redrive_reaches_each_dead_letter_once_while_urgent_ones_fail_again: async { MemoryBroker::new().broker() },
        ]
    }
}

mod like_rabbitmq {
    use super::*;

    priority_tests!(async { like("rabbitmq") });
}

#[tokio::test]
async fn each_imitation_obeys_or_refuses_a_priority_and_refuses_an_invalid_one() {
    for name in WITH_PRIORITIES.into_iter().chain(WITHOUT_PRIORITIES) {
        let broker = like(name);
        broker.create_queue("jobs").await.unwrap();
        for invalid in ["high", "256", "-1", "1.5", ""] {
            let message = Message::new("").with_header("windlass-priority", invalid);
            let error = broker.publish("jobs", message).await.unwrap_err();
            assert!(
                error.kind() == ErrorKind::Invalid && error.to_string().contains("0 to 255"),
                "{name}: {error}"
            );
        }
        broker.publish("jobs", job("plain", Some(0))).await.unwrap();
        let published = broker.publish("jobs", job("urgent", Some(9))).await;
        if WITH_PRIORITIES.contains(&name) {
            published.unwrap();
            assert_eq!(ids(&broker, "jobs").await, ["urgent", "plain"], "{name}");
        } else {
            let error = published.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{name}");
            assert!(error.to_string().contains("a separate queue"), "{name}: {error}");
            assert_eq!(ids(&broker, "jobs").await, ["plain"], "{name}");
        }
    }
}

#[tokio::test]
async fn a_classic_queue_sorts_up_to_its_maximum_and_refuses_a_direct_publish_beyond_it() {
    let topology = Topology::new()
        .exchange(ExchangeSpec::fanout("all"))
        .queue(QueueSpec::classic("unsorted"))
        .queue(QueueSpec::classic("sorted").max_priority(5))
        .binding(BindingSpec::queue("unsorted", "all", ""))
        .binding(BindingSpec::queue("sorted", "all", ""));
    for broker in [like("memory"), like("rabbitmq")] {
        broker.declare(&topology).await.unwrap();
        for (queue, priority, text) in
            [("unsorted", 1, "without `x-max-priority`"), ("sorted", 6, "at most 5")]
        {
            let message = || job("refused", Some(priority));
            let once = Once::new("key", Duration::from_secs(1));
            for error in [
                broker.publish(queue, message()).await.unwrap_err(),
                broker.publish_after(queue, message(), Duration::from_secs(1)).await.unwrap_err(),
            ] {
                assert!(
                    error.kind() == ErrorKind::Unsupported && error.to_string().contains(text),
                    "{error}"
                );
            }
            assert_eq!(
                broker.publish_once(queue, message(), once).await.unwrap_err().kind(),
                ErrorKind::Unsupported
            );
        }
        for (id, priority) in [("none", None), ("1", Some(1)), ("5", Some(5)), ("9", Some(9))] {
            broker.publish_to("all", "", job(id, priority)).await.unwrap();
        }
        assert_eq!(ids(&broker, "unsorted").await, ["none", "1", "5", "9"]);
        assert_eq!(ids(&broker, "sorted").await, ["5", "9", "1", "none"]);
    }
}

#[tokio::test]
async fn a_quorum_queue_has_32_levels_and_counts_no_priority_as_4() {
    let (declared, created) = (like("memory"), like("rabbitmq"));
    declared.declare(&Topology::new().queue(QueueSpec::quorum("jobs"))).await.unwrap();
    created.create_queue("jobs").await.unwrap();
    for broker in [declared, created] {
        for (id, priority) in
            [("3", Some(3)), ("none", None), ("4", Some(4)), ("5", Some(5)), ("31", Some(31))]
        {
            broker.publish("jobs", job(id, priority).as_sent()).await.unwrap();
        }
        for priority in [1, 2, 3, 4, 32] {
            let error = broker.publish("jobs", job("refused", Some(priority))).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported);
        }
        assert_eq!(ids(&broker, "jobs").await, ["31", "5", "none", "4", "3"]);
    }
}

#[tokio::test]
async fn a_low_priority_from_another_broker_is_passed_on_to_a_quorum_queue() {
    let (database, rabbit) = (like("postgres"), like("rabbitmq"));
    let (from, to) = (Backlog::new(&database).await, Backlog::new(&rabbit).await);
    from.publish(&[("low", Some(2))]).await;
    let received = receive(&database.source(&from.queue).await.unwrap()).await.message;
    rabbit.publish(&to.queue, received).await.unwrap();
    to.drain(&[("low", Some(2))]).await;
}

#[tokio::test(start_paused = true)]
async fn urgent_messages_overtake_a_grown_prefetch() {
    for (slow, urgent) in [(1, 1), (80, 1), (80, 200), (300, 1)] {
        let first = Backlog::new(&like("rabbitmq")).await.jobs_before_urgent_ones(slow, urgent).await;
        assert!(first <= 80, "{first} before {urgent} after {slow}");
    }
}

#[tokio::test]
async fn the_messages_of_a_test_take_the_order_of_a_later_declaration() {
    let memory = MemoryBroker::new();
    let jobs = memory.queue("jobs");
    jobs.publish(job("plain", None));
    jobs.publish(job("urgent", Some(9)));
    assert_eq!(jobs.messages()[0].id(), "urgent");
    memory.broker().declare(&Topology::new().queue(QueueSpec::classic("jobs"))).await.unwrap();
    assert_eq!(jobs.messages()[0].id(), "plain");
}

#[tokio::test]
async fn each_subscriber_of_a_topic_gets_the_urgent_message_first() {
    let broker = like("memory");
    let subscribers = [broker.subscribe("news").await.unwrap(), broker.subscribe("news").await.unwrap()];
    broker.broadcast("news", job("plain", None)).await.unwrap();
    broker.broadcast("news", job("urgent", Some(1))).await.unwrap();
    for subscriber in subscribers {
        assert_eq!(receive(&subscriber).await.message.id(), "urgent");
    }
}

#[tokio::test]
async fn a_message_keeps_its_priority_when_its_connection_is_lost() {
    let jobs = MemoryBroker::new().queue("jobs");
    jobs.publish(job("again", Some(5)));
    let source = jobs.source();
    let _held = receive(&source).await;
    jobs.publish(job("plain", None));
    jobs.publish(job("urgent", Some(9)));
    jobs.cut_connections();
    assert_eq!(jobs_of(&jobs.messages()), [("urgent", Some(9)), ("again", Some(5)), ("plain", None)]);
}

#[tokio::test]
async fn the_age_of_a_queue_is_that_of_its_oldest_message_and_not_of_the_next_one() {
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    broker.create_queue("jobs").await.unwrap();
    broker.publish("jobs", job("plain", None)).await.unwrap();
    clock.advance(Duration::from_secs(7)).await;
    broker.publish("jobs", job("urgent", Some(9))).await.unwrap();
    let status = Overview::new(&broker).queues(["jobs"]).read().await.unwrap().remove(0);
    assert_eq!(status.counts.unwrap().oldest, Some(Duration::from_secs(7)));
}

#[cfg(feature = "crash-test")]
#[tokio::test]
async fn the_first_run_of_a_crash_test_starts_with_the_urgent_message() {
    use std::sync::{Arc, Mutex};

    use windlass::crash_test::{CrashTest, point};
    use windlass::handler::WithState;
    use windlass::{Context, HandlerError, QueueConsumer};

    type Calls = Arc<Mutex<Vec<String>>>;

    async fn note(calls: Calls, (): (), context: Context) -> Result<(), HandlerError> {
        calls.lock().unwrap().push(context.message().id().into());
        point("after the call").await;
        Ok(())
    }

    async fn serve(broker: Broker, calls: Calls) -> windlass::Result<windlass::ConsumerHandle> {
        broker.create_queue("jobs").await?;
        QueueConsumer::new(broker.source("jobs").await?, WithState::new(calls, note))
            .max_concurrent(1)
            .start()
    }

    // All runs share these, because a later one delays the urgent message on purpose.
    let calls = Calls::default();
    CrashTest::new(async move || Arc::clone(&calls), serve)
        .publish("jobs", job("plain", None))
        .publish("jobs", job("urgent", Some(9)))
        .check(async |calls, _| assert_eq!(calls.lock().unwrap()[..2], ["urgent", "plain"]))
        .await;
}

#[tokio::test]
async fn a_move_to_a_broker_without_priorities_warns_once_and_only_if_a_message_has_one() {
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let (source, destination) = (like("postgres"), like("kafka"));
    let (from, to) = (Backlog::new(&source).await, Backlog::new(&destination).await);
    let transfer = Transfer::new(&source, &from.queue, &destination, &to.queue);
    from.publish(&[("a", None), ("b", Some(0))]).await;
    transfer.run().await.unwrap();
    assert_eq!(logs.count(CAVEAT), 0);
    from.publish(&[("c", Some(5)), ("d", Some(9))]).await;
    assert_eq!(transfer.run().await.unwrap().moved, 2);
    assert_eq!(logs.count(CAVEAT), 1, "{}", logs.text());
    to.drain(&[("a", None), ("b", Some(0)), ("d", Some(9)), ("c", Some(5))]).await;
}

#[tokio::test]
async fn the_priority_in_an_export_from_rabbitmq_reaches_each_broker_with_a_caveat_where_it_is_ignored() {
    let export = concat!(
        r#"{"windlass_message": 1, "id": "plain"}"#,
        "\n",
        r#"{"windlass_message": 1, "id": "urgent", "amqp": {"priority": 9}}"#
    );
    for name in WITH_PRIORITIES.into_iter().chain(WITHOUT_PRIORITIES) {
        let (broker, logs) = (like(name), Logs::default());
        let _logging = log_to(logs.clone());
        let backlog = Backlog::new(&broker).await;
        assert_eq!(Import::new(&broker, &backlog.queue).run(export.as_bytes()).await.unwrap().published, 2);
        let (is_ignored, mut jobs) =
            (WITHOUT_PRIORITIES.contains(&name), [("urgent", Some(9)), ("plain", None)]);
        if is_ignored {
            jobs.reverse();
        }
        assert_eq!(logs.count(CAVEAT), usize::from(is_ignored), "{name}");
        backlog.drain(&jobs).await;
    }
}

#[tokio::test]
async fn a_redrive_on_a_broker_without_priorities_has_a_caveat_only_for_urgent_dead_letters() {
    let (broker, logs) = (like("redis"), Logs::default());
    let _logging = log_to(logs.clone());
    broker.create_queue("jobs").await.unwrap();
    let record = DeadLetter::new(Cause::new("test"), 1, "jobs", broker.clock().wall());
    for (id, priority) in [("plain", None), ("urgent", Some(9))] {
        broker.publish("jobs.dlq", record.write_to(&job(id, priority))).await.unwrap();
    }
    for (id, expected) in [("plain", 0), ("urgent", 1)] {
        let plan = DeadLetters::new(&broker, "jobs").id(id).plan_redrive().await.unwrap();
        assert_eq!(plan.caveats().iter().filter(|caveat| caveat.contains(CAVEAT)).count(), expected);
        assert_eq!(plan.run().await.unwrap().done, 1);
        assert_eq!(logs.count(CAVEAT), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_grown_prefetch_still_returns_to_the_queue_for_other_replicas() {
    Backlog::new(&like("rabbitmq")).await.assert_surplus_returns().await;
}
