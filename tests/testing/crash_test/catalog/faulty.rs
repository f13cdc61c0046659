//! Services that work in a quiet run of one process, and go wrong in production.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, SystemTime};

use futures::TryStreamExt;
use tokio::sync::{Mutex, mpsc};
use windlass::crash_test::{CrashTest, FailedRun, Report};
use windlass::{BatchConsumer, BatchContext, Broker, ConsumerHandle, HandlerError};

use super::fakes::{
    Ledger, ORDERS, Rows, Store, UserChange, Users, consume, orders_in, user_change, with_orders,
};

/// Requires the crash test to find a failing run.
#[track_caller]
fn expect_failure(result: Result<Report, FailedRun>) {
    assert!(result.is_err(), "the crash test passed a faulty service");
}

/// A restarted process, or another replica, has not seen the order and charges it again.
#[tokio::test]
async fn duplicates_are_remembered_only_in_memory() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        let seen = Arc::new(Mutex::new(Rows::new()));
        consume(&broker, "orders", (store, seen), |(store, seen), order: u64, _| async move {
            let is_new = seen.lock().await.insert(order);
            if is_new {
                store.run("the charge", |ledger| ledger.charges.push(order)).await;
            }
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| store.snapshot().assert_each_order_charged_once()).await);
}

/// After a kill between the mark and the charge, the redelivery is skipped.
#[tokio::test]
async fn an_order_is_marked_as_done_before_its_charge() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", store, |store, order: u64, _| async move {
            if store.run("the mark", |ledger| ledger.keys.insert(order.to_string())).await {
                store.run("the charge", |ledger| ledger.charges.push(order)).await;
            }
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| store.snapshot().assert_each_order_charged_once()).await);
}

/// Two replicas with copies of one order both pass the check before either commits.
#[tokio::test]
async fn the_duplicate_check_is_outside_of_the_transaction() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", store, |store, order: u64, _| async move {
            if store.run("the check", |ledger| ledger.charges.contains(&order)).await {
                return Ok(());
            }
            store.run("the charge", |ledger| ledger.charges.push(order)).await;
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| store.snapshot().assert_each_order_charged_once()).await);
}

/// Each replica has its own mutex, so one overwrites the update of another.
#[tokio::test]
async fn a_local_mutex_guards_a_shared_document() {
    async fn serve(broker: Broker, store: Store<Rows>) -> windlass::Result<ConsumerHandle> {
        let lock = Arc::new(Mutex::new(()));
        consume(&broker, "orders", (store, lock), |(store, lock), order: u64, _| async move {
            let _guard = lock.lock().await;
            let mut manifest = store.run("the download", |stored| stored.clone()).await;
            manifest.insert(order);
            store.run("the upload", |stored| *stored = manifest).await;
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| assert_eq!(store.snapshot(), Rows::from(ORDERS))).await);
}

/// The ack can reach the broker first, and a kill then loses the order.
#[tokio::test]
async fn a_loop_acks_while_it_writes() {
    async fn serve(broker: Broker, store: Store<Rows>) -> windlass::Result<()> {
        let mut orders = broker.source("orders").await?.payloads::<u64>();
        while let Some((order, delivery)) = orders.try_next().await? {
            let insert = store.run("the insert", |rows| rows.insert(order));
            let (acked, _) = tokio::join!(delivery.ack(), insert);
            if let Err(error) = acked {
                eprintln!("order {order} may arrive again: {error}");
            }
        }
        Ok(())
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| assert_eq!(store.snapshot(), Rows::from(ORDERS))).await);
}

/// A kill loses the orders that are acked, but still in the channel.
#[tokio::test]
async fn a_handler_leaves_its_write_to_a_background_task() {
    async fn serve(broker: Broker, store: Store<Rows>) -> windlass::Result<ConsumerHandle> {
        let (writer, mut pending) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Some(order) = pending.recv().await {
                store.run("the insert", |rows| rows.insert(order)).await;
            }
        });
        consume(
            &broker,
            "orders",
            writer,
            |writer, order: u64, _| async move { Ok(writer.send(order).await?) },
        )
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| assert_eq!(store.snapshot(), Rows::from(ORDERS))).await);
}

/// After a kill or a failed publish, the redelivery counts as a duplicate, and nothing ships.
#[tokio::test]
async fn only_the_first_delivery_publishes_the_shipment() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", (store, broker.clone()), |(store, broker), order: u64, _| async move {
            if store.run("the charge", |ledger| ledger.charge_once(order, order)).await {
                broker.publish("shipments", order.to_string()).await?;
            }
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve)).queue("shipments");
    expect_failure(
        test.try_check(async |_, queues| assert_eq!(orders_in(&queues, "shipments"), Rows::from(ORDERS)))
            .await,
    );
}

