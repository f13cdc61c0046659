//! The objects of `declare` after a lost connection.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;

use super::{Node, Object, Process, ROUND_TRIP, WRITE, exchange, queue};
use crate::broker::topology::{BindingSpec, ExchangeSpec, QueueSpec};
use crate::clock::{Clock, SystemClock};

fn bind(queue: &str, exchange: &str, key: impl Into<String>) -> Object {
    Object::Binding(BindingSpec::queue(queue, exchange, key))
}

fn auto_delete(exchange: &str) -> Object {
    Object::Exchange(ExchangeSpec::fanout(exchange).auto_delete(true))
}

impl Process {
    fn with(objects: impl IntoIterator<Item = Object>) -> Self {
        let process = Self::new(true);
        process.declare(objects);
        process
    }

    fn declare(&self, objects: impl IntoIterator<Item = Object>) {
        for object in objects {
            self.server.objects.lock().push(object.clone());
            self.restorer.add(object);
        }
    }

    /// Returns the objects that a reconnect declares on an empty broker.
    async fn restored(&self) -> Vec<Object> {
        self.server.objects.lock().clear();
        self.lose_connection().await;
        self.server.objects.lock().clone()
    }

    fn lose_bindings(&self) {
        self.server.objects.lock().retain(|object| !object.is_binding());
        self.cut();
    }

    fn bindings(&self) -> Vec<Object> {
        self.server.objects.lock().iter().filter(|object| object.is_binding()).cloned().collect()
    }
}

/// Returns the exchange `events`, and queues with 10 bindings each.
fn tenants(count: usize) -> impl Iterator<Item = Object> {
    let names = (0..count).map(|number| format!("tenant-{number}"));
    let keys = |name: String| (0..10).map(move |key| bind(&name, "events", key.to_string()));
    [exchange("events")].into_iter().chain(names.clone().map(|name| queue(&name))).chain(names.flat_map(keys))
}

#[tokio::test(start_paused = true)]
async fn an_auto_delete_exchange_returns_only_while_one_of_its_queues_is_in_use() {
    let process = Process::with([auto_delete("events")]);
    assert_eq!(process.restored().await, [auto_delete("events")], "it has never had a binding");
    let [first, second] = ["a", "b"].map(|name| {
        process.declare([Object::Queue(QueueSpec::new(name).auto_delete(true)), bind(name, "events", "")]);
        process.restorer.register(name).unwrap()
    });
    drop(first);
    assert_eq!(process.restored().await[1..], [auto_delete("events"), bind("b", "events", "")]);
    drop(second);
    assert_eq!(process.restored().await, []);

    let _next = process.restorer.register("a").unwrap();
    assert_eq!(process.restored().await[1..], [auto_delete("events"), bind("a", "events", "")]);
}

