//! Services that stay correct through duplicates, crashes, deploys and network trouble.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::TryStreamExt;
use tokio::sync::{Mutex, mpsc, oneshot};
use windlass::crash_test::CrashTest;
use windlass::handler::Forward;
use windlass::{
    BatchConsumer, BatchContext, Broker, ConsumerHandle, Consumers, Context, HandlerError, QueueConsumer,
};

use super::fakes::{
    Ledger, ORDERS, Rows, Store, UserChange, Users, consume, orders_in, patient_retries, user_change,
    with_orders,
};
use crate::support::{is_full_size, sized};

/// Each fault still happens alone, and a slow call still outlasts the locks and the timeouts of these services.
fn shortened<S: Clone + Send + 'static>(test: CrashTest<S>) -> CrashTest<S> {
    if is_full_size() { test } else { test.seeds(5).longest_delay(Duration::from_secs(60)) }
}

/// Publishes only these orders, for a service whose many waits make each one expensive.
fn with_only<S: Clone + Send + 'static>(orders: &[u64], test: CrashTest<S>) -> CrashTest<S> {
    orders.iter().fold(test, |test, order| test.publish("orders", order.to_string()))
}

/// The cache holds only committed orders, and the transaction recognizes all other duplicates.
#[tokio::test]
async fn a_local_cache_stands_in_front_of_an_inbox() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        let seen = Arc::new(Mutex::new(Rows::new()));
        consume(&broker, "orders", (store, seen), |(store, seen), order: u64, _| async move {
            if seen.lock().await.contains(&order) {
                return Ok(());
            }
            store.run("the charge", |ledger| ledger.charge_once(order, order)).await;
            seen.lock().await.insert(order);
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    shortened(test).check(async |store, _| store.snapshot().assert_each_order_charged_once()).await;
}

/// A row commits with its charge, and is deleted only after the broker has confirmed its message.
#[tokio::test]
async fn every_replica_relays_a_shared_outbox() {
    #[derive(Clone, Default)]
    struct State {
        ledger: Ledger,
        outbox: Rows,
    }

    async fn relay(broker: Broker, store: Store<State>) {
        loop {
            for order in store.run("the poll", |state| state.outbox.clone()).await {
                if broker.publish("shipments", order.to_string()).await.is_ok() {
                    store.run("the deletion", |state| state.outbox.remove(&order)).await;
                }
            }
            broker.clock().sleep(Duration::from_secs(2)).await;
        }
    }

    async fn serve(broker: Broker, store: Store<State>) -> windlass::Result<ConsumerHandle> {
        tokio::spawn(relay(broker.clone(), store.clone()));
        consume(&broker, "orders", store, |store, order: u64, _| async move {
            store
                .run("the transaction", |state| {
                    if state.ledger.charge_once(order, order) {
                        state.outbox.insert(order);
                    }
                })
                .await;
            Ok(())
        })
        .await
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve))
        .queue("shipments")
        .until(async |store: Store<State>| store.snapshot().outbox.is_empty());
    shortened(test)
        .check(async |store, queues| {
            store.snapshot().ledger.assert_each_order_charged_once();
            assert_eq!(orders_in(&queues, "shipments"), Rows::from(ORDERS));
        })
        .await;
}

/// The lock of a dead replica expires, and the write of a stalled one is refused and repeated.
#[tokio::test]
async fn an_expiring_lock_fences_its_former_holders() {
    #[derive(Clone, Default)]
    struct State {
        locked_until: Option<SystemTime>,
        token: u64,
        manifest: Rows,
    }

    impl State {
        fn lock(&mut self, now: SystemTime) -> Option<u64> {
            if self.locked_until.is_some_and(|until| now < until) {
                return None;
            }
            self.locked_until = Some(now + Duration::from_secs(30));
            self.token += 1;
            Some(self.token)
        }

        fn commit(&mut self, token: u64, manifest: Rows) -> anyhow::Result<()> {
            anyhow::ensure!(token == self.token, "the lock has a new holder");
            self.manifest = manifest;
            self.locked_until = None;
            Ok(())
        }
    }

    async fn serve(broker: Broker, store: Store<State>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", store, |store, order: u64, context| async move {
            let now = context.clock().wall();
            let Some(token) = store.run("the lock", |state| state.lock(now)).await else {
                return Err(HandlerError::later(Duration::from_secs(10)).into());
            };
            let mut manifest = store.run("the download", |state| state.manifest.clone()).await;
            manifest.insert(order);
            store.run("the commit", |state| state.commit(token, manifest)).await
        })
        .await
    }

    let orders = &ORDERS[..sized(2, 3)];
    let test = with_only(orders, CrashTest::new(async || Store::default(), serve));
    shortened(test)
        .check(async |store, _| assert_eq!(Vec::from_iter(store.snapshot().manifest), orders))
        .await;
}

