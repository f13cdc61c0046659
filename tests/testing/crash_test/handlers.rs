//! Six common mistakes, each with its correction, and a follow-up message with and without an outbox.

use std::collections::BTreeSet;
use std::time::Duration;

use windlass::crash_test::{CrashTest, FailedRun, Report};
use windlass::handler::Forward;
use windlass::{Broker, Context, Message, QueueConsumer, Result};

use super::{
    CONCURRENT, CRASH_AFTER_COMMIT, DUPLICATE, Database, Handled, LATE, add_blindly, add_once, assert_faults,
    check_total, handled_by, orders,
};

#[tokio::test]
async fn a_blind_increment_is_found() {
    assert_faults(check_total(handled_by(add_blindly)).await, &[DUPLICATE]);
}

#[tokio::test]
async fn an_increment_with_an_inbox_passes() {
    check_total(handled_by(add_once)).await.unwrap();
}

#[tokio::test]
async fn check_then_act_is_found() {
    assert_faults(check_total(handled_by(check_then_act)).await, &[CONCURRENT]);
}

pub(super) async fn check_then_act(database: Database, amount: i64, context: Context) -> Handled {
    if !database.execute(|tables| tables.inbox.contains(context.message().id())).await {
        database.execute(|tables| (tables.admit(&context), tables.add("total", amount))).await;
    }
    Ok(())
}

#[tokio::test]
async fn check_and_act_in_one_transaction_passes() {
    let test = handled_by(async |database, amount, context| {
        let mut transaction = database.begin().await;
        if transaction.tables.admit(&context) {
            windlass::crash_test::point("after the check").await;
            transaction.tables.add("total", amount);
            transaction.commit().await;
        }
        Ok(())
    });
    check_total(test).await.unwrap();
}

/// Numbers an invoice, and announces the number. A sequence does not roll back.
fn invoicing(publishes_first: bool) -> CrashTest<Database> {
    async fn invoice(broker: Broker, database: Database, amount: i64, publishes_first: bool) -> Handled {
        let name = if amount == 1 { "first" } else { "second" };
        let next = database.execute(|tables| (tables.add("sequence", 1), tables.get("sequence")).1).await;
        let mut transaction = database.begin().await;
        let number = *transaction.tables.numbers.entry(name).or_insert(next);
        if publishes_first {
            broker.publish("invoices", number.to_string()).await?;
            transaction.commit().await;
        } else {
            transaction.commit().await;
            broker.publish("invoices", number.to_string()).await?;
        }
        Ok(())
    }
    let test = orders(async move |broker, database| {
        let source = broker.source("orders").await?;
        let handler =
            move |amount, _: Context| invoice(broker.clone(), database.clone(), amount, publishes_first);
        QueueConsumer::new(source, handler).start()
    });
    test.queue("invoices")
}

async fn check_invoices(test: CrashTest<Database>) -> Result<Report, FailedRun> {
    test.try_check(async |database, queues| {
        let tables = database.read().await;
        let stored = BTreeSet::from(["first", "second"].map(|name| tables.get(name).to_string().into()));
        assert_eq!(
            BTreeSet::from_iter(queues.messages("invoices").iter().map(Message::body).cloned()),
            stored
        );
    })
    .await
}

#[tokio::test]
async fn a_publish_before_the_commit_is_found() {
    let crash = r#"The service crashes after a publish to "invoices" in the call for message 1 of "orders", and starts again."#;
    assert_faults(check_invoices(invoicing(true)).await, &[crash]);
}

#[tokio::test]
async fn a_publish_after_the_commit_passes() {
    check_invoices(invoicing(false)).await.unwrap();
}

#[tokio::test]
async fn an_ack_before_the_work_is_found() {
    let test = handled_by(async |database, amount, context| {
        tokio::spawn(add_once(database, amount, context));
        Ok(())
    });
    let crash =
        r#"The service crashes at the point "before the commit" outside of a handler, and starts again."#;
    assert_faults(check_total(test).await, &[crash]);
}

#[tokio::test]
async fn an_ack_after_the_work_of_a_task_passes() {
    let test = handled_by(async |database, amount, context| {
        tokio::spawn(add_once(database, amount, context)).await.unwrap()
    });
    check_total(test).await.unwrap();
}

async fn check_version(test: CrashTest<Database>) -> Result<Report, FailedRun> {
    test.try_check(async |database, _| assert_eq!(database.read().await.get("version"), 2)).await
}

