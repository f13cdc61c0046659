//! Tests of `publish_once` for every broker that has it. [`once_tests`] runs all of them.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use windlass::broker::{Once, Published};
use windlass::clock::{Clock, LONGEST_WAIT, SystemClock};
use windlass::codec::Raw;
use windlass::dead_letters::DeadLetters;
use windlass::handler::Forward;
use windlass::source::{Delivery, Nack};
use windlass::transfer::Transfer;
use windlass::{Broker, Context, ErrorKind, HandlerError, Message, QueueConsumer, Schedule};

use super::wait::{receive, until, until_some};

pub const HOUR: Duration = Duration::from_secs(3_600);

/// Creates a test for each of these [`cases`](super::cases::cases). The expression is a future that returns a broker.
#[macro_export]
macro_rules! once_tests {
    ($broker:expr; $($exceptions:tt)*) => {
        $crate::support::cases::cases! {
            once_cases,
            tokio::test,
            [
                a_key_stays_after_its_message_is_acked: $broker,
                each_queue_has_its_own_keys: $broker,
                one_of_many_concurrent_publishes_is_new: $broker,
                a_key_ends_with_its_window_despite_duplicates: $broker,
                the_first_window_of_a_key_counts: $broker,
                a_publish_to_a_missing_queue_leaves_the_key_free: $broker,
                deleting_a_queue_frees_its_keys: $broker,
                unusual_keys_are_distinct: $broker,
                invalid_keys_and_windows_are_refused_with_the_fix: $broker,
                a_key_and_a_delay_give_one_job: $broker,
                no_copy_is_a_duplicate_of_its_original: $broker,
                a_schedule_runs_only_its_latest_missed_tick: $broker,
            ]
            $($exceptions)*
        }
    };
}
pub use once_tests;

/// A queue that can have keys.
struct Trial<'a> {
    broker: &'a Broker,
    queue: String,
}

impl<'a> Trial<'a> {
    fn missing(broker: &'a Broker, name: &str) -> Self {
        let end = if broker.system() == "aws_sqs" { ".fifo" } else { "" };
        Self { broker, queue: format!("once-{name}{end}") }
    }

    async fn new(broker: &'a Broker, name: &str) -> Self {
        let trial = Self::missing(broker, name);
        broker.create_queue(&trial.queue).await.unwrap();
        trial
    }

    /// Returns a key with a window that the broker has, and that outlasts the test.
    fn key(&self, key: &str) -> Once {
        let seconds = match self.broker.system() {
            "aws_sqs" => 300,
            "nats" => 120,
            _ => 3_600,
        };
        Once::new(key, Duration::from_secs(seconds))
    }

    fn reported(&self, published: Published) -> Published {
        if self.broker.system() == "aws_sqs" { Published::Unknown } else { published }
    }

    async fn publish(&self, once: Once) -> Published {
        self.broker.publish_once(&self.queue, "{}", once).await.unwrap()
    }

    async fn expect(&self, key: &str, expected: Published) {
        assert_eq!(self.publish(self.key(key)).await, self.reported(expected), "{key:?}");
    }

    async fn has_ready(&self, count: u64) {
        let is_counted = async || self.broker.stats(&self.queue).await.unwrap().ready >= count;
        until("the messages are counted", is_counted).await;
        assert_eq!(self.broker.stats(&self.queue).await.unwrap().ready, count);
    }

    /// Acks the next message, or nacks it.
    async fn settle(&self, nack: Option<Nack>) -> Message {
        let source = self.broker.source(&self.queue).await.unwrap();
        let delivery = receive(&source).await;
        match nack {
            Some(nack) => source.nack(delivery.receipt, nack).await.unwrap(),
            None => source.ack(delivery.receipt).await.unwrap(),
        }
        source.close().await.unwrap();
        delivery.message
    }
}