/// If a publish times out during network trouble, the order is acked without a shipment.
#[tokio::test]
async fn a_failed_publish_is_only_logged() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", (store, broker.clone()), |(store, broker), order: u64, _| async move {
            store.run("the charge", |ledger| ledger.charge_once(order, order)).await;
            if let Err(error) = broker.publish("shipments", order.to_string()).await {
                eprintln!("cannot ship order {order}: {error}");
            }
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve)).queue("shipments");
    expect_failure(
        test.try_check(async |_, queues| assert_eq!(orders_in(&queues, "shipments"), Rows::from(ORDERS)))
            .await,
    );
}

/// A publisher retries, both copies land in one batch, and neither is in the table yet.
#[tokio::test]
async fn a_batch_is_not_checked_for_its_own_duplicates() {
    async fn book(store: Store<Ledger>, orders: Vec<u64>) -> anyhow::Result<()> {
        store
            .run("the transaction", |ledger| {
                let new: Vec<_> =
                    orders.into_iter().filter(|order| !ledger.charges.contains(order)).collect();
                ledger.charges.extend(new);
            })
            .await;
        Ok(())
    }

    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        let handler = move |orders: Vec<u64>, _: BatchContext| book(store.clone(), orders);
        BatchConsumer::new(broker.source("orders").await?, handler).max_batch_size(10).start()
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| store.snapshot().assert_each_order_charged_once()).await);
}

/// A redelivered order can lead a different batch, whose file replaces one with acked orders.
#[tokio::test]
async fn a_batch_file_is_named_after_its_first_order() {
    async fn book(store: Store<BTreeMap<u64, Vec<u64>>>, orders: Vec<u64>) -> anyhow::Result<()> {
        store.run("the upload", |files| files.insert(orders[0], orders)).await;
        Ok(())
    }

    async fn serve(
        broker: Broker,
        store: Store<BTreeMap<u64, Vec<u64>>>,
    ) -> windlass::Result<ConsumerHandle> {
        let handler = move |orders: Vec<u64>, _: BatchContext| book(store.clone(), orders);
        BatchConsumer::new(broker.source("orders").await?, handler).max_batch_size(2).start()
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(
        test.try_check(async |store, _| {
            let archived: Rows = store.snapshot().into_values().flatten().collect();
            assert_eq!(archived, Rows::from(ORDERS));
        })
        .await,
    );
}

/// In a rolling deploy, the new replica deletes a row that an old one is about to promote.
#[tokio::test]
async fn a_starting_process_clears_the_shared_staging_table() {
    #[derive(Clone, Default)]
    struct State {
        staged: Rows,
        live: Rows,
    }

    async fn serve(broker: Broker, store: Store<State>) -> windlass::Result<ConsumerHandle> {
        store.run("the cleanup", |state| state.staged.clear()).await;
        consume(&broker, "orders", store, |store, order: u64, _| async move {
            store.run("the staging", |state| state.staged.insert(order)).await;
            store.run("the promotion", |state| state.live.extend(state.staged.take(&order))).await;
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(
        test.try_check(async |store, _| assert_eq!(store.snapshot().live, Rows::from(ORDERS))).await,
    );
}

/// The broker stores the shipment, but its confirmation is lost, so a refunded order ships.
#[tokio::test]
async fn an_order_is_refunded_when_its_publish_fails() {
    #[derive(Clone, Default)]
    struct State {
        paid: Rows,
        refunded: Rows,
    }

    async fn serve(broker: Broker, store: Store<State>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", (store, broker.clone()), |(store, broker), order: u64, _| async move {
            if store.run("the check", |state| state.refunded.contains(&order)).await {
                return Ok(());
            }
            store.run("the payment", |state| state.paid.insert(order)).await;
            if broker.publish("shipments", order.to_string()).await.is_err() {
                store.run("the refund", |state| state.refunded.insert(order)).await;
            }
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve)).queue("shipments");
    expect_failure(
        test.try_check(async |store, queues| {
            let state = store.snapshot();
            assert_eq!(state.paid, Rows::from(ORDERS));
            assert_eq!(orders_in(&queues, "shipments"), &state.paid - &state.refunded);
        })
        .await,
    );
}

/// An order that another replica has overtaken looks like a duplicate, and is never charged.
#[tokio::test]
async fn a_high_water_mark_stands_in_for_an_inbox() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", store, |store, order: u64, _| async move {
            store
                .run("the transaction", |ledger| {
                    if ledger.charges.last().is_none_or(|last| *last < order) {
                        ledger.charges.push(order);
                    }
                })
                .await;
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| store.snapshot().assert_each_order_charged_once()).await);
}

