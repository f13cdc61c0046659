use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use windlass::broker::QueueStats;
use windlass::clock::SystemClock;
use windlass::conformance::{Harness, KeyedHarness};
use windlass::engine::{
    Action, Backend, BrokerFacts, Change, Driver, Engine, Fetch, Grant, LiveFacts, Part, Pause,
    Publish, Reservation, Schedule, SourceFacts, StorageKey, Tools, View, Visitor,
};
use windlass::source::Capabilities;
use windlass::{Broker, Error, ErrorKind, Message, MessageSource, Result};

const LEASE: Duration = Duration::from_secs(30);

// The server. Each use of the lock stands for one transaction.

struct Server {
    started: Instant,
    queues: HashMap<String, Table>,
    limits: HashMap<String, Schedule>,
    last_token: u64,
}

/// A queue, whose rows are in the order of their publishes.
struct Table {
    max_per_key: Option<u32>,
    rows: Vec<Row>,
}

struct Row {
    /// The primary key.
    number: i64,
    message: Message,
    /// The end of the lease or of the delay.
    due: Instant,
    /// The last delivery, unless that was settled.
    token: Option<u64>,
}

impl Row {
    fn new(message: Message, delay: Duration) -> Self {
        static SEQUENCE: AtomicI64 = AtomicI64::new(0);
        let number = SEQUENCE.fetch_add(1, Relaxed);
        Self { number, message, due: Instant::now() + delay, token: None }
    }

    fn part(&self, now: Instant) -> Part {
        match self.token {
            _ if self.due <= now => Part::Ready,
            Some(_) => Part::InFlight,
            None => Part::Delayed,
        }
    }
}

impl Server {
    fn new() -> Self {
        Self { started: Instant::now(), queues: [].into(), limits: [].into(), last_token: 0 }
    }

    /// Returns the microseconds since the Unix epoch, on a clock that started in 2023.
    fn time(&self) -> i64 {
        1_700_000_000_000_000 + self.started.elapsed().as_micros() as i64
    }

    fn table(&mut self, operation: &'static str, queue: &str) -> Result<&mut Table> {
        let missing = || Error::new(ErrorKind::NotFound, operation).with_context("queue", queue);
        self.queues.get_mut(queue).ok_or_else(missing)
    }

    /// Creates a queue and its dead-letter queue, and returns the limit that the queue has.
    fn create(&mut self, queue: &str, max_per_key: Option<u32>) -> Option<u32> {
        if !queue.ends_with(".dlq") {
            self.create(&format!("{queue}.dlq"), None);
        }
        let table = Table { max_per_key, rows: Vec::new() };
        self.queues.entry(queue.to_owned()).or_insert(table).max_per_key
    }
}

// The driver fetches and settles the messages of one queue.

struct JobDriver {
    server: Arc<Mutex<Server>>,
    queue: String,
    dead_letter_queue: String,
    max_per_key: Option<u32>,
    has_waiting: AtomicBool,
}

impl Driver for JobDriver {
    /// The number of a delivery. The id of the message would not tell two deliveries apart.
    type Token = u64;

    fn queue_name(&self) -> &str {
        &self.queue
    }

    fn facts(&self) -> SourceFacts {
        let mut facts = SourceFacts::new("jobs", Capabilities::new().with_lease(Some(LEASE)));
        facts.keys.max_per_key = self.max_per_key;
        facts.keys.has_waiting = self.has_waiting.load(Relaxed);
        facts
    }

