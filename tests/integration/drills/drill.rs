//! The drill, for all brokers: numbered messages flow, and some fail once, while an event happens.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use tokio_util::task::AbortOnDropHandle;
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw;
use windlass::consumer::{Progress, RetryPolicy};
use windlass::error::Chain;
use windlass::source::Health;
use windlass::{Broker, ConsumerHandle, Context, Error, ErrorKind, HandlerError, QueueConsumer};

use crate::support::{LIMIT, Logs, until, until_at_most};

pub(crate) const QUEUE: &str = "orders";

/// A parameter for each URL. Deliveries whose reply is lost return after this lease.
pub(crate) const LEASE: &str = "lease_ms=5000";

/// The time limit for reporting an outage.
const REPORT_LIMIT: Duration = Duration::from_secs(60);

/// Returns the time limit for handling a new message after the broker is back.
///
/// `tests/run drills` measures the documented 10 s. The default run shares its cores, so it only waits for the message.
fn resume_limit() -> Duration {
    std::env::var("DRILL_RESUME_SECS").map_or(LIMIT, |seconds| Duration::from_secs(seconds.parse().unwrap()))
}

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
    /// The error of the last publish that failed.
    refusal: Option<Error>,
    /// The confirmed messages that are not handled yet, and that the broker has kept.
    owed: BTreeSet<u64>,
    handled: BTreeSet<u64>,
    /// The messages that were handled more than once.
    repeated: BTreeSet<u64>,
    /// True if the next call is to hang until it is cancelled.
    is_to_hang: bool,
    cancelled_calls: usize,
}

impl Traffic {
    fn note_handled(&mut self, number: u64) {
        self.owed.remove(&number);
        if !self.handled.insert(number) {
            self.repeated.insert(number);
        }
    }
}

pub(crate) struct Drill {
    url: String,
    queue: String,
    pub(crate) broker: Broker,
    consumer: ConsumerHandle,
    traffic: Arc<Mutex<Traffic>>,
    logs: Logs,
    /// The things that the drill has asserted so far, in the words of README.md.
    seen: Vec<&'static str>,
    /// Messages with a lower number may be lost.
    kept_from: u64,
    /// The number of dead letters before the drill.
    dead_letters: u64,
    publishing: AbortOnDropHandle<()>,
}

impl Drill {
    /// Returns when messages flow.
    pub(crate) async fn start(url: &str, logs: &Logs, load: Load) -> Self {
        Self::start_on(url, QUEUE, logs, load).await
    }

