//! Tests of publishes during an outage, with a broker that takes 10 ms to accept or refuse a connection.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, join_all};

use super::{Gate, OnOutage, Route};
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};

const MINUTE: Duration = Duration::from_secs(60);
const OUTAGE: Duration = Duration::from_secs(3);
const HANDSHAKE: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Broker {
    gate: Gate,
    refusal: Mutex<Option<Error>>,
    is_connected: AtomicBool,
    attempts: AtomicU32,
    stored: Mutex<Vec<u32>>,
}

impl Broker {
    fn refusing(error: Error) -> Self {
        Self { refusal: Mutex::new(Some(error)), ..Self::default() }
    }

    fn away() -> Self {
        Self::refusing(Error::new(ErrorKind::Disconnected, "connect").with_message("connection refused"))
    }

    fn come_back(&self) {
        *self.refusal.lock().unwrap() = None;
    }

    async fn come_back_after(&self, time: Duration) {
        SystemClock.sleep(time).await;
        self.come_back();
    }

    async fn connect(&self) -> Result<()> {
        if !self.is_connected.load(Ordering::Relaxed) {
            self.attempts.fetch_add(1, Ordering::Relaxed);
            SystemClock.sleep(HANDSHAKE).await;
            self.refusal.lock().unwrap().clone().map_or(Ok(()), Err)?;
            self.is_connected.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn publish(&self, number: u32) -> Result<()> {
        self.publish_with(number, OnOutage::Wait).await
    }

    async fn publish_with(&self, number: u32, on_outage: OnOutage) -> Result<()> {
        let is_connected = &|| self.is_connected.load(Ordering::Relaxed);
        let (arrival, route) = (self.gate.arrive(), Route { line: "", is_connected, on_outage });
        let ((), turn) = self.gate.pass(arrival, arrival.time + MINUTE, route, || self.connect()).await?;
        turn.send(pin!(async {
            self.stored.lock().unwrap().push(number);
            SystemClock.sleep(HANDSHAKE).await;
        }))
        .await;
        Ok(())
    }

    fn stored(&self) -> Vec<u32> {
        self.stored.lock().unwrap().clone()
    }
}

#[tokio::test(start_paused = true)]
async fn publishes_wait_for_a_broker_that_is_away_for_three_seconds_and_keep_their_order() {
    let (broker, started) = (Broker::away(), SystemClock.now());
    let publishes = (0..40).map(async |number| {
        SystemClock.sleep(Duration::from_millis(100) * number).await;
        broker.publish(number).await.unwrap();
    });
    join(join_all(publishes), broker.come_back_after(OUTAGE)).await;
    assert_eq!(broker.stored(), Vec::from_iter(0..40));
    assert!(SystemClock.now() - started < Duration::from_secs(4));
    assert!(broker.attempts.into_inner() < 15, "only the first publish connects");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn the_publishes_of_several_tasks_keep_their_order() {
    let broker = Arc::new(Broker::away());
    let tasks = Vec::from_iter((0..500).map(|number| {
        let broker = Arc::clone(&broker);
        let mut publish = Box::pin(async move { broker.publish(number).await });
        assert!(publish.as_mut().now_or_never().is_none());
        tokio::spawn(publish)
    }));
    broker.come_back();
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    assert_eq!(broker.stored(), Vec::from_iter(0..500));
}

#[tokio::test(start_paused = true)]
async fn a_timeout_names_the_last_connection_error_and_the_message_is_never_sent() {
    let (broker, started) = (Broker::away(), SystemClock.now());
    for result in join_all([1, 2, 3].map(|number| broker.publish(number))).await {
        let error = result.unwrap_err();
        assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Disconnected, true));
        assert!(error.to_string().contains("connection refused"), "{error}");
    }
    assert_eq!(SystemClock.now() - started, MINUTE);
    broker.come_back();
    broker.publish(4).await.unwrap();
    assert_eq!(broker.stored(), [4]);
}

#[tokio::test(start_paused = true)]
async fn an_error_that_waiting_cannot_cure_fails_all_publishes_after_one_attempt() {
    let error = |kind| Error::new(kind, "connect");
    let bad_certificate = error(ErrorKind::Disconnected).with_transient(false);
    let lasting = [ErrorKind::Unauthorized, ErrorKind::NotFound, ErrorKind::Closed].map(error);
    for refusal in lasting.into_iter().chain([bad_certificate]) {
        let (broker, started) = (Broker::refusing(refusal.clone().until_repaired()), SystemClock.now());
        for result in join_all([1, 2, 3].map(|number| broker.publish(number))).await {
            assert_eq!(result.unwrap_err().kind(), refusal.kind());
        }
        assert_eq!((SystemClock.now() - started, broker.attempts.into_inner()), (HANDSHAKE, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_publish_is_withdrawn() {
    let broker = Broker::away();
    let (mut cancelled, mut second) = (Box::pin(broker.publish(1)), pin!(broker.publish(2)));
    assert!(cancelled.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
    drop(cancelled);
    join(second, broker.come_back_after(OUTAGE)).await.0.unwrap();
    assert_eq!(broker.stored(), [2]);
}

#[tokio::test(start_paused = true)]
async fn a_publish_that_is_not_polled_holds_up_the_next_one_only_until_its_own_timeout() {
    let broker = Broker::away();
    let mut neglected = pin!(broker.publish(1));
    assert!(neglected.as_mut().now_or_never().is_none());
    broker.come_back_after(OUTAGE).await;
    broker.publish(2).await.unwrap();
    assert_eq!(neglected.await.unwrap_err().kind(), ErrorKind::Disconnected);
    assert_eq!(broker.stored(), [2]);
}

#[tokio::test(start_paused = true)]
async fn the_copy_of_a_delivery_does_not_wait() {
    let (broker, started) = (Broker::away(), SystemClock.now());
    let mut waiting = pin!(broker.publish(1));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert_eq!(broker.publish_with(2, OnOutage::Fail).await.unwrap_err().operation(), "connect");
    assert_eq!(SystemClock.now() - started, HANDSHAKE);
}