pub async fn a_key_stays_after_its_message_is_acked(broker: &Broker) {
    let trial = Trial::new(broker, "acked").await;
    let message = Message::new("[7]").with_id("first").with_header("tenant", "acme");
    let published = broker.publish_once(&trial.queue, message, trial.key("order-7")).await.unwrap();
    assert_eq!(published, trial.reported(Published::New));
    trial.expect("order-7", Published::Duplicate).await;
    trial.has_ready(1).await;
    let received = trial.settle(None).await;
    assert_eq!((received.id(), &received.body()[..], received.attempt()), ("first", &b"[7]"[..], 1));
    let headers = format!("{:?}", Vec::from_iter(received.headers().iter()));
    assert!(
        headers.contains("acme") && !headers.contains("order-7") && !headers.contains("once"),
        "{headers}"
    );
    trial.expect("order-7", Published::Duplicate).await;
    trial.expect("order-8", Published::New).await;
    trial.has_ready(1).await;
}

pub async fn each_queue_has_its_own_keys(broker: &Broker) {
    let trials = [Trial::new(broker, "left").await, Trial::new(broker, "right").await];
    for expected in [Published::New, Published::Duplicate] {
        for trial in &trials {
            trial.expect("shared", expected).await;
            trial.has_ready(1).await;
        }
    }
}

pub async fn one_of_many_concurrent_publishes_is_new(broker: &Broker) {
    replicas_publish_one_message("concurrent", std::slice::from_ref(broker)).await;
}

/// Publishes each of some keys several times through each connection, all at once.
pub async fn replicas_publish_one_message(name: &str, replicas: &[Broker]) {
    let trial = Trial::new(&replicas[0], name).await;
    for key in ["a", "b", "c", "d", "e"] {
        let calls = replicas.iter().cycle().take(12);
        let calls = calls.map(|broker| broker.publish_once(&trial.queue, "{}", trial.key(key)));
        let results = try_join_all(calls).await.unwrap();
        let count = |wanted| results.iter().filter(|result| **result == trial.reported(wanted)).count();
        let expected = if results.contains(&Published::Unknown) { (12, 12) } else { (1, 11) };
        assert_eq!((count(Published::New), count(Published::Duplicate)), expected);
    }
    trial.has_ready(5).await;
}

pub async fn a_key_ends_with_its_window_despite_duplicates(broker: &Broker) {
    let trial = Trial::new(broker, "ending").await;
    assert_key_ends(broker, &trial.queue, Duration::from_millis(400)).await;
    trial.has_ready(2).await;
}

/// Repeats a key far more often than once in its window. If duplicates extended the window, it would never end.
pub async fn assert_key_ends(broker: &Broker, queue: &str, window: Duration) {
    let publish = async || broker.publish_once(queue, "{}", Once::new("ending", window)).await.unwrap();
    let start = SystemClock.now();
    assert_eq!(publish().await, Published::New);
    until("the key is free again", async || publish().await == Published::New).await;
    // Brokers count whole milliseconds.
    assert!(SystemClock.now() - start >= window - Duration::from_millis(2));
}

pub async fn the_first_window_of_a_key_counts(broker: &Broker) {
    let (trial, shortest) = (Trial::new(broker, "windows").await, Duration::from_millis(1));
    assert_eq!(trial.publish(Once::new("long", LONGEST_WAIT)).await, Published::New);
    assert_eq!(trial.publish(Once::new("long", shortest)).await, Published::Duplicate);
    assert_eq!(trial.publish(Once::new("short", shortest)).await, Published::New);
    until("the key is free", async || trial.publish(Once::new("short", HOUR)).await == Published::New).await;
    for key in ["long", "short"] {
        trial.expect(key, Published::Duplicate).await;
    }
}

pub async fn a_publish_to_a_missing_queue_leaves_the_key_free(broker: &Broker) {
    let trial = Trial::missing(broker, "missing");
    for _ in 0..2 {
        let error = broker.publish_once(&trial.queue, "{}", trial.key("early")).await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Unroutable && error.to_string().contains("`create_queue`"),
            "{error}"
        );
    }
    broker.create_queue(&trial.queue).await.unwrap();
    trial.expect("early", Published::New).await;
    trial.has_ready(1).await;
}

