//! Ledgers of all messages, while servers and processes are killed.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::{Broker, Context, HandlerError, QueueConsumer};

use crate::support::Server;
use crate::support::child::{self, Child, arguments};
use crate::support::ledger::{Ledger, handle_as_child, publish, size};
use crate::support::nats::Nats;

const MAX_MEGABYTES: f64 = 100.0;

async fn start() -> (Nats, Broker) {
    let nats = Nats::start().await;
    let broker = windlass::open(&format!("{}?lease_ms=3000", nats.url())).await.unwrap();
    broker.create_queue("ledger").await.unwrap();
    (nats, broker)
}

fn number(body: &[u8]) -> u64 {
    str::from_utf8(body).unwrap().parse().unwrap()
}

/// Handles messages. One in ten fails at first, and one in a hundred is dead-lettered. Reports its memory at the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next tests"]
async fn child_that_survives() {
    let handle = async |body: Bytes, context: Context| {
        let number = number(&body);
        if number % 10 == 3 && context.attempt() == 1 {
            return Err(HandlerError::failed("test"));
        }
        child::send(&number.to_string());
        if number % 100 == 7 { Err(HandlerError::terminal("test")) } else { Ok(()) }
    };
    let source = windlass::open(&arguments()[0]).await.unwrap().source("ledger").await.unwrap();
    // When a server dies, the messages that wait for a retry return together. So many fail in a row.
    let consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(16);
    let consumer = consumer.retry_policy(RetryPolicy::delays([Duration::from_millis(200); 5]));
    consumer.run(child::stop_signal()).await.unwrap();
    child::send(&format!("{:.0} MB", crate::support::peak_megabytes(std::process::id())));
}

/// Runs a consumer through faults, each after another quarter of the messages.
async fn survive(name: &str, faults: u64, fault: impl AsyncFn(&Server)) {
    let (count, (nats, broker), ledger) = (size(2_000), start().await, Ledger::default());
    let mut child = Child::start("ledger::child_that_survives", &[&nats.url()]);
    let run = async {
        let publishing = tokio::spawn(publish(broker.clone(), "ledger".into(), 0..count));
        for number in 1..=faults {
            ledger.until(count * number / 4).await;
            fault(&nats.server).await;
        }
        let confirmed = publishing.await.unwrap();
        ledger.check(name, &broker, "ledger", &confirmed).await;
        confirmed
    };
    let record = async {
        while let Some(line) = child.receive().await {
            ledger.add(number(line.as_bytes()));
        }
    };
    let confirmed = tokio::select! {
        confirmed = run => confirmed,
        () = record => panic!("the consumer has ended"),
    };
    assert!(child.stop().await.success());
    let megabytes: f64 = loop {
        if let Some(number) = child.receive().await.unwrap().strip_suffix(" MB") {
            break number.parse().unwrap();
        }
    };
    println!("{name}: the consumer needed {megabytes} MB");
    assert!(megabytes < MAX_MEGABYTES);
    let letters = broker.browse("ledger.dlq", usize::MAX).await.unwrap();
    let letters: BTreeSet<_> = letters.iter().map(|letter| number(letter.body())).collect();
    assert!(confirmed.iter().all(|number| number % 100 != 7 || letters.contains(number)), "{letters:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_server_loses_no_message() {
    survive("3 killed servers", 3, async |server| {
        server.kill();
        server.restart().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_server_loses_no_message() {
    survive("a frozen server", 1, async |server| {
        server.freeze();
        SystemClock.sleep(Duration::from_secs(if size(2_000) < 20_000 { 7 } else { 30 })).await;
        server.thaw();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next test"]
async fn child_that_consumes() {
    let [url, queue, count] = arguments().try_into().unwrap();
    handle_as_child(windlass::open(&url).await.unwrap(), &queue, count.parse().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_consumer_loses_no_message() {
    let (count, (nats, broker), ledger) = (size(2_000), start().await, Ledger::default());
    let confirmed = publish(broker.clone(), "ledger".into(), 0..count).await;
    ledger.kill_consumer("ledger::child_that_consumes", &nats.url(), "ledger", count / 4).await;
    assert!(broker.stats("ledger").await.unwrap().in_flight > Some(0), "it died with no message in flight");
    let consumer = ledger.consume(&broker, "ledger").await;
    ledger.check("a killed consumer", &broker, "ledger", &confirmed).await;
    consumer.stop().await;
}
