//! The drill, for all brokers: numbered messages flow, and some fail once, while an event happens.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use tokio_util::task::AbortOnDropHandle;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::consumer::{Progress, RetryPolicy};
use windlass::source::Health;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, QueueConsumer};

use crate::support::{Logs, until, until_at_most};

pub(crate) const QUEUE: &str = "orders";

/// A parameter for each URL. Deliveries whose reply is lost return after this lease.
pub(crate) const LEASE: &str = "lease_ms=5000";

/// The time limits for reporting an outage, and for handling a new message after the broker is back.
const REPORT_LIMIT: Duration = Duration::from_secs(60);
const RESUME_LIMIT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Load {
    Busy,
    /// Nothing is published during the event.
    Idle,
}

#[derive(Default)]
struct Traffic {
    is_paused: bool,
    /// The number of the next message.
    next: u64,
    failed_publishes: u64,
    /// The confirmed messages that are not handled yet, and that the broker has kept.
    owed: BTreeSet<u64>,
    handled: BTreeSet<u64>,
}

pub(crate) struct Drill {
    pub(crate) broker: Broker,
    consumer: ConsumerHandle,
    traffic: Arc<Mutex<Traffic>>,
    logs: Logs,
    /// The things that the drill has asserted so far, in the words of the guide.
    seen: Vec<&'static str>,
    /// Messages with a lower number may be lost.
    kept_from: u64,
    publishing: AbortOnDropHandle<()>,
}

impl Drill {
    /// Returns when messages flow.
    pub(crate) async fn start(url: &str, logs: &Logs, load: Load) -> Self {
        let broker = windlass::open(url).await.unwrap();
        broker.create_queue(QUEUE).await.unwrap();
        let traffic = Arc::<Mutex<Traffic>>::default();
        let consumer = consume(&broker, Arc::clone(&traffic)).await;
        let publishing = AbortOnDropHandle::new(tokio::spawn(publish(broker.clone(), Arc::clone(&traffic))));
        let drill = Self {
            broker,
            consumer,
            traffic,
            logs: logs.clone(),
            seen: Vec::new(),
            kept_from: 0,
            publishing,
        };
        until("messages flow", async || drill.traffic().handled.len() >= 50).await;
        if load == Load::Idle {
            drill.traffic().is_paused = true;
            until("the consumer is idle", async || {
                drill.traffic().owed.is_empty() && drill.consumer.progress() == Progress::Idle
            })
            .await;
        }
        drill
    }

    fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.traffic.lock().unwrap()
    }

    async fn within(&self, limit: Duration, what: &str, condition: impl Fn() -> bool) {
        let reached = until_at_most(limit, async || condition().then_some(())).await;
        assert!(
            reached.is_some(),
            "not within {limit:?}: {what}; {:?}\n{}",
            self.consumer.health(),
            self.logs.text()
        );
    }

    /// Runs an event that stops the consumer, and waits until the handle and the log report it.
    pub(crate) async fn stops(&mut self, event: impl Future<Output = ()>) {
        let before = self.logs.count("WARN");
        event.await;
        self.within(REPORT_LIMIT, "the outage is reported", || {
            matches!(self.consumer.health(), Health::NotReady { .. }) && self.logs.count("WARN") > before
        })
        .await;
        self.seen.push("reports");
    }

    /// Runs an event after which the broker takes no messages, and waits until the publisher gets an error.
    pub(crate) async fn refuses(&mut self, event: impl Future<Output = ()>) {
        let before = self.traffic().failed_publishes;
        event.await;
        self.within(REPORT_LIMIT, "a publish fails", || self.traffic().failed_publishes > before).await;
        self.seen.push("refuses");
    }

    /// Publishes 2,500 messages at once, and waits until all are handled.
    pub(crate) async fn burst(&self) {
        let numbers = {
            let mut traffic = self.traffic();
            traffic.next += 2_500;
            traffic.next - 2_500..traffic.next
        };
        let published = self.broker.publish_all(QUEUE, numbers.clone().map(|number| number.to_string()));
        published.try_collect::<()>().await.unwrap();
        self.within(REPORT_LIMIT, "the burst is handled", || {
            self.traffic().handled.range(numbers.clone()).count() == 2_500
        })
        .await;
    }

    /// Notes that the broker may have lost any message so far.
    pub(crate) fn may_have_lost(&mut self) {
        let next = self.traffic().next;
        self.kept_from = next;
        self.seen.push("**can lose**");
    }

    /// Checks the recovery, once the broker works again. Returns the text for the guide.
    pub(crate) async fn finish(mut self) -> String {
        let (start, first) = (SystemClock.now(), self.traffic().next);
        self.traffic().is_paused = false;
        self.within(RESUME_LIMIT, "a new message is handled", || {
            self.traffic().handled.last() >= Some(&first)
        })
        .await;
        println!("resumed after {:.1?}", SystemClock.now() - start);
        self.within(RESUME_LIMIT, "the consumer is ready", || self.consumer.health() == Health::Ready).await;
        self.publishing.abort();
        self.within(REPORT_LIMIT, "each confirmed message is handled", || {
            self.traffic().owed.last() < Some(&self.kept_from)
        })
        .await;
        assert!(matches!(self.consumer.progress(), Progress::Idle | Progress::Working));
        self.consumer.stop().await;
        assert_eq!(self.broker.stats(&format!("{QUEUE}.dlq")).await.unwrap().ready, 0);
        self.seen.push("goes on");
        self.seen.join(", ")
    }
}

/// Handles messages. One in ten fails at its first attempt.
async fn consume(broker: &Broker, traffic: Arc<Mutex<Traffic>>) -> ConsumerHandle {
    let handle = move |body: Bytes, context: Context| {
        let number: u64 = std::str::from_utf8(&body).unwrap().parse().unwrap();
        let traffic = Arc::clone(&traffic);
        async move {
            SystemClock.sleep(Duration::from_millis(30)).await;
            if number % 10 == 3 && context.attempt() == 1 {
                return Err(HandlerError::failed("the first attempt fails"));
            }
            let mut traffic = traffic.lock().unwrap();
            traffic.owed.remove(&number);
            traffic.handled.insert(number);
            Ok(())
        }
    };
    let consumer = QueueConsumer::with_codec(broker.source(QUEUE).await.unwrap(), Raw, handle);
    let retries = RetryPolicy::delays([Duration::from_millis(200); 5]);
    consumer.max_concurrent(8).retry_policy(retries).start().unwrap()
}

/// Publishes each number once, about 50 a second.
async fn publish(broker: Broker, traffic: Arc<Mutex<Traffic>>) {
    loop {
        SystemClock.sleep(Duration::from_millis(20)).await;
        let number = {
            let mut traffic = traffic.lock().unwrap();
            if traffic.is_paused {
                continue;
            }
            traffic.next += 1;
            traffic.next - 1
        };
        let published = broker.publish(QUEUE, number.to_string()).await;
        let mut traffic = traffic.lock().unwrap();
        match published {
            Ok(()) if traffic.handled.contains(&number) => {}
            Ok(()) => _ = traffic.owed.insert(number),
            Err(_) => traffic.failed_publishes += 1,
        }
    }
}
