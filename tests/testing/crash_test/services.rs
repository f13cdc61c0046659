//! The crash test works for each way to write a service.

use std::time::Duration;

use futures::TryStreamExt;
use futures::future::pending;
use tokio::task::{spawn_blocking, yield_now};
use windlass::consumer::RetryPolicy;
use windlass::crash_test::CrashTest;
use windlass::{
    BatchConsumer, BatchContext, Broker, Consumers, Context, HandlerError, Message, QueueConsumer, Result,
    Router,
};

use super::{
    CONCURRENT, DUPLICATE, Database, Handled, add_blindly, add_once, assert_cause, assert_faults,
    check_total, handled_by, orders,
};

#[tokio::test(flavor = "multi_thread")]
async fn it_runs_on_a_runtime_with_several_threads() {
    check_total(handled_by(add_once)).await.unwrap();
    assert_faults(check_total(handled_by(add_blindly)).await, &[DUPLICATE]);
}

#[tokio::test(start_paused = true)]
async fn it_runs_while_the_time_of_tokio_is_paused() {
    check_total(handled_by(add_once)).await.unwrap();
}

#[tokio::test]
async fn the_start_function_can_run_the_consumer_itself() {
    let test = orders(async |broker, database| {
        let handler = move |amount, context| add_once(database.clone(), amount, context);
        QueueConsumer::new(broker.source("orders").await?, handler).max_concurrent(4).run(pending()).await
    });
    check_total(test).await.unwrap();
}