pub async fn deleting_a_queue_frees_its_keys(broker: &Broker) {
    let trial = Trial::new(broker, "deleted").await;
    trial.expect("again", Published::New).await;
    broker.create_queue(&trial.queue).await.unwrap();
    trial.expect("again", Published::Duplicate).await;
    broker.delete_queue(&trial.queue).await.unwrap();
    let error = broker.publish_once(&trial.queue, "{}", trial.key("again")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unroutable, "{error}");
    broker.create_queue(&trial.queue).await.unwrap();
    trial.expect("again", Published::New).await;
    trial.has_ready(1).await;
}

pub async fn unusual_keys_are_distinct(broker: &Broker) {
    let trial = Trial::new(broker, "unusual").await;
    // Random digits, so that no database can compress them.
    let long = String::from_iter((0..32).map(|_| uuid::Uuid::new_v4().simple().to_string()));
    let (first, second) = (format!("{}x", &long[1..]), format!("{}y", &long[1..]));
    let short =
        ["a", "A", "a ", " a", "a\r\nNats-Rollup: all", "a\n", "ä", "😀", "1", "01", "1.0", "{a}:*'\"\\%"];
    let keys = Vec::from_iter(short.into_iter().chain([&*first, &*second, &long[..128], &long[..129]]));
    for expected in [Published::New, Published::Duplicate] {
        for key in &keys {
            trial.expect(key, expected).await;
        }
    }
    trial.has_ready(keys.len() as u64).await;
}

pub async fn invalid_keys_and_windows_are_refused_with_the_fix(broker: &Broker) {
    let trial = Trial::new(broker, "invalid").await;
    for (once, fix) in [
        (trial.key(""), "use 1 to 1024 bytes"),
        (trial.key(&"k".repeat(1_025)), "use 1 to 1024 bytes"),
        (trial.key("a\0b"), "contains a NUL"),
        (Once::new("a", Duration::ZERO), "use 1 ms to 30 years"),
        (Once::new("a", Duration::from_micros(999)), "use 1 ms to 30 years"),
        (Once::new("a", Duration::MAX), "use 1 ms to 30 years"),
    ] {
        let error = broker.publish_once(&trial.queue, "{}", once).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(fix), "{error}");
    }
    trial.has_ready(0).await;
}

pub async fn a_key_and_a_delay_give_one_job(broker: &Broker) {
    let (trial, delay) = (Trial::new(broker, "delayed").await, Duration::from_millis(300));
    for expected in [Published::New, Published::Duplicate] {
        assert_eq!(trial.publish(trial.key("tomorrow").with_delay(Duration::MAX)).await, expected);
    }
    let start = SystemClock.now();
    for expected in [Published::New, Published::Duplicate] {
        assert_eq!(trial.publish(trial.key("tonight").with_delay(delay)).await, expected);
    }
    let headers = format!("{:?}", Vec::from_iter(trial.settle(None).await.headers().iter()));
    assert!(SystemClock.now() - start >= delay - Duration::from_millis(2));
    assert!(!headers.contains("tonight") && !headers.contains("once"), "{headers}");
    trial.expect("tonight", Published::Duplicate).await;
    let stats = broker.stats(&trial.queue).await.unwrap();
    assert_eq!((stats.ready, stats.delayed), (0, Some(1)));
}