/// Each version applies once and in order: an early one is postponed, and an old one is skipped.
#[tokio::test]
async fn an_early_change_waits_for_its_predecessor() {
    async fn serve(broker: Broker, store: Store<Users>) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "users", store, |store, change: UserChange, _| async move {
            let is_early = store
                .run("the transaction", |users| {
                    let next = users.get(&change.user).map_or(1, |(version, _)| version + 1);
                    if change.version == next {
                        users.insert(change.user, (change.version, change.name));
                    }
                    change.version > next
                })
                .await;
            if is_early {
                return Err(HandlerError::later(Duration::from_secs(3)).into());
            }
            Ok(())
        })
        .await
    }

    let test = CrashTest::new(async || Store::default(), serve)
        .publish("users", user_change(1, 1, Some("Ada")))
        .publish("users", user_change(2, 1, Some("Bob")))
        .publish("users", user_change(1, 2, None));
    shortened(test)
        .check(async |store, _| {
            let expected = Users::from([(1, (2, None)), (2, (1, Some("Bob".to_owned())))]);
            assert_eq!(store.snapshot(), expected);
        })
        .await;
}

/// Each order has its own key and its own result, so the grouping into batches does not matter.
#[tokio::test]
async fn a_batch_rejects_only_its_invalid_order() {
    async fn book(store: Store<Ledger>, orders: Vec<u64>) -> Vec<Result<(), HandlerError>> {
        let mut results = Vec::new();
        for order in orders {
            if order == 0 {
                results.push(Err(HandlerError::terminal("order numbers start at 1")));
            } else {
                store.run("the charge", |ledger| ledger.charge_once(order, order)).await;
                results.push(Ok(()));
            }
        }
        results
    }

    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<ConsumerHandle> {
        let handler = move |orders: Vec<u64>, _: BatchContext| book(store.clone(), orders);
        BatchConsumer::new(broker.source("orders").await?, handler).max_batch_size(3).start()
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve))
        .publish("orders", "0")
        .allow_dead_letters();
    shortened(test)
        .check(async |store, queues| {
            store.snapshot().assert_each_order_charged_once();
            let rejected = queues.dead_letters("orders");
            assert!(!rejected.is_empty());
        })
        .await;
}

/// The ack comes last, and each step can repeat. After an error, the process exits and is restarted.
#[tokio::test]
async fn a_loop_exits_at_any_broker_error() {
    async fn serve(broker: Broker, store: Store<Ledger>) -> windlass::Result<()> {
        let mut orders = broker.source("orders").await?.payloads::<u64>();
        while let Some((order, delivery)) = orders.try_next().await? {
            store.run("the charge", |ledger| ledger.charge_once(order, order)).await;
            broker.publish("shipments", order.to_string()).await?;
            delivery.ack().await?;
        }
        Ok(())
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve)).queue("shipments");
    shortened(test)
        .check(async |store, queues| {
            store.snapshot().assert_each_order_charged_once();
            assert_eq!(orders_in(&queues, "shipments"), Rows::from(ORDERS));
        })
        .await;
}

/// A background task does the writes, but no handler returns before its order has committed.
#[tokio::test]
async fn handlers_wait_for_a_group_commit() {
    type Write = (u64, oneshot::Sender<()>);

    async fn submit(writer: mpsc::Sender<Write>, order: u64) -> anyhow::Result<()> {
        let (done, committed) = oneshot::channel();
        writer.send((order, done)).await?;
        Ok(committed.await?)
    }

    async fn serve(broker: Broker, store: Store<Rows>) -> windlass::Result<ConsumerHandle> {
        let (writer, mut pending) = mpsc::channel::<Write>(16);
        tokio::spawn(async move {
            let mut group = Vec::new();
            while pending.recv_many(&mut group, 16).await > 0 {
                store.run("the commit", |rows| rows.extend(group.iter().map(|(order, _)| *order))).await;
                for (_, done) in group.drain(..) {
                    let _ = done.send(());
                }
            }
        });
        let handler = move |order: u64, _: Context| submit(writer.clone(), order);
        QueueConsumer::new(broker.source("orders").await?, handler).max_concurrent(4).start()
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve));
    shortened(test).check(async |store, _| assert_eq!(store.snapshot(), Rows::from(ORDERS))).await;
}

