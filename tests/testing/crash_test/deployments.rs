//! Mistakes that show only with several replicas, in a shutdown, after a failed publish, or when much time passes.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use futures::TryStreamExt;
use windlass::crash_test::{CrashTest, FailedRun, Report};
use windlass::{BatchConsumer, BatchContext, Broker, Context, HandlerError, Message, QueueConsumer, Result};

use super::{Database, Handled, add_once, check_total, handled_by, orders};
use crate::bench::secs;

/// Checks that the run has failed with one fault, which has this text.
#[track_caller]
fn assert_found(result: Result<Report, FailedRun>, text: &str) -> FailedRun {
    let failure = result.unwrap_err();
    assert!(matches!(failure.faults(), [fault] if fault.contains(text)), "{failure}");
    failure
}

async fn read_change_write(database: Database, amount: i64, context: Context) -> Handled {
    let total = database.execute(|tables| tables.get("total")).await;
    database
        .execute(|tables| tables.admit(&context).then(|| tables.numbers.insert("total", total + amount)))
        .await;
    Ok(())
}

#[tokio::test]
async fn two_replicas_lose_an_update_despite_an_inbox() {
    let failure =
        assert_found(check_total(handled_by(read_change_write)).await, "A second instance handles message 2");
    let repeated = check_total(handled_by(read_change_write).replay(failure.replay())).await.unwrap_err();
    assert_eq!(repeated.faults(), failure.faults());
}

#[tokio::test]
async fn a_single_instance_or_an_ordered_queue_loses_no_update() {
    check_total(handled_by(read_change_write).single_instance()).await.unwrap();
    check_total(handled_by(read_change_write).keep_order("orders")).await.unwrap();
}

#[tokio::test]
async fn a_keyed_queue_protects_the_updates_of_one_key_and_no_others() {
    for (second_key, max_per_key, is_safe) in [("a", 1, true), ("b", 1, false), ("a", 2, false)] {
        let start = async |broker: Broker, database: Database| {
            let handler = move |amount, context| read_change_write(database.clone(), amount, context);
            QueueConsumer::new(broker.source("orders").await?, handler).max_concurrent(4).start()
        };
        let test = CrashTest::new(async || Database::default(), start)
            .keyed_queue("orders", max_per_key)
            .publish("orders", Message::new("1").with_key("a"))
            .publish("orders", Message::new("2").with_key(second_key));
        let result = check_total(test.seeds(30)).await;
        assert_eq!(result.is_ok(), is_safe, "{result:?}");
    }
}

#[tokio::test]
async fn a_replaced_message_is_not_missed() {
    let start = async |broker: Broker, database: Database| {
        let handler = move |amount, context| read_change_write(database.clone(), amount, context);
        QueueConsumer::new(broker.source("orders").await?, handler).max_concurrent(4).start()
    };
    let test = CrashTest::new(async || Database::default(), start).keyed_queue("orders", 1);
    let test = ["1", "40", "2"]
        .into_iter()
        .fold(test, |test, amount| test.publish("orders", Message::new(amount).with_key("a").latest_only()));
    check_total(test.seeds(30)).await.unwrap();
}

#[tokio::test]
async fn a_handler_may_return_anything_when_it_is_cancelled() {
    let test = |when_cancelled: fn() -> Handled| {
        handled_by(move |database, amount, context| async move {
            tokio::select! {
                biased;
                () = context.clock().sleep(secs(60)) => add_once(database, amount, context.clone()).await,
                () = context.cancellation().cancelled() => when_cancelled(),
            }
        })
    };
    check_total(test(|| Ok(()))).await.unwrap();
    check_total(test(|| Err(HandlerError::failed("cancelled")))).await.unwrap();
}

/// Checks that each order leads to mails with one id.
async fn check_mails(test: CrashTest<Database>) -> Result<Report, FailedRun> {
    let checked = test.queue("mails").try_check(async |_, queues| {
        assert_eq!(BTreeSet::from_iter(queues.messages("mails").iter().map(Message::id)).len(), 2);
    });
    checked.await
}

fn mailing<F: Future<Output = Result<()>> + Send + 'static>(
    send: fn(Broker, Message) -> F,
) -> CrashTest<Database> {
    orders(async move |broker, _| {
        let source = broker.source("orders").await?;
        let handler = move |_: i64, context: Context| send(broker.clone(), context.message().clone());
        QueueConsumer::new(source, handler).start()
    })
}

