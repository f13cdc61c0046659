//! Time limits, events, outages and the end of clients.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use windlass::ErrorKind::{Disconnected, Unconfirmed};
use windlass::connection::{ConnectionEvent, Settings};
use windlass::{Broker, Connector};

use crate::secured::{Secured, assert_fails, exercise};
use crate::steps::bodies;
use crate::support::kafka::Kafka;
use crate::support::{Direction, Ports, Proxy, bounded, until};

/// The events of a broker. Each of its threads and clients keeps a second reference alive.
type Events = Arc<Mutex<Vec<String>>>;

/// Connects to a listener, and publishes to a queue with its name.
async fn connect(name: &str, parameters: &str) -> (Broker, &'static Proxy, Events) {
    let (secured, events) = (Secured::shared().await, Events::default());
    let (url, seen) = (secured.url(name, "", &format!("group={name}&{parameters}")), Arc::clone(&events));
    let connector = Connector::new(Settings::new(url)).on_event(move |event| {
        let is_loss = matches!(event, ConnectionEvent::Lost { .. });
        seen.lock().unwrap().push(if is_loss { "lost".into() } else { event.to_string() });
    });
    let broker = connector.connect().await.unwrap();
    broker.create_queue(name).await.unwrap();
    until("publishing works", async || broker.publish(name, "first").await.is_ok()).await;
    (broker, secured.proxy(name), events)
}

#[tokio::test]
async fn the_start_waits_for_the_broker_and_an_unreachable_advertised_address_is_named() {
    let secured = Secured::shared().await;
    let proxy = secured.proxy("late");
    proxy.refuse(true).await;
    let [unlimited, limited] = [0, 500].map(|limit| {
        let url = secured.url("late", "", &format!("startup_timeout_ms={limit}"));
        tokio::spawn(Connector::new(Settings::new(url)).connect())
    });
    let error = limited.await.unwrap().unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("check that the broker is running"),
        "{error:?}"
    );

    secured.kafka.create_topic("late", 1, &[]).await;
    let port = secured.direct_port("late");
    let url = format!("kafka://127.0.0.1:{port}?startup_timeout_ms=2000&publish_timeout_ms=1000");
    until("the error names the address", async || {
        // The client leaves the host of the URL when it has the advertised one. That can be before the start is over.
        let published = async { windlass::open(&url).await?.publish("late", "lamp").await };
        let error = published.await.unwrap_err().to_string();
        error.contains(&proxy.port().to_string()) && error.contains("advertised.listeners")
    })
    .await;

    assert!(!unlimited.is_finished());
    proxy.refuse(false).await;
    bounded("connect", unlimited).await.unwrap().unwrap().publish("late", "lamp").await.unwrap();
}

#[tokio::test]
async fn dead_and_silent_hosts_are_passed_over() {
    let (kafka, dead) = (Kafka::shared().await, Ports::claim().unwrap());
    let silent = Proxy::start(kafka.server.port());
    silent.swallow(Direction::ToBroker, true);
    let url = format!(
        "kafka://127.0.0.1:{},127.0.0.1:{},{}?group=hosts",
        dead.plain,
        silent.port(),
        kafka.address()
    );
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("hosts").await.unwrap();
    exercise(&broker, "hosts").await;
}

#[tokio::test]
async fn a_lost_connection_is_reported_and_nothing_is_sent_meanwhile() {
    let (broker, proxy, events) = connect("lost", "publish_timeout_ms=1000").await;
    proxy.refuse(true).await;
    proxy.cut().await;
    until("the loss is reported", async || events.lock().unwrap().len() == 2).await;
    assert_fails(broker.publish("lost", "unsent").await, Disconnected, "the last connection error");
    proxy.refuse(false).await;
    until("publishing works", async || broker.publish("lost", "last").await.is_ok()).await;
    let stored = broker.browse("lost", 999).await.unwrap();
    // A publish that was not confirmed in time is repeated.
    assert_eq!(BTreeSet::from_iter(bodies(&stored)), ["first", "last"].into());
    broker.close().await.unwrap();
    let connected = format!("connected to 127.0.0.1:{}", proxy.port());
    assert_eq!(*events.lock().unwrap(), [&connected, "lost", &connected]);
}

#[tokio::test]
async fn a_record_whose_confirmation_is_lost_is_unconfirmed_or_stored_once() {
    let (hasty, proxy, _) = connect("silent", "publish_timeout_ms=1000").await;
    let (patient, ..) = connect("silent", "publish_timeout_ms=180000").await;
    let direct = Secured::shared().await.kafka.open("silent").await;
    let count =
        async || direct.browse("silent", 999).await.unwrap().iter().filter(|m| m.body() == "once").count();
    proxy.swallow(Direction::ToClient, true);
    let (published, ()) = tokio::join!(patient.publish("silent", "once"), async {
        assert_fails(hasty.publish("silent", "lamp").await, Unconfirmed, "unknown");
        until("the record is stored", async || count().await == 1).await;
        proxy.refuse(true).await;
        proxy.cut().await;
        proxy.swallow(Direction::ToClient, false);
        proxy.refuse(false).await;
    });
    published.unwrap();
    assert_eq!(count().await, 1);
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn each_method_names_the_address_of_a_broker_that_is_down() {
    let (broker, proxy, events) = connect("down", "").await;
    proxy.refuse(true).await;
    proxy.cut().await;
    until("the loss is reported", async || events.lock().unwrap().len() == 2).await;
    let calls = Box::pin(async {
        tokio::join!(
            broker.publish("down", "lamp"),
            broker.create_queue("down"),
            broker.delete_queue("down"),
            async { broker.source("down").await.map(drop) },
            async { broker.stats("down").await.map(drop) },
            async { broker.browse("down", 1).await.map(drop) },
        )
    });
    for error in <[_; 6]>::from(bounded("all calls end", calls).await).map(Result::unwrap_err) {
        assert!(error.is_transient() && error.to_string().contains(&proxy.port().to_string()), "{error:?}");
    }
    drop(broker);
    until("all clients end", async || Arc::strong_count(&events) == 1).await;
}

#[tokio::test]
async fn dropping_or_closing_a_broker_ends_all_clients() {
    let (broker, proxy, events) = connect("closing", "").await;
    drop((broker.source("closing").await.unwrap(), broker));
    until("all clients end", async || Arc::strong_count(&events) == 1).await;

    let (broker, _, events) = connect("closing", "publish_timeout_ms=3600000").await;
    proxy.swallow(Direction::ToClient, true);
    let mut waiting = Box::pin(broker.publish("closing", "lamp"));
    assert!((&mut waiting).now_or_never().is_none());
    let direct = Secured::shared().await.kafka.open("closing").await;
    until("the record is stored", async || direct.stats("closing").await.unwrap().ready == 3).await;
    broker.close().await.unwrap();
    proxy.swallow(Direction::ToClient, false);
    // The client ends while this future rests. So the thread of the runtime does not wait for that.
    proxy.until(|counts| counts.open() == 0).await;
    assert_fails(bounded("the publish ends", waiting).await, Unconfirmed, "unknown");
    drop(broker);
    until("all clients end", async || Arc::strong_count(&events) == 1).await;
}
