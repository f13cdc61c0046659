//! A ledger of numbered messages, for tests in which connections, servers and processes fail.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::sync::watch;
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw;
use windlass::{Broker, ConsumerHandle, Context, ErrorKind, HandlerError, QueueConsumer};

use super::child::{self, Child};
use super::wait::{LIMIT, bounded, is_empty, until};

/// Returns the number of messages: `WINDLASS_LEDGER`, or `default`.
pub fn size(default: u64) -> u64 {
    std::env::var("WINDLASS_LEDGER").map_or(default, |size| size.parse().expect("a number"))
}

/// Publishes as many messages as there are numbers, each until it is confirmed. Returns the numbers of the confirmed ones.
pub async fn publish(broker: Broker, queue: String, numbers: Range<u64>) -> BTreeSet<u64> {
    let until_confirmed = async |mut number: u64| loop {
        match broker.publish(&queue, number.to_string()).await {
            Ok(()) => break number,
            // It was not sent.
            Err(error) if error.kind() == ErrorKind::Disconnected => {}
            // It may be in the queue, and would hide the loss of a second one with its number.
            Err(_) => number += 1_000_000,
        }
        SystemClock.sleep(Duration::from_millis(50)).await;
    };
    let publish = |number| bounded("a message is confirmed", until_confirmed(number));
    stream::iter(numbers).map(publish).buffer_unordered(100).collect().await
}

/// Handles `count` messages for [`Ledger::kill_consumer`]. All further messages stay in flight.
pub async fn handle_as_child(broker: Broker, queue: &str, count: u64) {
    let started = Arc::new(AtomicU64::new(0));
    let handle = move |body: Bytes, _: Context| {
        let is_enough = started.fetch_add(1, Ordering::Relaxed) >= count;
        async move {
            if is_enough {
                std::future::pending::<()>().await;
            }
            child::send(std::str::from_utf8(&body).unwrap());
            Ok::<_, HandlerError>(())
        }
    };
    let source = broker.source(queue).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(16);
    consumer.run(std::future::pending()).await.unwrap();
}

/// The numbers of the handled messages.
#[derive(Clone, Default)]
pub struct Ledger(watch::Sender<Handled>);

#[derive(Default)]
struct Handled {
    numbers: BTreeSet<u64>,
    calls: Vec<u64>,
}

impl Ledger {
    /// Starts a consumer that handles each message with success.
    pub async fn consume(&self, broker: &Broker, queue: &str) -> ConsumerHandle {
        let ledger = self.clone();
        let handle = move |body: Bytes, _: Context| {
            ledger.add(std::str::from_utf8(&body).unwrap().trim().parse().unwrap());
            std::future::ready(Ok::<_, HandlerError>(()))
        };
        let source = broker.source(queue).await.unwrap();
        QueueConsumer::with_codec(source, Raw, handle).max_concurrent(16).start().unwrap()
    }

    /// Adds the messages of a test that sends them, as [`handle_as_child`] does. Kills its process after `count` of them.
    pub async fn kill_consumer(&self, test: &str, url: &str, queue: &str, count: u64) {
        let mut child = Child::start(test, &[url, queue, &count.to_string()]);
        for _ in 0..count {
            self.add(child.receive().await.expect("the child runs").parse().unwrap());
        }
        child.kill().await;
        while let Some(number) = child.receive().await {
            self.add(number.parse().unwrap());
        }
    }

    pub fn add(&self, number: u64) {
        self.0.send_modify(|handled| {
            handled.numbers.insert(number);
            handled.calls.push(number);
        });
    }

    /// Returns the number of different messages that are handled.
    pub fn count(&self) -> u64 {
        self.0.borrow().numbers.len() as u64
    }

    /// Returns the numbers in the order in which they were added, with repetitions.
    pub fn calls(&self) -> Vec<u64> {
        self.0.borrow().calls.clone()
    }

    /// Waits until `count` different messages are handled.
    pub async fn until(&self, count: u64) {
        let mut handled = self.0.subscribe();
        while (handled.borrow_and_update().numbers.len() as u64) < count {
            bounded("another message is handled", handled.changed()).await.unwrap();
        }
    }

    /// Waits until each confirmed message is handled and the queue is empty. Prints a summary.
    pub async fn check(&self, faults: &str, broker: &Broker, queue: &str, confirmed: &BTreeSet<u64>) {
        assert!(!confirmed.is_empty(), "{faults}: no message was confirmed");
        let mut handled = self.0.subscribe();
        while !handled.borrow_and_update().numbers.is_superset(confirmed) {
            if within(&SystemClock, LIMIT, handled.changed()).await.is_none() {
                let lost: Vec<_> =
                    confirmed.difference(&handled.borrow().numbers).take(10).copied().collect();
                panic!("{faults}: confirmed, and never handled: {lost:?}");
            }
        }
        until("the queue is empty", || is_empty(broker, queue)).await;
        let handled = self.0.borrow();
        let again = handled.calls.len() - handled.numbers.len();
        println!("{faults}: {} confirmed, 0 lost, {again} handled again", confirmed.len());
    }
}