pub async fn no_copy_is_a_duplicate_of_its_original(broker: &Broker) {
    let (trial, other) = (Trial::new(broker, "copied").await, Trial::new(broker, "moved").await);
    let (queue, letters) = (&*trial.queue, DeadLetters::new(broker, &trial.queue));
    // A broker could also mistake the id for a key.
    let message = Message::new("{}").with_id("original");
    broker.publish_once(queue, message, trial.key("original")).await.unwrap();
    other.expect("original", Published::New).await;
    other.settle(None).await;

    trial.settle(Some(Nack::retry_after(Duration::from_millis(1), "test"))).await;
    for _ in 0..2 {
        trial.settle(Some(Nack::dead_letter("test"))).await;
        until("the dead letter arrives", async || letters.count().await.unwrap() == 1).await;
        assert_eq!(letters.redrive().await.unwrap().done, 1);
    }
    {
        trial.settle(Some(Nack::dead_letter("test"))).await;
        let letter =
            until_some("the dead letter is listed", async || letters.list().await.unwrap().pop()).await;
        let line = windlass::json_lines::write(&letter);
        windlass::json_lines::Import::new(broker, queue).run(line.as_bytes()).await.unwrap();
    }
    for (from, to) in [(&trial, &other), (&other, &trial)] {
        from.has_ready(1).await;
        assert_eq!(Transfer::new(broker, &from.queue, broker, &to.queue).run().await.unwrap().moved, 1);
    }
    trial.has_ready(1).await;
    trial.settle(None).await;
    trial.expect("original", Published::Duplicate).await;

    trial.expect("forwarded", Published::New).await;
    let (calls, name) = (Arc::new(AtomicU32::new(0)), queue.to_owned());
    let counted = Arc::clone(&calls);
    let forward = move |_: Bytes, context: Context| {
        ready(Ok::<_, HandlerError>(match counted.fetch_add(1, Ordering::SeqCst) {
            0 => Forward::new().publish(&name, context.message().clone()),
            _ => Forward::new(),
        }))
    };
    let source = broker.source(queue).await.unwrap();
    let consumer =
        QueueConsumer::with_codec(source, Raw, Forward::with(broker.clone(), forward)).start().unwrap();
    until("the forwarded message arrives", || ready(calls.load(Ordering::SeqCst) == 2)).await;
    consumer.stop().await;
    trial.has_ready(0).await;
}

/// For brokers that have no keys.
pub async fn publishing_once_is_unsupported_and_points_to_the_inbox(broker: &Broker) {
    let error = broker.publish_once("once-unsupported", "{}", Once::new("a", HOUR)).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Unsupported && error.to_string().contains("`windlass::inbox`"),
        "{error}"
    );
}

pub async fn a_schedule_runs_only_its_latest_missed_tick(broker: &Broker) {
    const INTERVAL: Duration = Duration::from_millis(200);
    let start =
        async |name, interval, queue: &str| Schedule::every(name, interval).start(broker, queue, "{}").await;
    let error = start("report", INTERVAL, &Trial::missing(broker, "schedule").queue).await.unwrap_err();
    assert!(error.to_string().contains("does not exist"), "{error}");

    let (trial, deployed_at) = (Trial::new(broker, "schedule").await, SystemClock.wall());
    for name in ["report", "rolled back"] {
        drop(start(name, INTERVAL, &trial.queue).await.unwrap());
    }
    drop(start("rolled back", HOUR, &trial.queue).await.unwrap());
    let stopped_at = SystemClock.wall();
    // A broker rounds the first start up to a second.
    until("ticks are missed", || ready(SystemClock.wall() > stopped_at + 8 * INTERVAL)).await;
    let restarted_at = SystemClock.wall() - Duration::from_millis(1);
    let _rolled_back = start("rolled back", INTERVAL, &trial.queue).await.unwrap();
    let _report = start("report", INTERVAL, &trial.queue).await.unwrap();
    let running_at = SystemClock.wall();

    let (source, mut firsts) = (broker.source(&trial.queue).await.unwrap(), BTreeMap::new());
    while firsts.len() < 2 {
        let Delivery { message, receipt, .. } = receive(&source).await;
        source.ack(receipt).await.unwrap();
        let (name, tick) = (message.id().split('@').next().unwrap(), message.tick().unwrap());
        assert!(tick >= deployed_at - Duration::from_millis(1), "a first deploy runs no past tick");
        if tick > stopped_at {
            firsts.entry(name.to_owned()).or_insert(tick);
        }
    }
    assert!(firsts["rolled back"] >= restarted_at, "other times run no past tick");
    assert!(firsts["report"] + INTERVAL >= restarted_at, "earlier missed ticks do not run");
    assert!(firsts["report"] <= running_at || broker.system() == "aws_sqs", "the latest missed tick runs");
    source.close().await.unwrap();
}