/// The version is deleted with the row, so a late copy of an old change brings the user back.
#[tokio::test]
async fn a_deletion_leaves_no_tombstone() {
    async fn serve(broker: Broker, store: Store<Users>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "users", store, |store, change: UserChange, _| async move {
            store
                .run("the transaction", |users| {
                    if users.get(&change.user).is_some_and(|(version, _)| *version >= change.version) {
                        return;
                    }
                    if change.name.is_some() {
                        users.insert(change.user, (change.version, change.name));
                    } else {
                        users.remove(&change.user);
                    }
                })
                .await;
            Ok(())
        })
        .await
    }

    let test = CrashTest::new(async || Store::default(), serve)
        .publish("users", user_change(1, 1, Some("Ada")))
        .publish("users", user_change(2, 1, Some("Bob")))
        .publish("users", user_change(1, 2, None));
    expect_failure(
        test.try_check(async |store, _| assert_eq!(Vec::from_iter(store.snapshot().into_keys()), [2])).await,
    );
}

/// A replica stalls until its lock has expired, and then overwrites the work of the next holder.
#[tokio::test]
async fn an_expiring_lock_has_no_fencing_token() {
    #[derive(Clone, Default)]
    struct State {
        locked_until: Option<SystemTime>,
        manifest: Rows,
    }

    async fn serve(broker: Broker, store: Store<State>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", store, |store, order: u64, context| async move {
            let now = context.clock().wall();
            let expiry = now + Duration::from_secs(30);
            let acquired = store
                .run("the lock", |state| {
                    let is_free = state.locked_until.is_none_or(|until| until <= now);
                    if is_free {
                        state.locked_until = Some(expiry);
                    }
                    is_free
                })
                .await;
            if !acquired {
                return Err(HandlerError::later(Duration::from_secs(10)).into());
            }
            let mut manifest = store.run("the download", |state| state.manifest.clone()).await;
            manifest.insert(order);
            store.run("the upload", |state| state.manifest = manifest).await;
            store.run("the unlock", |state| state.locked_until.take_if(|until| *until == expiry)).await;
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(
        test.try_check(async |store, _| assert_eq!(store.snapshot().manifest, Rows::from(ORDERS))).await,
    );
}

/// An ack can fail although it has arrived, or after another replica has finished the order.
/// No redelivery then restores the row.
#[tokio::test]
async fn a_loop_undoes_its_write_when_the_ack_fails() {
    async fn serve(broker: Broker, store: Store<Rows>) -> windlass::Result<()> {
        let mut orders = broker.source("orders").await?.payloads::<u64>();
        while let Some((order, delivery)) = orders.try_next().await? {
            store.run("the insert", |rows| rows.insert(order)).await;
            if delivery.ack().await.is_err() {
                store.run("the undo", |rows| rows.remove(&order)).await;
            }
        }
        Ok(())
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(test.try_check(async |store, _| assert_eq!(store.snapshot(), Rows::from(ORDERS))).await);
}

/// A repeated first stage publishes under a new random id, which the second takes for a new payment.
#[tokio::test]
async fn a_second_stage_trusts_message_ids_that_the_first_makes_up() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<[ConsumerHandle; 2]> {
        let orders = consume(&broker, "orders", broker.clone(), |broker, order: u64, _| async move {
            Ok(broker.publish("payments", order.to_string()).await?)
        })
        .await?;
        let payments = consume(&broker, "payments", store, |store, order: u64, context| async move {
            store.run("the charge", |ledger| ledger.charge_once(context.message().id(), order)).await;
            Ok(())
        })
        .await?;
        Ok([orders, payments])
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve)).queue("payments");
    expect_failure(test.try_check(async |store, _| store.snapshot().assert_each_order_charged_once()).await);
}

/// Two replicas count from the same number, and give it to different orders.
#[tokio::test]
async fn invoice_numbers_come_from_a_counter_loaded_at_startup() {
    async fn serve(broker: Broker, store: Store<BTreeMap<u64, u64>>) -> windlass::Result<ConsumerHandle> {
        let highest = store.run("the query", |invoices| invoices.values().copied().max()).await;
        let next = Arc::new(AtomicU64::new(highest.unwrap_or(0) + 1));
        consume(&broker, "orders", (store, next), |(store, next), order: u64, _| async move {
            let number = next.fetch_add(1, SeqCst);
            store.run("the insert", |invoices| *invoices.entry(order).or_insert(number)).await;
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    expect_failure(
        test.try_check(async |store, _| {
            let numbers: Rows = store.snapshot().into_values().collect();
            assert_eq!(numbers.len(), ORDERS.len());
        })
        .await,
    );
}

/// A failed publish causes a retry, which charges again under a new key.
#[tokio::test]
async fn the_idempotency_key_contains_the_attempt() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        consume(
            &broker,
            "orders",
            (store, broker.clone()),
            |(store, broker), order: u64, context| async move {
                let key = format!("{order}-{}", context.attempt());
                store.run("the charge", |ledger| ledger.charge_once(key, order)).await;
                broker.publish("shipments", order.to_string()).await?;
                Ok(())
            },
        )
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve)).queue("shipments");
    expect_failure(test.try_check(async |store, _| store.snapshot().assert_each_order_charged_once()).await);
}