#[tokio::test(start_paused = true)]
async fn a_chain_of_auto_delete_exchanges_ends_with_its_last_binding_even_during_an_outage() {
    let link = |to, from| Object::Binding(BindingSpec::exchange(to, from, ""));
    let process = Process::with([exchange("root"), auto_delete("outer"), auto_delete("inner"), queue("q")]);
    process.declare([link("outer", "root"), link("inner", "outer"), bind("q", "inner", "")]);
    process.cut();
    process.restorer.forget_binding(&BindingSpec::queue("q", "inner", "")).await;
    assert_eq!(process.restored().await, [queue("q"), exchange("root")]);

    process.restorer.prepare_exchange("inner").await.unwrap();
    assert_eq!(process.bindings(), [link("outer", "root"), link("inner", "outer")]);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_exchange_that_is_needed_again_gets_its_bindings_although_another_source_closes() {
    let link = Object::Binding(BindingSpec::exchange("inner", "root", ""));
    let process = Process::with([exchange("root"), auto_delete("inner"), queue("q"), queue("unrelated")]);
    process.declare([link.clone(), bind("q", "inner", "")]);
    process.restorer.forget_binding(&BindingSpec::queue("q", "inner", "")).await;
    process.restored().await;

    let unrelated = process.restorer.register("unrelated").unwrap();
    let (prepared, ()) =
        futures::join!(process.restorer.prepare_exchange("inner"), async { drop(unrelated) });
    prepared.unwrap();
    assert_eq!(process.bindings(), [link]);
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_keeps_its_auto_delete_exchange_in_use() {
    let process = Process::with([auto_delete("events")]);
    for subscriber in ["a", "b"] {
        process.restorer.add_subscriber(subscriber, "events");
    }
    process.restorer.release("a");
    assert_eq!(process.restored().await, [auto_delete("events")]);
    process.restorer.release("b");
    assert_eq!(process.restored().await, []);
}

#[tokio::test(start_paused = true)]
async fn an_unrelated_queue_does_not_wait_for_2000_bindings_or_for_their_sources() {
    let process = Process::with(tenants(200).chain([queue("q"), exchange("own"), bind("q", "own", "#")]));
    process.lose_bindings();
    let start = SystemClock.now();
    let others = ["tenant-0", "tenant-199"].map(|name| process.restorer.prepare_queue(name));
    let unrelated = async {
        process.restorer.prepare_queue("q").await.unwrap();
        assert!(process.server.has(&bind("q", "own", "#")));
        SystemClock.now() - start
    };
    let (_, waited) = tokio::join!(biased; join_all(others), unrelated);
    assert!(waited < Duration::from_secs(1), "{waited:?}");
    let total = SystemClock.now() - start;
    assert!(total < WRITE * 2_203 + ROUND_TRIP * 30, "{total:?}");
    assert_eq!(process.bindings()[1..], Vec::from_iter(tenants(200).filter(Object::is_binding)));
}

#[tokio::test(start_paused = true)]
async fn many_small_topologies_share_their_round_trips() {
    let names = Vec::from_iter((0..50).map(|number| number.to_string()));
    let process =
        Process::with(names.iter().flat_map(|name| [queue(name), exchange(name), bind(name, name, "")]));
    process.lose_bindings();
    let start = SystemClock.now();
    join_all(names.iter().map(|name| process.restorer.prepare_queue(name))).await;
    assert_eq!(process.bindings().len(), 50);
    let total = SystemClock.now() - start;
    assert!(total < WRITE * 150 + ROUND_TRIP * 15, "{total:?}");
}

#[tokio::test(start_paused = true)]
async fn a_publish_waits_for_each_binding_that_its_message_can_pass() {
    let process = Process::with(tenants(20).chain([
        Object::Exchange(ExchangeSpec::topic("entry").argument("alternate-exchange", "unrouted")),
        exchange("unrouted"),
        exchange("inner"),
        exchange("expired"),
        Object::Queue(QueueSpec::new("delay").argument("x-dead-letter-exchange", "expired")),
        queue("last"),
        Object::Binding(BindingSpec::exchange("inner", "unrouted", "#")),
        bind("delay", "inner", "#"),
        bind("last", "expired", "#"),
    ]));
    process.lose_bindings();
    process.restorer.catch_up_on_exchange("entry").await.unwrap();
    assert_eq!(process.bindings().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn after_a_loss_of_data_a_caller_waits_for_the_routes_of_any_policy() {
    let process = Process::with(tenants(20).chain([queue("q")]));
    process.server.objects.lock().clear();
    process.cut();
    process.restorer.catch_up_on_queue("q").await.unwrap();
    assert_eq!(process.bindings().len(), 200);

    process.lose_bindings();
    process.restorer.catch_up_on_queue("q").await.unwrap();
    assert_eq!(process.bindings().len(), 0, "the queue has survived this time");
}

#[tokio::test(start_paused = true)]
async fn a_refusal_amid_a_batch_fails_only_its_own_binding() {
    let queues = [exchange("events"), queue("a"), queue("b"), queue("c")];
    let process = Process::with(queues);
    process.declare([bind("a", "events", ""), bind("b", "theirs", ""), bind("c", "events", "")]);
    process.lose_bindings();
    process.restorer.catch_up().await.unwrap();
    assert_eq!(process.bindings(), [bind("a", "events", ""), bind("c", "events", "")]);
    assert_eq!(
        ["a", "b", "c"].map(|name| process.restorer.check_bindings(name).is_ok()),
        [true, false, true]
    );
}

#[tokio::test(start_paused = true)]
async fn a_conflict_is_reported_for_each_queue_behind_it_until_all_bindings_are_back() {
    let link = Object::Binding(BindingSpec::exchange("inner", "events", "#"));
    let process = Process::with([exchange("events"), exchange("inner"), queue("behind"), queue("beside")]);
    process.declare([link.clone(), bind("behind", "inner", "#")]);
    process.server.delete_exchange("events");
    process.server.objects.lock().push(Object::Exchange(ExchangeSpec::direct("events")));
    process.lose_connection().await;
    process.restorer.check_bindings("beside").unwrap();
    let error = process.restorer.check_bindings("behind").unwrap_err();
    assert_eq!(error.message(), Some(r#"exchange "events" is refused"#));

    process.server.delete_exchange("events");
    process.server.is_deleting.store(true, Ordering::Relaxed);
    let end = SystemClock.now() + Duration::from_secs(7);
    while process.restorer.check_bindings("behind").is_err() && SystemClock.now() < end {
        SystemClock.sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(process.server.find(Node::Exchange("events")), Some(exchange("events")));
    assert!(process.server.has(&link));
}
