//! Tests of the batcher, with a broker that takes a fixed time for each request.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{join, join_all};

use super::backlog::Backlog;
use super::{BatchSink, Batcher, Item, Limits};
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Error, ErrorKind, Result};

const LIMIT: Duration = Duration::from_secs(8);
const FAST: Duration = Duration::from_millis(20);

/// A text that starts with a capital letter belongs to the group of that letter.
impl Item for &'static str {
    fn bytes(&self) -> usize {
        self.len()
    }

    fn group(&self) -> Option<&str> {
        self.get(..1).filter(|first| first.chars().all(char::is_uppercase))
    }
}

type Requests = Arc<Mutex<Vec<Vec<&'static str>>>>;

struct Fake(Requests, Duration);

impl BatchSink for Fake {
    type Item = &'static str;
    type Link = ();

    const LIMITS: Limits = Limits { messages: 10, bytes: 30, batches: 4, first_capacity: 40 };

    async fn connect(&self) -> Result<()> {
        Ok(())
    }

    async fn send(&self, (): &(), items: &[&'static str]) -> Result<Vec<Result<()>>> {
        self.0.lock().unwrap().push(items.to_vec());
        SystemClock.sleep(self.1).await;
        match items.iter().find(|item| ["bad", "cut"].contains(item)) {
            Some(&"bad") => Err(Error::new(ErrorKind::Invalid, "publish")),
            Some(_) => Err(Error::new(ErrorKind::Disconnected, "publish")),
            None => Ok(vec![Ok(()); items.len()]),
        }
    }

    fn may_concern_some(_: &Error, _: &[&'static str]) -> bool {
        true
    }
}

fn batcher(time: Duration) -> (Batcher<Fake>, Requests) {
    let requests = Requests::default();
    (Batcher::new(Fake(Arc::clone(&requests), time), LIMIT), requests)
}

/// Publishes messages at once. Returns their errors, and the requests.
async fn burst(time: Duration, items: &[&'static str]) -> (Vec<Option<ErrorKind>>, Vec<Vec<&'static str>>) {
    let (batcher, requests) = batcher(time);
    let results = join_all(items.iter().map(|item| batcher.publish(item))).await;
    let errors = results.into_iter().map(|result| result.err().map(|error| error.kind())).collect();
    (errors, requests.lock().unwrap().clone())
}

#[tokio::test(start_paused = true)]
async fn batches_keep_their_limits_and_the_order() {
    let large = "a message that is larger than a batch";
    let items = [&["a"; 13][..], &["twelve bytes"; 3], &[large, "z"]].concat();
    let (errors, requests) = burst(FAST, &items).await;
    assert_eq!(errors, [None; 18]);
    assert_eq!(requests.iter().map(Vec::len).collect::<Vec<_>>(), [1, 10, 4, 1, 1, 1]);
    assert_eq!(requests.concat(), items);
}

#[tokio::test(start_paused = true)]
async fn two_messages_leave_at_once_and_a_third_can_be_withdrawn() {
    let (batcher, requests) = batcher(FAST);
    assert!(batcher.publish("first").now_or_never().is_none());
    assert_eq!(*requests.lock().unwrap(), [["first"]]);
    let third = async {
        SystemClock.sleep(FAST / 4).await;
        assert!(batcher.publish("third").now_or_never().is_none());
        assert_eq!(requests.lock().unwrap().len(), 2);
    };
    tokio::join!(batcher.publish("second"), third).0.unwrap();
    batcher.publish("fourth").await.unwrap();
    assert_eq!(requests.lock().unwrap().concat(), ["first", "second", "fourth"]);
}

#[tokio::test(start_paused = true)]
async fn a_bad_message_fails_alone_and_a_batch_with_an_unknown_outcome_is_not_repeated() {
    let (errors, _) = burst(FAST, &["a", "b", "c", "bad", "d", "e"]).await;
    assert_eq!(errors, [None, None, None, Some(ErrorKind::Invalid), None, None]);
    let (errors, requests) = burst(FAST, &["a", "b", "cut"]).await;
    assert_eq!(errors, [None, Some(ErrorKind::Unconfirmed), Some(ErrorKind::Unconfirmed)]);
    assert_eq!(requests.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_group_is_in_one_batch_at_a_time() {
    let (_, requests) = burst(FAST, &["A1", "A2", "B1", "A3", "B2"]).await;
    assert_eq!(requests, [&["A1"][..], &["B1", "B2"], &["A2", "A3"]]);
}

#[tokio::test(start_paused = true)]
async fn a_burst_fails_only_if_the_broker_is_silent() {
    assert_eq!(burst(Duration::from_secs(7), &["a"; 100]).await.0, [None; 100]);
    let started = SystemClock.now();
    let (errors, requests) = burst(Duration::from_secs(9), &["a"; 100]).await;
    assert!(SystemClock.now() - started < Duration::from_secs(9));
    let count = |kind| errors.iter().filter(|error| **error == Some(kind)).count();
    let sent = requests.concat().len();
    assert_eq!((count(ErrorKind::Unconfirmed), count(ErrorKind::Disconnected), sent), (31, 69, 31));
}

/// A broker that is away until some time. Like SQS, it can find that out only by sending, if `seems_up` is set.
struct Away {
    until: Instant,
    seems_up: Mutex<bool>,
    stored: Requests,
}

impl Away {
    fn batcher(time: Duration, seems_up: bool) -> (Batcher<Self>, Requests) {
        let stored = Requests::default();
        let away =
            Self { until: SystemClock.now() + time, seems_up: seems_up.into(), stored: Arc::clone(&stored) };
        (Batcher::new(away, LIMIT), stored)
    }

    fn reach(&self) -> Result<()> {
        let is_up = self.until <= SystemClock.now();
        *self.seems_up.lock().unwrap() = is_up;
        let refused = || Error::new(ErrorKind::Disconnected, "connect").with_message("connection refused");
        is_up.then_some(()).ok_or_else(refused)
    }
}

impl BatchSink for Away {
    type Item = &'static str;
    type Link = ();

    const LIMITS: Limits = Fake::LIMITS;

    async fn connect(&self) -> Result<()> {
        let seems_up = *self.seems_up.lock().unwrap();
        if seems_up { Ok(()) } else { self.reach() }
    }

    async fn send(&self, (): &(), items: &[&'static str]) -> Result<Vec<Result<()>>> {
        SystemClock.sleep(FAST).await;
        self.reach()?;
        self.stored.lock().unwrap().push(items.to_vec());
        Ok(vec![Ok(()); items.len()])
    }

    fn is_unsent(error: &Error) -> bool {
        error.operation() == "connect"
    }

    fn may_concern_some(_: &Error, _: &[&'static str]) -> bool {
        false
    }
}

#[tokio::test(start_paused = true)]
async fn messages_wait_for_the_end_of_an_outage_in_their_order_unless_they_are_cancelled() {
    for seems_up in [false, true] {
        let (batcher, stored) = Away::batcher(Duration::from_secs(3), seems_up);
        let cancelled = within(&SystemClock, Duration::from_secs(1), batcher.publish("A0"));
        let publishes = join_all(["A1", "A2", "A3"].map(|item| batcher.publish(item)));
        let (cancelled, results) = join(cancelled, publishes).await;
        assert!(cancelled.is_none() && results.iter().all(Result::is_ok), "{results:?}");
        assert_eq!(stored.lock().unwrap().concat(), ["A1", "A2", "A3"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_in_an_outage_names_its_cause_and_the_message_is_never_sent() {
    for seems_up in [false, true] {
        let ((batcher, stored), started) = (Away::batcher(LIMIT + LIMIT / 2, seems_up), SystemClock.now());
        for result in join_all(["A1", "A2", "b"].map(|item| batcher.publish(item))).await {
            let error = result.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Disconnected);
            assert!(error.to_string().contains("connection refused"), "{error}");
        }
        assert_eq!(SystemClock.now() - started, LIMIT);
        batcher.publish("A3").await.unwrap();
        assert_eq!(stored.lock().unwrap().concat(), ["A3"]);
    }
}

#[test]
fn more_messages_are_in_flight_for_a_distant_broker_but_not_for_a_slow_one() {
    for (milliseconds, expected) in [(20, [4, 16, 40]), (400, [4, 8, 16]), (1_000, [4, 4, 4])] {
        let (mut now, took) = (SystemClock.now(), Duration::from_millis(milliseconds));
        let mut backlog = Backlog::new(Limits { first_capacity: 4, ..Fake::LIMITS }, LIMIT, now);
        for _ in 0..100 {
            backlog.push("a", (), now);
        }
        let in_flight = [(); 3].map(|()| {
            let batches = Vec::from_iter(std::iter::from_fn(|| backlog.take(now)));
            now += took;
            for batch in &batches {
                backlog.finish(&batch.items, true, batch.sent_at, now);
            }
            batches.iter().map(|batch| batch.items.len()).sum::<usize>()
        });
        assert_eq!(in_flight, expected, "{milliseconds} ms");
    }
}

#[test]
fn a_batcher_outlives_the_runtime_of_its_task() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let (batcher, _) = batcher(FAST);
    assert!(runtime().block_on(async { batcher.publish("a").now_or_never() }).is_none());
    runtime().block_on(batcher.publish("b")).unwrap();
}
