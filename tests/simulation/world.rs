use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::consumer::{ConsumerHandle, Journal, RetryPolicy, ShutdownReport};
use windlass::engine::Engine;
use windlass::handler::Handler;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::{Context, Error, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::faulty::{Faulty, Truth};
use crate::random::Random;

/// Runs one simulation, and panics if a message is lost or treated wrongly.
pub(crate) fn simulate(seed: u64, verbose: bool) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut world = World::new(seed, verbose);
        world.run().await;
        world.check().await;
    });
}

/// Returns everything that happened in one simulation.
pub(crate) fn trace(seed: u64) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut world = World::new(seed, false);
        world.run().await;
        world.check().await;
        let steps = world.ledger.steps.lock().unwrap().clone();
        steps.into_iter().chain(world.journal.to_string().lines().map(str::to_owned)).collect()
    })
}

/// A record of the calls of handlers.
#[derive(Default)]
struct Ledger {
    /// The results of each message: `ok`, `failed`, `terminal`, `panic` or `cancelled`.
    results: Mutex<BTreeMap<String, BTreeSet<&'static str>>>,
    steps: Mutex<Vec<String>>,
    /// A rule that a call of the handler broke.
    broken: Mutex<Option<String>>,
    verbose: bool,
}

impl Ledger {
    fn note(&self, clock: &ControlledClock, text: String) {
        let time = clock.wall().duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap();
        let line = format!("{:>9} ms  {text}", time.as_millis() % 1_000_000_000);
        if self.verbose {
            println!("{line}");
        }
        self.steps.lock().unwrap().push(line);
    }
}

/// A running consumer.
#[derive(Clone)]
struct Running {
    handle: ConsumerHandle,
    paused: Arc<AtomicBool>,
}

struct World {
    random: Random,
    clock: ControlledClock,
    queue: MemoryQueue,
    leased: bool,
    truth: Arc<Mutex<Truth>>,
    faults: Arc<Mutex<Option<Random>>>,
    ledger: Arc<Ledger>,
    journal: Journal,
    ready: watch::Sender<bool>,
    published: Vec<String>,
    /// `None` only in `new`.
    consumer: Option<Running>,
    stopping: JoinSet<ShutdownReport>,
    pausing: JoinSet<()>,
}

/// The key of a message in consumers that keep an order.
fn key(id: &str) -> Option<String> {
    let number: u64 = id.strip_prefix("m-")?.parse().ok()?;
    (!number.is_multiple_of(4)).then(|| format!("key-{}", number % 3))
}

impl World {
    fn new(seed: u64, verbose: bool) -> Self {
        let mut random = Random::new(seed);
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        let leased = random.percent(50);
        if leased {
            queue.set_lease(Duration::from_secs(5 + random.below(60)));
        }
        let faults = Arc::new(Mutex::new(Some(Random::new(random.next()))));
        let truth = Truth { hides_attempts: random.percent(30), ..Truth::default() };
        let (truth, journal) = (Arc::new(Mutex::new(truth)), Journal::new());
        let ledger = Arc::new(Ledger { verbose, ..Ledger::default() });
        let (ready, _) = watch::channel(true);
        let mut world = Self {
            random,
            clock,
            queue,
            leased,
            truth,
            faults,
            ledger,
            journal,
            ready,
            published: Vec::new(),
            consumer: None,
            stopping: JoinSet::new(),
            pausing: JoinSet::new(),
        };
        world.consumer = Some(world.start_consumer());
        world
    }

    fn consumer(&self) -> &Running {
        self.consumer.as_ref().unwrap()
    }

    fn note(&self, text: impl Into<String>) {
        self.ledger.note(&self.clock, text.into());
    }

    fn publish(&mut self, count: u64) {
        for _ in 0..count {
            let id = format!("m-{}", self.published.len());
            self.queue.publish(Message::new("").with_id(&id));
            self.published.push(id);
        }
    }