#[tokio::test]
async fn an_ignored_error_of_a_publish_is_found() {
    let test = mailing(|broker, mail| async move { broker.publish("mails", mail).await.or(Ok(())) });
    assert_found(check_mails(test).await, "the message is not stored");
}

#[tokio::test]
async fn a_publish_that_is_repeated_with_a_new_id_is_found() {
    let test = mailing(|broker, mail| async move {
        match broker.publish("mails", mail).await {
            Err(_) => broker.publish("mails", "again").await,
            confirmed => confirmed,
        }
    });
    assert_found(check_mails(test).await, "although the message is stored");
}

#[tokio::test]
async fn a_loop_that_ends_at_an_error_of_the_broker_starts_again() {
    let test = orders(async |broker, _| {
        let mut deliveries = broker.source("orders").await?.deliveries();
        while let Some(delivery) = deliveries.try_next().await? {
            broker.publish("mails", delivery.message().clone()).await?;
            delivery.ack().await?;
        }
        Ok(())
    });
    check_mails(test).await.unwrap();
}

/// Returns a service that adds the messages of a batch, unless `is_known` rules them out before its first write.
fn batching(is_known: fn(&BTreeSet<String>, &BatchContext, &Context) -> bool) -> CrashTest<Database> {
    let test = orders(async move |broker, database| {
        let handler = move |amounts: Vec<i64>, batch: BatchContext| {
            let database = database.clone();
            async move {
                let mut transaction = database.begin().await;
                let seen = transaction.tables.inbox.clone();
                for (amount, context) in amounts.into_iter().zip(batch.contexts()) {
                    if !is_known(&seen, &batch, context) {
                        transaction.tables.admit(context);
                        transaction.tables.add("total", amount);
                    }
                }
                transaction.commit().await;
                Handled::Ok(())
            }
        };
        BatchConsumer::new(broker.source("orders").await?, handler).max_batch_wait(secs(30)).start()
    });
    test.single_instance()
}

#[tokio::test]
async fn a_batch_can_have_a_message_twice() {
    let test = batching(|seen, _, context| seen.contains(context.message().id()));
    assert_found(check_total(test).await, "right behind");
}

#[tokio::test]
async fn a_batch_can_have_a_duplicate_among_new_messages() {
    let test =
        batching(|seen, batch, _| batch.contexts().iter().any(|other| seen.contains(other.message().id())));
    assert_found(check_total(test.replay("seed-0,early-1")).await, "among the others");
}

#[tokio::test]
async fn an_inbox_that_forgets_before_the_longest_delay_is_found() {
    async fn remember_for_minutes(database: Database, amount: i64, context: Context) -> Handled {
        let period = context.clock().wall().duration_since(UNIX_EPOCH).unwrap().as_secs() / 600;
        database.add_once(amount, &format!("{period}-{}", context.message().id())).await;
        Ok(())
    }
    assert_found(check_total(handled_by(remember_for_minutes)).await, "1800s after its ack");
    check_total(handled_by(remember_for_minutes).longest_delay(secs(500))).await.unwrap();
}

#[tokio::test]
async fn the_first_call_need_not_be_the_first_attempt() {
    let test = handled_by(async |database, amount, context| match context.attempt() {
        1 => add_once(database, amount, context).await,
        _ => Ok(()),
    });
    assert_found(check_total(test).await, "is attempt 2");
}

#[tokio::test]
async fn state_that_a_timeout_leaves_in_the_process_is_found() {
    let test = orders(async |broker, database| {
        let started = Arc::new(Mutex::new(HashSet::new()));
        let handler = move |amount, context: Context| {
            let is_new = started.lock().unwrap().insert(context.message().id().to_owned());
            let adding = add_once(database.clone(), amount, context);
            async move { if is_new { adding.await } else { Ok(()) } }
        };
        QueueConsumer::new(broker.source("orders").await?, handler).timeout(secs(30)).start()
    });
    assert_found(check_total(test).await, "stalls");
}

#[tokio::test]
async fn a_cancelled_call_that_undoes_the_work_of_its_successor_is_found() {
    let test = handled_by(async |database, amount, context| {
        add_once(database.clone(), amount, context.clone()).await?;
        if !context.cancellation().is_cancelled() {
            return Ok(());
        }
        let id = context.message().id();
        database.execute(|tables| tables.inbox.remove(id).then(|| tables.add("total", -amount))).await;
        Err(HandlerError::failed("cancelled"))
    });
    assert_found(check_total(test).await, "loses its connection");
}