#[tokio::test]
async fn a_dependence_on_order_is_found() {
    let test = handled_by(async |database, version, context| {
        database
            .execute(|tables| tables.admit(&context).then(|| tables.numbers.insert("version", version)))
            .await;
        Ok(())
    });
    assert_faults(check_version(test).await, &[LATE]);
}

#[tokio::test]
async fn a_comparison_of_versions_passes() {
    let test = handled_by(async |database, version, _| {
        database.execute(|tables| tables.numbers.insert("version", version.max(tables.get("version")))).await;
        Ok(())
    });
    check_version(test).await.unwrap();
}

async fn check_transfer(test: CrashTest<Database>) -> Result<Report, FailedRun> {
    test.try_check(async |database, _| {
        let tables = database.read().await;
        assert_eq!((tables.get("from"), tables.get("to")), (-3, 3));
    })
    .await
}

#[tokio::test]
async fn two_writes_without_a_transaction_are_found() {
    let test = handled_by(async |database, amount, context| {
        if database
            .execute(|tables| tables.admit(&context).then(|| tables.add("from", -amount)))
            .await
            .is_some()
        {
            database.execute(|tables| tables.add("to", amount)).await;
        }
        Ok(())
    });
    assert_faults(check_transfer(test).await, &[CRASH_AFTER_COMMIT]);
}

#[tokio::test]
async fn a_transaction_around_two_writes_passes() {
    let test = handled_by(async |database, amount, context| {
        let mut transaction = database.begin().await;
        if transaction.tables.admit(&context) {
            transaction.tables.add("from", -amount);
            windlass::crash_test::point("between the writes").await;
            transaction.tables.add("to", amount);
            transaction.commit().await;
        }
        Ok(())
    });
    check_transfer(test).await.unwrap();
}

async fn check_mails(test: CrashTest<Database>) -> Result<Report, FailedRun> {
    let test = test.queue("mails");
    test.try_check(async |_, queues| {
        let mails = queues.messages("mails");
        assert_eq!(BTreeSet::from_iter(mails.iter().map(Message::id)).len(), 2, "the number of mails");
    })
    .await
}

#[tokio::test]
async fn an_inbox_with_forward_loses_the_follow_up() {
    async fn confirm(database: Database, context: Context) -> Handled<Forward> {
        let is_new = database.execute(|tables| tables.admit(&context)).await;
        Ok(if is_new { Forward::new().publish("mails", "thanks") } else { Forward::new() })
    }
    let test = orders(async |broker, database| {
        let handler =
            Forward::with(broker.clone(), move |_: i64, context| confirm(database.clone(), context));
        QueueConsumer::new(broker.source("orders").await?, handler).start()
    });
    assert_faults(check_mails(test).await, &[CRASH_AFTER_COMMIT]);
}

#[tokio::test]
async fn forward_without_an_inbox_keeps_the_follow_up() {
    let test = orders(async |broker, _| {
        let confirm =
            async |_: i64, _: Context| -> Handled<Forward> { Ok(Forward::new().publish("mails", "thanks")) };
        QueueConsumer::new(broker.source("orders").await?, Forward::with(broker, confirm)).start()
    });
    check_mails(test).await.unwrap();
}

/// Returns a service with an inbox, an outbox, and a relay that polls after each `pause`.
fn with_outbox(pause: Duration) -> CrashTest<Database> {
    async fn confirm(database: Database, context: Context) -> Handled {
        let mail = format!("mail-{}", context.message().id());
        database.execute(|tables| tables.admit(&context) && tables.outbox.insert(mail)).await;
        Ok(())
    }
    async fn relay(broker: Broker, database: Database, pause: Duration) -> Result<()> {
        loop {
            broker.clock().sleep(pause).await;
            for id in database.execute(|tables| tables.outbox.clone()).await {
                broker.publish("mails", Message::new("thanks").with_id(&id)).await?;
                database.execute(|tables| tables.outbox.remove(&id)).await;
            }
        }
    }
    orders(async move |broker, database| {
        tokio::spawn(relay(broker.clone(), database.clone(), pause));
        let handler = move |_: i64, context| confirm(database.clone(), context);
        QueueConsumer::new(broker.source("orders").await?, handler).start()
    })
}

#[tokio::test]
async fn an_inbox_with_an_outbox_keeps_the_follow_up() {
    check_mails(with_outbox(Duration::from_secs(1))).await.unwrap();
}

#[tokio::test]
async fn until_waits_for_a_slow_relay() {
    let test = || with_outbox(Duration::from_secs(60));
    assert_faults(check_mails(test()).await, &[]);
    check_mails(test().until(async |database| database.read().await.outbox.is_empty())).await.unwrap();
}