    async fn run(&mut self) {
        let first = 1 + self.random.below(12);
        self.publish(first);
        for _ in 0..4 + self.random.below(20) {
            match self.random.below(14) {
                0..6 => {
                    let time = self.random.millis(4_000);
                    self.clock.advance(time).await;
                }
                6 => {
                    let time = self.random.millis(60_000);
                    self.clock.advance(time).await;
                }
                7 => {
                    let count = 1 + self.random.below(5);
                    self.publish(count);
                }
                8 => self.pause(),
                9 => self.resume(),
                10 => {
                    self.note("cut all connections");
                    self.queue.cut_connections();
                }
                11 => self.replace_consumer(),
                12 => {
                    let ready = self.random.percent(50);
                    self.note(format!("ready: {ready}"));
                    let _ = self.ready.send(ready);
                }
                _ => {
                    self.note("the dead-letter queue refuses a message");
                    let refused = Error::new(ErrorKind::Refused, "simulate");
                    self.queue.fail_next(Operation::DeadLetter, refused);
                }
            }
        }
    }

    fn pause(&mut self) {
        self.note("pause");
        let running = self.consumer().clone();
        self.pausing.spawn(async move {
            running.handle.pause().await;
            running.paused.store(true, Ordering::SeqCst);
        });
    }

    fn resume(&mut self) {
        self.note("resume");
        self.pausing.abort_all();
        self.consumer().paused.store(false, Ordering::SeqCst);
        self.consumer().handle.resume();
    }

    /// Stops the consumer, or drops it, and starts another one.
    fn replace_consumer(&mut self) {
        self.note("stop, and start another consumer");
        self.pausing.abort_all();
        let next = self.start_consumer();
        let old = self.consumer.replace(next).unwrap();
        if self.random.percent(70) {
            self.stopping.spawn(async move { old.handle.stop().await });
        }
    }

    /// Ends all faults, and checks the fate of every message.
    async fn check(&mut self) {
        self.note("the faults end");
        *self.faults.lock().unwrap() = None;
        let _ = self.ready.send(true);
        self.resume();
        let settled = |truth: &Truth| truth.acked.len() + truth.dead.len();
        for _ in 0..2_000 {
            if settled(&self.truth.lock().unwrap()) >= self.published.len() {
                break;
            }
            self.clock.advance(Duration::from_secs(5)).await;
        }
        let handle = self.consumer().handle.clone();
        self.stopping.spawn(async move { handle.stop().await });
        for _ in 0..60 {
            self.clock.advance(Duration::from_secs(1)).await;
            while let Some(report) = self.stopping.try_join_next() {
                let took = report.unwrap().took;
                assert!(took <= Duration::from_secs(20), "a shutdown took {took:?}");
            }
        }
        assert!(self.stopping.is_empty(), "a shutdown does not end");
        if self.ledger.verbose {
            println!("{}\n{:?} {:?}", self.journal, self.queue, self.queue.messages());
        }
        assert_eq!(*self.ledger.broken.lock().unwrap(), None, "a message was handled against the rules");
        let truth = self.truth.lock().unwrap();
        let mut gone: Vec<_> = truth.acked.iter().chain(truth.dead.iter().map(|(id, _)| id)).collect();
        gone.sort();
        let mut published: Vec<_> = self.published.iter().collect();
        published.sort();
        assert_eq!(gone, published, "these messages were acked or dead-lettered; all must be, once");
        assert_eq!(self.queue.dead_letters().len(), truth.dead.len(), "dead letters are missing");
        assert_eq!(self.queue.stats().in_flight, Some(0), "a message is still claimed");
        let results = self.ledger.results.lock().unwrap();
        for id in &truth.acked {
            assert!(results[id].contains("ok"), "{id} was acked, but no handler succeeded");
        }
        for (id, letter) in &truth.dead {
            let attempts = truth.attempt(id).unwrap_or(letter.attempts);
            assert_eq!(letter.attempts, attempts, "{id} has a wrong number of attempts");
            let expected = match letter.cause.code() {
                "terminal" => results[id].contains("terminal"),
                "retry_exhausted:3" => {
                    attempts == 3 && (results[id].contains("failed") || results[id].contains("panic"))
                }
                "too_many_deliveries" => true,
                _ => false,
            };
            assert!(expected, "{id} was dead-lettered with the cause {}", letter.cause);
        }
    }

