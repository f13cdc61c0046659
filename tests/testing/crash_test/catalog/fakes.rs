//! Fakes of the systems that outlive a process, and the messages that the services receive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::json;
use windlass::consumer::RetryPolicy;
use windlass::crash_test::{CrashTest, Queues, point};
use windlass::{Broker, ConsumerHandle, Context, Message, QueueConsumer};

/// The orders that [`with_orders`] publishes.
pub(super) const ORDERS: [u64; 3] = [1, 2, 3];

/// A database or a remote API that never fails.
#[derive(Clone, Default)]
pub(super) struct Store<T>(Arc<Mutex<T>>);

impl<T: Clone> Store<T> {
    /// Runs one atomic request, such as a serializable transaction.
    pub(super) async fn run<R>(&self, name: &str, request: impl FnOnce(&mut T) -> R) -> R {
        point(&format!("before {name}")).await;
        let response = request(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
        point(&format!("after {name}")).await;
        response
    }

    /// Returns the content, for an assertion.
    pub(super) fn snapshot(&self) -> T {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Charges for orders, and the idempotency keys that have been used.
#[derive(Clone, Default)]
pub(super) struct Ledger {
    pub(super) keys: BTreeSet<String>,
    pub(super) charges: Vec<u64>,
}

impl Ledger {
    /// Charges an order, and returns true, unless the key has been used.
    pub(super) fn charge_once(&mut self, key: impl ToString, order: u64) -> bool {
        let is_new = self.keys.insert(key.to_string());
        if is_new {
            self.charges.push(order);
        }
        is_new
    }

    pub(super) fn assert_each_order_charged_once(mut self) {
        self.charges.sort_unstable();
        assert_eq!(self.charges, ORDERS);
    }
}

/// A table of order numbers with a unique index.
pub(super) type Rows = BTreeSet<u64>;

/// The version and the name of each user. A deleted user has no name.
pub(super) type Users = BTreeMap<u64, (u64, Option<String>)>;

/// A new version of a user. Without a name, it deletes the user.
#[derive(serde::Deserialize)]
pub(super) struct UserChange {
    pub(super) user: u64,
    pub(super) version: u64,
    pub(super) name: Option<String>,
}

/// Publishes [`ORDERS`] to the queue `orders`.
pub(super) fn with_orders<S: Clone + Send + Sync + 'static>(test: CrashTest<S>) -> CrashTest<S> {
    ORDERS.iter().fold(test, |test, order| test.publish("orders", order.to_string()))
}

pub(super) fn user_change(user: u64, version: u64, name: Option<&str>) -> Message {
    json!({ "user": user, "version": version, "name": name }).into()
}

/// Returns the distinct orders in a queue.
pub(super) fn orders_in(queues: &Queues, queue: &str) -> Rows {
    queues.messages(queue).iter().filter_map(|message| serde_json::from_slice(message.body()).ok()).collect()
}

/// Starts a consumer with one worker, and with enough retries to outlast network trouble.
pub(super) async fn consume<T, S, F>(
    broker: &Broker,
    queue: &str,
    state: S,
    handler: impl Fn(S, T, Context) -> F + Send + Sync + 'static,
) -> windlass::Result<ConsumerHandle>
where
    T: DeserializeOwned + Send + Sync + 'static,
    S: Clone + Send + Sync + 'static,
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let call = move |payload: T, context: Context| handler(state.clone(), payload, context);
    QueueConsumer::new(broker.source(queue).await?, call).retry_policy(patient_retries()).start()
}

pub(super) fn patient_retries() -> RetryPolicy {
    RetryPolicy::delays((1..=100).map(Duration::from_secs))
}