/// Parcels are recorded in a set, and every delivery that finds the set complete publishes.
#[tokio::test]
async fn an_order_ships_when_both_of_its_parcels_are_packed() {
    async fn split(order: u64, _: Context) -> Result<Forward, HandlerError> {
        Ok(Forward::new()
            .publish("parcels", format!("[{order}, 1]"))
            .publish("parcels", format!("[{order}, 2]")))
    }

    async fn serve(broker: Broker, store: Store<BTreeSet<(u64, u64)>>) -> windlass::Result<Consumers> {
        let orders = QueueConsumer::new(broker.source("orders").await?, Forward::with(broker.clone(), split))
            .retry_policy(patient_retries())
            .start()?;
        let parcels = consume(
            &broker,
            "parcels",
            (store, broker.clone()),
            |(store, broker), parcel: (u64, u64), _| async move {
                let (order, _) = parcel;
                store.run("the insert", |packed| packed.insert(parcel)).await;
                let packed = store.run("the query", |packed| packed.clone()).await;
                if packed.contains(&(order, 1)) && packed.contains(&(order, 2)) {
                    broker.publish("shipments", order.to_string()).await?;
                }
                Ok(())
            },
        )
        .await?;
        Ok(Consumers::new([orders, parcels]))
    }

    let orders = &ORDERS[..sized(1, 2)];
    let test = with_only(orders, CrashTest::new(async || Store::default(), serve))
        .queue("parcels")
        .queue("shipments");
    shortened(test)
        .check(async |_, queues| assert_eq!(Vec::from_iter(orders_in(&queues, "shipments")), orders))
        .await;
}

/// A page is appended only at its own offset, and a cancelled export fails, so it is delivered again.
#[tokio::test]
async fn a_slow_export_resumes_from_its_last_page() {
    async fn serve(
        broker: Broker,
        store: Store<BTreeMap<u64, Vec<usize>>>,
    ) -> windlass::Result<ConsumerHandle> {
        consume(&broker, "orders", store, |store, order: u64, context| async move {
            let first = store.run("the query", |exports| exports.get(&order).map_or(0, Vec::len)).await;
            for page in first..2 {
                let render = context.clock().sleep(Duration::from_secs(20));
                if context.cancellation().run_until_cancelled(render).await.is_none() {
                    anyhow::bail!("the export was cancelled");
                }
                store
                    .run("the append", |exports| {
                        let pages = exports.entry(order).or_default();
                        if pages.len() == page {
                            pages.push(page);
                        }
                    })
                    .await;
            }
            Ok(())
        })
        .await
    }

    let orders = &ORDERS[..sized(1, 3)];
    let test = with_only(orders, CrashTest::new(async || Store::default(), serve));
    shortened(test)
        .check(async |store, _| {
            assert_eq!(Vec::from_iter(store.snapshot().into_values()), vec![[0, 1]; orders.len()])
        })
        .await;
}

/// The job is stored before the ack. A killed process is replaced by one that finishes all stored jobs,
/// which is safe beside other replicas because the charge is idempotent.
#[tokio::test]
async fn a_loop_acks_early_and_recovers_its_jobs_at_startup() {
    #[derive(Clone, Default)]
    struct State {
        ledger: Ledger,
        jobs: Rows,
    }

    async fn finish(store: &Store<State>, order: u64) {
        store.run("the charge", |state| state.ledger.charge_once(order, order)).await;
        store.run("the deletion", |state| state.jobs.remove(&order)).await;
    }

    async fn serve(broker: Broker, store: Store<State>) -> windlass::Result<()> {
        for order in store.run("the recovery", |state| state.jobs.clone()).await {
            finish(&store, order).await;
        }
        let mut orders = broker.source("orders").await?.payloads::<u64>();
        while let Some((order, delivery)) = orders.try_next().await? {
            store.run("the insert", |state| state.jobs.insert(order)).await;
            if let Err(error) = delivery.ack().await {
                eprintln!("order {order} may arrive again: {error}");
            }
            finish(&store, order).await;
        }
        Ok(())
    }

    let test = with_orders(CrashTest::new(async || Store::default(), serve))
        .until(async |store: Store<State>| store.snapshot().jobs.is_empty());
    shortened(test).check(async |store, _| store.snapshot().ledger.assert_each_order_charged_once()).await;
}
