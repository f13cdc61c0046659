//! Each kind of fault happens, and stays within what a broker can do.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use tokio::task::yield_now;
use windlass::consumer::header_key;
use windlass::crash_test::{CrashTest, point};
use windlass::{Broker, Context, Message, QueueConsumer};

use super::handlers::check_then_act;
use super::{
    CRASH_AFTER_COMMIT, Database, Handled, add_blindly, add_once, assert_faults, check_total, handled_by,
    orders,
};
use crate::support::sized;

#[tokio::test]
async fn ids_in_the_memory_of_the_service_do_not_survive_a_crash() {
    let test = orders(async |broker, database| {
        let seen = Arc::new(Mutex::new(HashSet::new()));
        let handler = move |amount, context: Context| {
            let (is_new, database) =
                (seen.lock().unwrap().insert(context.message().id().to_owned()), database.clone());
            async move { if is_new { add_blindly(database, amount, context).await } else { Ok(()) } }
        };
        QueueConsumer::new(broker.source("orders").await?, handler).start()
    });
    assert_faults(check_total(test).await, &[CRASH_AFTER_COMMIT]);
}

#[tokio::test]
async fn the_service_crashes_at_each_wait_in_turn_without_any_seed() {
    let test = CrashTest::new(
        async || Arc::new(Mutex::new(String::new())),
        async |broker: Broker, log: Arc<Mutex<String>>| {
            log.lock().unwrap().push('|');
            let handler = move |_: i64, _: Context| {
                let log = Arc::clone(&log);
                async move {
                    for step in ['a', 'b', 'c'] {
                        log.lock().unwrap().push(step);
                        if step == 'b' { point("b").await } else { yield_now().await }
                    }
                    log.lock().unwrap().push('d');
                    Handled::Ok(())
                }
            };
            QueueConsumer::new(broker.source("orders").await?, handler).start()
        },
    );
    let logs = Mutex::new(BTreeSet::new());
    let test = test.publish("orders", "1").seeds(0);
    let report =
        test.check(async |log, _| _ = logs.lock().unwrap().insert(log.lock().unwrap().clone())).await;
    let logs = logs.into_inner().unwrap();
    assert_eq!(report.points, 3);
    for expected in ["|abcd", "|a|abcd", "|ab|abcd", "|abc|abcd", "|abcd|abcd", "|abcdabcd", "||aabbccdd"] {
        assert!(logs.contains(expected), "{expected} is not in {logs:?}");
    }
}

#[tokio::test]
async fn a_destructor_reaches_no_broker_after_a_crash() {
    struct Farewell(Broker);
    impl Drop for Farewell {
        fn drop(&mut self) {
            self.0.publish("farewells", "bye").now_or_never();
        }
    }
    let test = orders(async |broker, database| {
        let handler = move |amount, context| add_once(database.clone(), amount, context);
        Ok((QueueConsumer::new(broker.source("orders").await?, handler).start()?, Farewell(broker)))
    });
    let report = test
        .queue("farewells")
        .check(async |_, queues| assert!(queues.messages("farewells").is_empty()))
        .await;
    assert!(report.crashes > 0);
}

#[tokio::test]
async fn a_lost_ack_delivers_the_message_again() {
    let lost = r#"The ack of message 2 of "orders" is lost, so the message arrives again."#;
    assert_faults(check_total(handled_by(add_blindly).replay("seed-0,ack-1")).await, &[lost]);
}

#[tokio::test]
async fn a_key_with_the_attempt_or_the_time_of_the_delivery_does_not_pass() {
    let keys: [fn(&Message) -> String; 2] =
        [|message| message.attempt().to_string(), |message| format!("{:?}", message.received_at())];
    for key in keys {
        let test = orders(async move |broker, database| {
            let handler = move |amount, context: Context| {
                let (database, key) = (database.clone(), key(context.message()) + context.message().id());
                async move {
                    database.add_once(amount, &key).await;
                    Handled::Ok(())
                }
            };
            QueueConsumer::new(broker.source("orders").await?, handler).start()
        });
        let lost = r#"The ack of message 1 of "orders" is lost, so the message arrives again."#;
        assert_faults(check_total(test).await, &[lost]);
    }
}

#[tokio::test]
async fn a_call_continues_after_its_lease_has_ended() {
    // Calls that take turns both set "working" before either sets "done". Only one that stands still overwrites the result.
    let test = handled_by(async |database, _, context| {
        if !database.execute(|tables| tables.inbox.contains(context.message().id())).await {
            database.execute(|tables| tables.inbox.remove(&format!("done-{}", context.message().id()))).await;
            let done = format!("done-{}", context.message().id());
            database.execute(|tables| tables.admit(&context) && tables.inbox.insert(done)).await;
        }
        Ok(())
    });
    let result = test.try_check(async |database, _| assert_eq!(database.read().await.inbox.len(), 4)).await;
    let lease = "The lease expires at the point \"after the commit\" in the call for message 1 of \"orders\". A second instance \
                 gets the message, and the first call continues later.";
    assert_faults(result, &[lease]);
}

#[tokio::test]
async fn a_single_instance_never_handles_a_message_twice_at_once() {
    check_total(handled_by(check_then_act).single_instance()).await.unwrap();
}

async fn log_once(database: Database, number: i64, context: Context) -> Handled {
    database.execute(|tables| tables.admit(&context).then(|| tables.log.push(number))).await;
    Ok(())
}

#[tokio::test]
async fn another_order_keeps_the_order_of_each_key() {
    for by_payload in [false, true] {
        let start = async move |broker: Broker, database: Database| {
            let handler = move |number, context| log_once(database.clone(), number, context);
            let consumer = QueueConsumer::new(broker.source("orders").await?, handler).max_concurrent(2);
            match by_payload {
                true => consumer.ordered_by_payload(|number| number / 10).start(),
                false => consumer.ordered_by(header_key("customer")).start(),
            }
        };
        let test = [11, 12, 21, 13, 22].into_iter().fold(
            CrashTest::new(async || Database::default(), start),
            |test, number| {
                test.publish(
                    "orders",
                    Message::new(number.to_string()).with_header("customer", number / 10_i64),
                )
            },
        );
        let orders = Mutex::new(BTreeSet::new());
        test.seeds(sized(10, 100))
            .check(async |database, _| {
                let log = database.read().await.log;
                let of =
                    |customer| Vec::from_iter(log.iter().copied().filter(|number| number / 10 == customer));
                assert_eq!((of(1), of(2)), (vec![11, 12, 13], vec![21, 22]));
                orders.lock().unwrap().insert(log);
            })
            .await;
        let orders = orders.into_inner().unwrap();
        assert!(
            orders.contains(&vec![21, 22, 11, 12, 13]) && orders.contains(&vec![11, 12, 13, 21, 22]),
            "{orders:?}"
        );
    }
}

#[tokio::test]
async fn keep_order_lets_no_message_overtake() {
    let test = handled_by(log_once).keep_order("orders");
    test.check(async |database, _| assert_eq!(database.read().await.log, [1, 2])).await;
}