#[tokio::test]
async fn each_route_of_a_router_is_tested() {
    let test = |is_correct: bool| {
        let start = async move |broker: Broker, database: Database| {
            let other = database.clone();
            let tip = move |amount, context| {
                let database = other.clone();
                async move {
                    if is_correct {
                        add_once(database, amount, context).await
                    } else {
                        add_blindly(database, amount, context).await
                    }
                }
            };
            let router = Router::new()
                .route("sale", move |amount, context| add_once(database.clone(), amount, context))
                .route("tip", tip);
            QueueConsumer::new(broker.source("orders").await?, router).start()
        };
        CrashTest::new(async || Database::default(), start)
            .publish("orders", Message::new("1").with_kind("sale"))
            .publish("orders", Message::new("2").with_kind("tip"))
    };
    check_total(test(true)).await.unwrap();
    assert_faults(
        check_total(test(false)).await,
        &[r#"A duplicate of message 2 of "orders" arrives after its ack."#],
    );
}

#[tokio::test]
async fn a_batch_meets_a_concurrent_duplicate_although_batches_wait() {
    async fn add_all(
        database: Database,
        amounts: Vec<i64>,
        batch: BatchContext,
        checks_first: bool,
    ) -> Handled {
        let seen = database.execute(|tables| tables.inbox.clone()).await;
        let mut transaction = database.begin().await;
        for (amount, context) in amounts.into_iter().zip(batch.contexts()) {
            let is_new = transaction.tables.admit(context);
            if if checks_first { !seen.contains(context.message().id()) } else { is_new } {
                transaction.tables.add("total", amount);
            }
        }
        transaction.commit().await;
        Ok(())
    }
    let test = |checks_first| {
        orders(async move |broker, database| {
            let handler = move |amounts, batch| add_all(database.clone(), amounts, batch, checks_first);
            BatchConsumer::new(broker.source("orders").await?, handler)
                .max_batch_wait(Duration::from_secs(30))
                .start()
        })
    };
    check_total(test(false)).await.unwrap();
    assert_faults(check_total(test(true)).await, &[CONCURRENT]);
}

#[tokio::test]
async fn the_second_consumer_of_a_pipeline_gets_faults_too() {
    let test = |has_stable_ids: bool| {
        let test = orders(async move |broker, database| {
            let (orders, sums) = (broker.source("orders").await?, broker.source("sums").await?);
            let pass_on = move |amount: i64, context: Context| {
                let (broker, message) = (broker.clone(), Message::new(amount.to_string()));
                let message = if has_stable_ids { message.with_id(context.message().id()) } else { message };
                async move { broker.publish("sums", message).await }
            };
            let add = move |amount, context| add_once(database.clone(), amount, context);
            Ok(Consumers::new([
                QueueConsumer::new(orders, pass_on).start()?,
                QueueConsumer::new(sums, add).start()?,
            ]))
        });
        test.queue("sums")
    };
    assert_eq!(check_total(test(true)).await.unwrap().points, 8);
    assert_faults(check_total(test(false)).await, &[DUPLICATE]);
}

async fn sum_stream(broker: Broker, database: Database, acks_first: bool) -> Result<()> {
    let mut payloads = broker.source("orders").await?.payloads::<i64>();
    while let Some((amount, delivery)) = payloads.try_next().await? {
        let id = delivery.message().id().to_owned();
        if acks_first {
            delivery.ack().await.ok();
            database.add_once(amount, &id).await;
        } else {
            database.add_once(amount, &id).await;
            delivery.ack().await.ok();
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_loop_over_a_stream_runs_in_the_start_function_or_in_a_task() {
    for is_spawned in [false, true] {
        let test = |acks_first| {
            orders(async move |broker, database| {
                let summing = sum_stream(broker, database, acks_first);
                if is_spawned {
                    drop(tokio::spawn(summing))
                } else {
                    summing.await?
                }
                Ok(())
            })
        };
        assert_eq!(check_total(test(false)).await.unwrap().points, 4);
        let crash =
            r#"The service crashes at the point "before the commit" outside of a handler, and starts again."#;
        assert_faults(check_total(test(true)).await, &[crash]);
    }
}

#[tokio::test]
async fn each_wait_of_a_loop_in_the_start_function_is_a_place_for_a_crash() {
    let test = orders(async |broker, database| {
        let mut payloads = broker.source("orders").await?.payloads::<i64>();
        while let Some((amount, delivery)) = payloads.try_next().await? {
            if database.0.lock().await.inbox.insert(delivery.message().id().to_owned()) {
                yield_now().await;
                database.0.lock().await.add("total", amount);
            }
            delivery.ack().await.ok();
        }
        Ok(())
    });
    let crash =
        r#"The service crashes after wait 1 in the call for message 1 of "orders", and starts again."#;
    assert_faults(check_total(test).await, &[crash]);
}

#[tokio::test]
async fn delays_and_sleeps_take_no_real_time() {
    const WEEK: Duration = Duration::from_secs(7 * 86_400);
    let test = orders(async |broker, database| {
        let handler = move |amount, context: Context| {
            let database = database.clone();
            async move {
                context.clock().sleep(Duration::from_secs(60)).await;
                if context.attempt() == 1 {
                    Err(HandlerError::failed("busy"))
                } else {
                    add_once(database, amount, context).await
                }
            }
        };
        QueueConsumer::new(broker.source("orders").await?, handler)
            .retry_policy(RetryPolicy::delays([WEEK]))
            .timeout(Duration::from_secs(61))
            .start()
    });
    check_total(test.seeds(3)).await.unwrap();
}

#[tokio::test]
async fn a_time_limit_does_not_end_while_another_thread_works() {
    let test = orders(async |broker, database| {
        let handler = move |amount, context: Context| {
            let (database, clock) = (database.clone(), context.clock().clone());
            async move {
                let work = spawn_blocking(|| (0..20_000_u64).map(std::hint::black_box).sum::<u64>());
                let done = windlass::clock::within(&*clock, Duration::from_secs(3_600), work).await;
                done.ok_or_else(|| HandlerError::terminal("too slow"))?.unwrap();
                add_once(database, amount, context).await
            }
        };
        QueueConsumer::new(broker.source("orders").await?, handler).start()
    });
    check_total(test.seeds(3)).await.unwrap();
}

#[tokio::test]
async fn a_start_that_fails_for_the_second_instance_names_the_option() {
    let test = || {
        orders(async |broker, database| {
            let (lock, handler) = (broker.claim("leader").await?, move |amount, context| {
                add_once(database.clone(), amount, context)
            });
            Ok((lock, QueueConsumer::new(broker.source("orders").await?, handler).start()?))
        })
    };
    assert_cause(check_total(test()).await, "single_instance");
    check_total(test().single_instance()).await.unwrap();
}