    fn start_consumer(&mut self) -> Running {
        let driver = Faulty {
            driver: self.queue.driver(),
            queue: self.queue.clone(),
            leased: self.leased,
            clock: self.clock.clone(),
            truth: Arc::clone(&self.truth),
            faults: Arc::clone(&self.faults),
            ids: Mutex::default(),
        };
        let workers = 1 + self.random.below(5) as usize;
        let ordered = self.random.percent(40);
        let paused = Arc::new(AtomicBool::new(false));
        let hides_attempts = self.truth.lock().unwrap().hides_attempts;
        let outage = if hides_attempts { self.random.millis(120_000) } else { Duration::ZERO };
        let handler = Simulated {
            down_until: self.clock.now() + outage,
            random: Mutex::new(Random::new(self.random.next())),
            clock: self.clock.clone(),
            truth: Arc::clone(&self.truth),
            ledger: Arc::clone(&self.ledger),
            paused: Arc::clone(&paused),
            workers,
            ordered,
            running: Mutex::default(),
        };
        let source = Arc::new(Engine::new(driver, Arc::new(self.clock.clone())));
        let mut consumer = QueueConsumer::with_codec(source, Raw, handler)
            .max_concurrent(workers)
            .retry_policy(RetryPolicy::delays([1, 30].map(Duration::from_secs)))
            .max_prefetch([0, 3, 2_000][self.random.below(3) as usize])
            .readiness(self.ready.subscribe())
            .on_event(self.journal.recorder());
        if ordered {
            consumer = consumer.ordered_by(|message| key(message.id()));
        }
        if ordered && hides_attempts {
            consumer = consumer.retry_in_place();
        }
        Running { handle: consumer.start().unwrap(), paused }
    }
}

/// A handler that succeeds, fails, panics and hangs.
struct Simulated {
    /// All calls fail until then.
    down_until: Instant,
    random: Mutex<Random>,
    clock: ControlledClock,
    truth: Arc<Mutex<Truth>>,
    ledger: Arc<Ledger>,
    paused: Arc<AtomicBool>,
    workers: usize,
    ordered: bool,
    running: Mutex<Vec<String>>,
}

/// Notes that a handler has ended.
struct Ended<'a> {
    id: &'a str,
    running: &'a Mutex<Vec<String>>,
}

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        let mut running = self.running.lock().unwrap();
        let place = running.iter().position(|id| id == self.id).unwrap();
        running.remove(place);
    }
}

impl Handler<Bytes> for Simulated {
    type Output = ();

    async fn handle(&self, _: Bytes, context: Context) -> Result<(), HandlerError> {
        let id = context.message().id().to_owned();
        let expected = self.truth.lock().unwrap().attempt(&id).unwrap_or(context.attempt());
        let running = {
            let mut running = self.running.lock().unwrap();
            running.push(id.clone());
            running.clone()
        };
        let _ended = Ended { id: &id, running: &self.running };
        let same_key =
            running.iter().filter(|other| self.ordered && key(other) == key(&id) && key(&id).is_some());
        let broken = context.attempt() != expected
            || running.len() > self.workers
            || self.paused.load(Ordering::SeqCst)
            || same_key.count() > 1;
        if broken {
            let text = format!("{id}: attempt {}, not {expected}; running: {running:?}", context.attempt());
            self.ledger.broken.lock().unwrap().get_or_insert(text);
        }
        let (fate, time) = if self.clock.now() < self.down_until {
            (70, Duration::ZERO)
        } else {
            let mut random = self.random.lock().unwrap();
            (random.below(100), if random.percent(50) { random.millis(8_000) } else { Duration::ZERO })
        };
        self.ledger.note(&self.clock, format!("{id} attempt {expected}: {fate} after {time:?}"));
        if !time.is_zero() {
            self.clock.sleep(time).await;
        }
        let note = |result| self.ledger.results.lock().unwrap().entry(id.clone()).or_default().insert(result);
        match fate {
            0..65 => {
                note("ok");
                Ok(())
            }
            65..80 => {
                note("failed");
                Err(HandlerError::failed("simulated"))
            }
            80..85 => {
                note("panic");
                panic!("simulated")
            }
            85..90 => {
                note("terminal");
                Err(HandlerError::terminal("simulated"))
            }
            90..93 => Err(HandlerError::BackpressureReject),
            93..97 => {
                note("failed");
                let patience = self.clock.sleep(Duration::from_secs(60));
                context.cancellation().run_until_cancelled(patience).await;
                Err(HandlerError::failed("cancelled"))
            }
            _ => {
                // Ignores a shutdown.
                self.clock.sleep(Duration::from_secs(100)).await;
                note("ok");
                Ok(())
            }
        }
    }
}