    async fn fetch(&self, request: Fetch) -> Result<Vec<(Message, u64)>> {
        let (mut server, now) = (self.server.lock().unwrap(), Instant::now());
        let mut token = server.last_token;
        let rows = &mut server.table("receive", &self.queue)?.rows;
        let mut used_slots: HashMap<String, u32> = HashMap::new();
        for row in rows.iter().filter(|row| row.part(now) == Part::InFlight) {
            if let Some(key) = row.message.key() {
                *used_slots.entry(key.into_owned()).or_default() += 1;
            }
        }

        let (mut fetched, mut has_waiting) = (Vec::new(), false);
        for row in rows {
            if fetched.len() == request.max {
                break;
            }
            let is_ready = row.part(now) == Part::Ready;
            if let (Some(limit), Some(key)) = (self.max_per_key, row.message.key()) {
                let used = used_slots.entry(key.into_owned()).or_default();
                if *used >= limit {
                    has_waiting |= is_ready;
                    continue;
                }
                // With a limit of 1, a retry blocks its key while it waits.
                *used += u32::from(is_ready || limit == 1);
            }
            if is_ready {
                // A token that is left over belongs to a delivery whose lease has ended.
                let unsettled = row.message.unsettled_deliveries() + u32::from(row.token.is_some());
                row.message = row.message.clone().with_unsettled_deliveries(unsettled);
                token += 1;
                (row.token, row.due) = (Some(token), now + LEASE);
                fetched.push((row.message.clone(), token));
            }
        }
        server.last_token = token;
        self.has_waiting.store(has_waiting, Relaxed);
        Ok(fetched)
    }

    async fn settle(&self, batch: &[(u64, Action)]) -> Result<Vec<Result<()>>> {
        Ok(batch.iter().map(|(token, action)| self.settle_one(*token, action)).collect())
    }
}

impl JobDriver {
    fn settle_one(&self, token: u64, action: &Action) -> Result<()> {
        let (mut server, now) = (self.server.lock().unwrap(), Instant::now());
        let rows = &mut server.table("settle", &self.queue)?.rows;
        let Some(index) = rows.iter().position(|row| row.token == Some(token) && now < row.due)
        else {
            return Err(Error::new(ErrorKind::Stale, "settle"));
        };
        match action {
            Action::Remove => drop(rows.remove(index)),
            Action::Extend => rows[index].due = now + LEASE,
            // A requeue and a retry keep their place, on which the order of a key depends.
            Action::Requeue => (rows[index].token, rows[index].due) = (None, now),
            Action::Retry { message, delay } => rows[index] = Row::new(message.clone(), *delay),
            Action::DeadLetter(letter) => {
                let letter = Row::new(letter.as_sent(), Duration::ZERO);
                server.table("settle", &self.dead_letter_queue)?.rows.push(letter);
                server.table("settle", &self.queue)?.rows.remove(index);
            }
        }
        Ok(())
    }
}

// The backend creates queues, publishes, and opens sources.

struct JobBackend(Arc<Mutex<Server>>);

impl JobBackend {
    fn transaction<'a, T>(
        &'a self,
        work: impl FnOnce(&mut Server) -> Result<T> + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        Box::pin(async move { work(&mut self.0.lock().unwrap()) })
    }
}

impl Backend for JobBackend {
    fn facts(&self) -> BrokerFacts {
        let mut facts = BrokerFacts::new("jobs");
        facts.live = LiveFacts::ALL;
        facts
    }

