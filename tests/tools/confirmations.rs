//! A change takes only the messages that it has counted, and reports what has happened.

use std::time::Duration;

use windlass::dead_letters::{DeadLetters, Edit};
use windlass::live::{Plan, WaitingMessages};
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::{Nack, SourceOptions};
use windlass::transfer::Transfer;
use windlass::{Broker, Error, ErrorKind, Message};

use crate::support::receive;

fn shop(like: &str) -> (Broker, MemoryQueue) {
    let memory = MemoryBroker::new().like(like).unwrap();
    (memory.broker(), memory.queue("orders"))
}

fn publish(queue: &MemoryQueue, count: usize) {
    (0..count).for_each(|number| queue.publish(Message::new("{}").with_id(number.to_string())));
}

/// Acks the first messages, or dead-letters them.
async fn settle(queue: &MemoryQueue, count: usize, fails: bool) {
    let source = queue.source();
    for _ in 0..count {
        let receipt = receive(&source).await.receipt;
        match fails {
            true => source.nack(receipt, Nack::dead_letter("terminal")).await.unwrap(),
            false => source.ack(receipt).await.unwrap(),
        }
    }
    source.close().await.unwrap();
}

async fn with_dead_letters(count: usize) -> (MemoryBroker, MemoryQueue) {
    let memory = MemoryBroker::new();
    let orders = memory.queue("orders");
    publish(&orders, count);
    settle(&orders, count, true).await;
    (memory, orders)
}

#[tokio::test]
async fn no_waiting_message_is_deleted_without_a_filter() {
    let (broker, orders) = shop("postgres");
    publish(&orders, 10);
    let none = WaitingMessages::new(&broker, "orders");
    for messages in [none.clone(), none.clone().ready(), none.clone().limit(5)] {
        let error = messages.plan_delete().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("call `all`"), "{error}");
    }
    assert_eq!(none.all().plan_delete().await.unwrap().run().await.unwrap(), 10);
}

#[tokio::test]
async fn no_dead_letter_is_deleted_or_overwritten_without_a_filter() {
    let (memory, orders) = with_dead_letters(10).await;
    let none = DeadLetters::new(&memory.broker(), "orders");
    for letters in
        [none.clone(), none.clone().newest_first().limit(5), none.clone().older_than(Duration::ZERO)]
    {
        let edit = letters.clone().edit(Edit::default().with_body("[]"));
        let errors = [
            letters.purge().await.unwrap_err(),
            letters.plan_purge().await.unwrap_err(),
            edit.redrive().await.unwrap_err(),
            edit.plan_redrive().await.unwrap_err(),
        ];
        assert_eq!(errors.map(|error| error.kind()), [ErrorKind::Invalid; 4]);
    }
    assert_eq!(orders.dead_letters().len(), 10);
    assert_eq!(none.all().purge().await.unwrap().done, 10);
}

/// A loop over such a list does not compile: see `filter_in_a_loop.rs` among the diagnostics.
#[tokio::test]
async fn an_empty_list_or_text_beside_another_filter_selects_nothing() {
    let (memory, orders) = with_dead_letters(10).await;
    let letters = || DeadLetters::new(&memory.broker(), "orders").cause("terminal");
    let purged = [
        letters().any_of([""; 0], DeadLetters::id).purge().await,
        letters().any_of([0; 0], DeadLetters::key).purge().await,
        letters().any_of([""; 0], DeadLetters::cause).purge().await,
        letters().error_contains("").purge().await,
        letters().body_contains("").purge().await,
    ];
    assert_eq!((purged.map(|summary| summary.unwrap().done), orders.dead_letters().len()), ([0; 5], 10));

    publish(&orders, 10);
    let waiting = || WaitingMessages::new(&memory.broker(), "orders").body_contains("{}");
    let plans = [
        waiting().any_of([""; 0], WaitingMessages::kind).plan_delete().await,
        waiting().any_of([""; 0], |messages, tenant| messages.header("tenant", tenant)).plan_delete().await,
        waiting().error_contains("").plan_delete().await,
    ];
    for plan in plans {
        assert_eq!(plan.unwrap().run().await.unwrap(), 0);
    }
    assert_eq!(
        waiting().any_of(["3", "4"], WaitingMessages::id).plan_delete().await.unwrap().run().await.unwrap(),
        2
    );
}