    pub(crate) async fn start_on(url: &str, queue: &str, logs: &Logs, load: Load) -> Self {
        let broker = windlass::open(url).await.unwrap();
        broker.create_queue(queue).await.unwrap();
        let dead_letters = count_dead_letters(&broker, queue).await;
        let traffic = Arc::<Mutex<Traffic>>::default();
        let consumer = consume(&broker, queue, Arc::clone(&traffic)).await;
        let publishing =
            AbortOnDropHandle::new(tokio::spawn(publish(broker.clone(), queue.into(), Arc::clone(&traffic))));
        let drill = Self {
            url: url.into(),
            queue: queue.into(),
            broker,
            consumer,
            traffic,
            logs: logs.clone(),
            seen: Vec::new(),
            kept_from: 0,
            dead_letters,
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
            "not within {limit:?}: {what}; {:?}; not handled: {:?}\n{}",
            self.consumer.health(),
            self.traffic().owed,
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

    /// Waits until the handle and the log name this cause of an outage.
    pub(crate) async fn names(&self, cause: &str) {
        self.within(REPORT_LIMIT, cause, || {
            let is_logged =
                self.logs.text().lines().any(|line| line.starts_with("WARN") && line.contains(cause));
            is_logged && format!("{:?}", self.consumer.health()).contains(cause)
        })
        .await;
    }

    /// Runs an event that may be over before the handle can report it, and waits for a warning.
    pub(crate) async fn warns(&mut self, event: impl Future<Output = ()>) {
        let before = self.logs.count("WARN");
        event.await;
        self.within(REPORT_LIMIT, "a warning is logged", || self.logs.count("WARN") > before).await;
        self.seen.push("warns");
    }

    /// Waits until a publish fails with this cause. The error must say that nothing was added, and that it can pass.
    pub(crate) async fn refuses(&mut self, cause: &str) {
        self.refuses_with(ErrorKind::Refused, cause).await;
    }

    pub(crate) async fn refuses_with(&mut self, kind: ErrorKind, cause: &str) {
        let error = self.until_refused(cause).await;
        assert_eq!((error.kind(), error.is_transient()), (kind, true), "{}", Chain(&error));
        self.seen.push("refuses");
    }

    async fn until_refused(&self, cause: &str) -> Error {
        let refusal =
            || self.traffic().refusal.clone().filter(|error| Chain(error).to_string().contains(cause));
        self.within(REPORT_LIMIT, cause, || refusal().is_some()).await;
        refusal().unwrap()
    }

    /// Waits until a new message is handled, and checks that no publish has failed so far.
    pub(crate) async fn refuses_nothing(&mut self) {
        let first = self.traffic().next;
        self.within(resume_limit(), "a new message is handled", || {
            self.traffic().handled.last() >= Some(&first)
        })
        .await;
        if let Some(error) = &self.traffic().refusal {
            panic!("a publish has failed: {}", Chain(error));
        }
        self.seen.push("refuses nothing");
    }

    /// Waits until a new message is handled, for longer than [`finish`](Self::finish) does.
    pub(crate) async fn can_be_late(&mut self) {
        let (start, first) = (SystemClock.now(), self.traffic().next);
        self.traffic().is_paused = false;
        self.within(REPORT_LIMIT, "a new message is handled", || {
            self.traffic().handled.last() >= Some(&first)
        })
        .await;
        println!("late by {:.1?}", SystemClock.now() - start);
        self.seen.push("can be late");
    }

    /// Checks that the consumer ends with this cause, and that publishes fail with it for good. Returns the text for README.md.
    pub(crate) async fn ends(mut self, cause: &str) -> String {
        let report =
            within(&SystemClock, REPORT_LIMIT, self.consumer.wait()).await.expect("the consumer ends");
        let failure = report.error.expect("the consumer has failed");
        assert!(Chain(&failure).to_string().contains(cause), "{}", Chain(&failure));
        assert!(self.logs.text().lines().any(|line| line.starts_with("ERROR") && line.contains(cause)));
        assert!(!self.until_refused(cause).await.is_transient());
        self.seen.push("**ends**");
        self.seen.join(", ")
    }

    /// Publishes 2,500 messages, which are work for about 10 s. Returns their numbers.
    pub(crate) async fn add_backlog(&self) -> Range<u64> {
        let numbers = {
            let mut traffic = self.traffic();
            traffic.next += 2_500;
            traffic.next - 2_500..traffic.next
        };
        let bodies: Vec<_> = numbers.clone().map(|number| number.to_string()).collect();
        for part in bodies.chunks(500) {
            until("the backlog is published", async || {
                let published = self.broker.publish_all(&self.queue, part.to_vec()).try_collect::<()>().await;
                // On a busy machine, a confirmation can be late.
                published
                    .inspect_err(|error| assert_eq!(error.kind(), ErrorKind::Unconfirmed, "{error}"))
                    .is_ok()
            })
            .await;
        }
        numbers
    }

    pub(crate) async fn until_handled(&self, backlog: Range<u64>) {
        self.within(REPORT_LIMIT, "the backlog is handled", || {
            self.traffic().handled.range(backlog.clone()).count() == backlog.clone().count()
        })
        .await;
    }

    /// Adds a backlog, and waits until it is handled.
    pub(crate) async fn burst(&self) {
        self.until_handled(self.add_backlog().await).await;
    }

    /// Lets one call hang. The future ends when that call is cancelled.
    pub(crate) fn hang_once(&self) -> impl Future<Output = ()> + use<> {
        let traffic = Arc::clone(&self.traffic);
        async move {
            traffic.lock().unwrap().is_to_hang = true;
            until("the call is cancelled", async || traffic.lock().unwrap().cancelled_calls > 0).await;
        }
    }

    /// Returns when a call hangs, so that its message is in flight during the next event.
    pub(crate) async fn keep_one_in_flight(&self) {
        self.traffic().is_to_hang = true;
        until("a call hangs", async || !self.traffic().is_to_hang).await;
    }

    /// Waits until 100 new messages are confirmed, and checks that none of them is handled.
    pub(crate) async fn holds(&mut self) {
        let first = self.traffic().next;
        self.within(REPORT_LIMIT, "messages wait", || self.traffic().owed.range(first..).count() >= 100)
            .await;
        assert!(self.traffic().handled.last() < Some(&first));
        self.seen.push("holds");
    }

    /// Stops the consumer, runs an event, and starts a consumer with new connections.
    pub(crate) async fn restart<T>(&mut self, event: impl Future<Output = T>) -> T {
        let report = self.consumer.stop().await;
        assert!(report.error.is_none(), "{report:?}");
        let output = event.await;
        let broker = windlass::open(&self.url).await.unwrap();
        self.consumer = consume(&broker, &self.queue, Arc::clone(&self.traffic)).await;
        output
    }

    /// Notes the messages that another process has handled.
    pub(crate) fn note_handled(&self, numbers: Vec<u64>) {
        numbers.into_iter().for_each(|number| self.traffic().note_handled(number));
    }

    /// Waits until each message that is confirmed by now is handled.
    pub(crate) async fn until_caught_up(&self) {
        let next = self.traffic().next;
        let is_done = || self.traffic().owed.range(..next).next().is_none();
        self.within(REPORT_LIMIT, "the consumer catches up", is_done).await;
    }

    /// Checks that each message so far is handled once.
    pub(crate) async fn repeats_nothing(&mut self) {
        self.until_caught_up().await;
        let repeated = self.traffic().repeated.clone();
        assert!(repeated.is_empty(), "handled again: {repeated:?}");
        self.seen.push("repeats nothing");
    }

    /// Waits until each message so far is handled again.
    pub(crate) async fn repeats_all(&mut self) {
        let handled = self.traffic().handled.clone();
        self.within(REPORT_LIMIT, "all are repeated", || self.traffic().repeated.is_superset(&handled)).await;
        self.seen.push("**repeats all**");
    }

    /// Notes that the broker may have lost any message so far.
    pub(crate) fn may_have_lost(&mut self) {
        let next = self.traffic().next;
        self.kept_from = next;
        self.seen.push("**can lose**");
    }

    /// Checks the recovery, once the broker works again. Returns the text for README.md.
    pub(crate) async fn finish(mut self) -> String {
        let (start, first) = (SystemClock.now(), self.traffic().next);
        self.traffic().is_paused = false;
        self.within(resume_limit(), "a new message is handled", || {
            self.traffic().handled.last() >= Some(&first)
        })
        .await;
        println!("resumed after {:.1?}", SystemClock.now() - start);
        self.within(resume_limit(), "the consumer is ready", || self.consumer.health() == Health::Ready)
            .await;
        self.publishing.abort();
        self.within(REPORT_LIMIT, "each confirmed message is handled", || {
            self.traffic().owed.last() < Some(&self.kept_from)
        })
        .await;
        assert!(matches!(self.consumer.progress(), Progress::Idle | Progress::Working));
        self.consumer.stop().await;
        assert_eq!(count_dead_letters(&self.broker, &self.queue).await, self.dead_letters);
        self.seen.push("goes on");
        self.seen.join(", ")
    }
}

async fn count_dead_letters(broker: &Broker, queue: &str) -> u64 {
    broker.stats(&format!("{queue}.dlq")).await.unwrap().ready
}

/// Handles messages. One in ten fails at its first attempt.
async fn consume(broker: &Broker, queue: &str, traffic: Arc<Mutex<Traffic>>) -> ConsumerHandle {
    let handle = move |body: Bytes, context: Context| {
        let number: u64 = std::str::from_utf8(&body).unwrap().parse().unwrap();
        let traffic = Arc::clone(&traffic);
        async move {
            if std::mem::take(&mut traffic.lock().unwrap().is_to_hang) {
                context.cancellation().cancelled().await;
                traffic.lock().unwrap().cancelled_calls += 1;
                return Err(HandlerError::failed("the call is cancelled"));
            }
            SystemClock.sleep(Duration::from_millis(30)).await;
            if number % 10 == 3 && context.attempt() == 1 {
                return Err(HandlerError::failed("the first attempt fails"));
            }
            traffic.lock().unwrap().note_handled(number);
            Ok(())
        }
    };
    let consumer = QueueConsumer::with_codec(broker.source(queue).await.unwrap(), Raw, handle);
    let retries = RetryPolicy::delays([Duration::from_millis(200); 5]);
    consumer.max_concurrent(8).retry_policy(retries).start().unwrap()
}

/// Publishes each number once, about 50 a second.
async fn publish(broker: Broker, queue: String, traffic: Arc<Mutex<Traffic>>) {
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
        let published = broker.publish(&queue, number.to_string()).await;
        let mut traffic = traffic.lock().unwrap();
        match published {
            Ok(()) if traffic.handled.contains(&number) => {}
            Ok(()) => _ = traffic.owed.insert(number),
            Err(error) => traffic.refusal = Some(error),
        }
    }
}