    fn source<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        self.transaction(move |server| {
            let driver = JobDriver {
                server: Arc::clone(&self.0),
                queue: view.queue.to_owned(),
                dead_letter_queue: view.options.dead_letters_of(view.queue),
                max_per_key: server.table("open", view.queue)?.max_per_key,
                has_waiting: AtomicBool::new(false),
            };
            Ok(Arc::new(Engine::new(driver, Arc::new(SystemClock))) as Arc<dyn MessageSource>)
        })
    }

    fn publish<'a>(&'a self, request: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        self.transaction(move |server| {
            let unroutable = |_| Error::new(ErrorKind::Unroutable, "publish");
            let table = server.table("publish", request.queue).map_err(unroutable)?;
            table.rows.push(Row::new(request.message.as_sent(), Duration::ZERO));
            Ok(())
        })
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.transaction(move |server| {
            server.create(queue, None);
            Ok(())
        })
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.transaction(move |server| {
            server.queues.remove(queue);
            Ok(())
        })
    }

    fn stats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        self.transaction(move |server| {
            let (rows, now) = (&server.table("stats", view.queue)?.rows, Instant::now());
            let count = |part| rows.iter().filter(|row| row.part(now) == part).count() as u64;
            let mut stats = QueueStats::default();
            stats.ready = count(Part::Ready);
            stats.delayed = Some(count(Part::Delayed));
            stats.in_flight = Some(count(Part::InFlight));
            Ok(stats)
        })
    }

    fn scan<'a>(&'a self, view: View<'a>, mut visitor: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        self.transaction(move |server| {
            for row in &server.table("browse", view.queue)?.rows {
                if visitor.wanted() == 0 {
                    break;
                }
                if row.part(Instant::now()) == visitor.part() {
                    visitor.visit_at(row.message.clone(), StorageKey::Number(row.number));
                }
            }
            Ok(())
        })
    }

    // The other methods are optional. This one provides keyed queues.

    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>> {
        self.transaction(move |server| Ok(server.create(queue, Some(max_per_key))))
    }

    // These two provide shared rate limits.

    fn reserve<'a>(&'a self, limit: &'a str, request: Reservation) -> BoxFuture<'a, Result<Grant>> {
        self.transaction(move |server| {
            let now = server.time();
            let schedule = server.limits.entry(limit.to_owned()).or_default();
            Ok(request.apply(schedule, now))
        })
    }

    fn pause_limit<'a>(&'a self, limit: &'a str, request: Pause) -> BoxFuture<'a, Result<i64>> {
        self.transaction(move |server| {
            let now = server.time();
            let schedule = server.limits.entry(limit.to_owned()).or_default();
            Ok(request.apply(&mut schedule.paused_until, now))
        })
    }

    fn tools(&self) -> &dyn Tools {
        self
    }
}

// The tools are optional, too. They serve the people on call.

impl Tools for JobBackend {
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        self.transaction(move |server| Ok(server.table("find queue", queue)?.max_per_key))
    }

    fn change<'a>(
        &'a self,
        view: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        self.transaction(move |server| {
            let rows = &mut server.table("change messages", view.queue)?.rows;
            let now = Instant::now();
            // A consumer may have taken a message since the scan has found it.
            let is_chosen = |row: &Row| {
                row.part(now) != Part::InFlight && keys.contains(&StorageKey::Number(row.number))
            };
            let changed = rows.iter().filter(|row| is_chosen(row)).count() as u64;
            match change {
                Change::Delete => rows.retain(|row| !is_chosen(row)),
                Change::RunNow => {
                    rows.iter_mut().filter(|row| is_chosen(row)).for_each(|row| row.due = now);
                }
            }
            Ok(changed)
        })
    }
}

// The tests.

struct OnJobs {
    server: Arc<Mutex<Server>>,
    broker: Broker,
}

impl OnJobs {
    fn new() -> Self {
        let server = Arc::new(Mutex::new(Server::new()));
        Self { broker: Broker::new(JobBackend(Arc::clone(&server))), server }
    }
}

impl Harness for OnJobs {
    async fn set_up(_case: &'static str) -> Result<Self> {
        let harness = Self::new();
        harness.broker.create_queue("orders").await?;
        Ok(harness)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_lease(Some(LEASE))
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        self.broker.source("orders").await
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.broker.publish("orders", message).await
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        self.broker.browse("orders.dlq", 100).await
    }

    /// This server has no connections, so there is nothing to cut. Its leases still end.
    async fn cut_connections(&self) -> Result<()> {
        Ok(())
    }

    async fn end_leases(&self) -> Result<()> {
        let mut server = self.server.lock().unwrap();
        let rows = &mut server.table("end leases", "orders")?.rows;
        rows.iter_mut().filter(|row| row.token.is_some()).for_each(|row| row.due = Instant::now());
        Ok(())
    }
}

impl KeyedHarness for OnJobs {
    async fn set_up_keyed(_case: &'static str, max_per_key: usize) -> Result<Self> {
        let harness = Self::new();
        harness.broker.create_keyed_queue("orders", max_per_key).await?;
        Ok(harness)
    }
}

// Each option goes to `#[tokio::test]`. Only a server in the process can run on paused time.
windlass::conformance_tests!(OnJobs, start_paused = true);
windlass::keyed_conformance_tests!(OnJobs, start_paused = true);