#[tokio::test]
async fn a_list_of_ids_selects_only_those_even_if_it_is_empty() {
    let (memory, orders) = with_dead_letters(10).await;
    publish(&orders, 10);
    let letters = DeadLetters::new(&memory.broker(), "orders").cause("terminal");
    let waiting = WaitingMessages::new(&memory.broker(), "orders");
    assert_eq!(letters.clone().ids([""; 0]).redrive().await.unwrap().done, 0);
    for ids in [&[][..], &["3", "4"]] {
        let purged = letters.clone().ids(ids.iter().copied()).purge().await.unwrap().done;
        let deleted =
            waiting.clone().ids(ids.iter().copied()).plan_delete().await.unwrap().run().await.unwrap();
        assert_eq!([purged, deleted], [ids.len() as u64; 2]);
    }
    assert_eq!((orders.dead_letters().len(), orders.messages().len()), (8, 8));
}

#[tokio::test]
async fn a_queue_is_not_deleted_with_messages_that_were_not_counted() {
    for (counted, handled, arrived) in [(0, 0, 1_000), (5, 5, 100), (5, 5, 3)] {
        let (broker, orders) = shop("postgres");
        let plan = async || Plan::delete_queue(&broker, "orders", &SourceOptions::default()).await.unwrap();
        publish(&orders, counted);
        let outdated = plan().await;
        settle(&orders, handled, false).await;
        publish(&orders, arrived);
        let error = outdated.run().await.unwrap_err();
        assert_eq!((error.kind(), orders.messages().len()), (ErrorKind::Refused, arrived), "{error}");
        assert_eq!(plan().await.run().await.unwrap(), arrived as u64);
    }
}

#[tokio::test]
async fn a_queue_that_has_drained_since_its_count_is_deleted_with_no_message() {
    let (broker, orders) = shop("postgres");
    publish(&orders, 5);
    let plan = Plan::delete_queue(&broker, "orders", &SourceOptions::default()).await.unwrap();
    settle(&orders, 5, false).await;
    assert_eq!((plan.count(), plan.run().await.unwrap()), (5, 0));
}

#[tokio::test]
async fn emptying_spares_later_messages_or_reports_them() {
    for (like, deleted) in [("postgres", 0), ("rabbitmq", 100), ("sqs", 100)] {
        let (broker, orders) = shop(like);
        publish(&orders, 5);
        let plan = Plan::empty_queue(&broker, "orders", &SourceOptions::default()).await.unwrap();
        settle(&orders, 5, false).await;
        publish(&orders, 100);
        assert_eq!((plan.count(), plan.run().await.unwrap()), (5, deleted), "{like}");
        assert_eq!(orders.messages().len() as u64, 100 - deleted, "{like}");
    }
}

#[tokio::test]
async fn the_error_of_a_redrive_says_whether_its_result_is_known() {
    const UNKNOWN: &str = "it is unknown how many dead letters were redriven";
    for (queue, operation, kind, expected) in [
        ("orders", Operation::Publish, ErrorKind::Refused, ErrorKind::Refused),
        ("orders", Operation::Publish, ErrorKind::Unconfirmed, ErrorKind::Unconfirmed),
        // The copy exists, so this refusal does not mean that nothing has changed.
        ("orders.dlq", Operation::Ack, ErrorKind::Refused, ErrorKind::Unconfirmed),
    ] {
        let (memory, _) = with_dead_letters(1).await;
        memory.queue(queue).fail_next(operation, Error::new(kind, "test").with_transient(false));
        let error = DeadLetters::new(&memory.broker(), "orders").redrive().await.unwrap_err();
        assert_eq!(error.kind(), expected, "{error}");
        assert_eq!(error.to_string().contains(UNKNOWN), expected != ErrorKind::Refused, "{error}");
    }
}

#[tokio::test]
async fn the_error_of_a_move_says_that_its_result_is_unknown() {
    let memory = MemoryBroker::new();
    publish(&memory.queue("old"), 1);
    memory.queue("new").fail_next(Operation::Publish, Error::new(ErrorKind::Unconfirmed, "publish"));
    let broker = memory.broker();
    let error = Transfer::new(&broker, "old", &broker, "new").run().await.unwrap_err();
    assert!(error.to_string().contains("it is unknown how many messages were moved"), "{error}");
}
