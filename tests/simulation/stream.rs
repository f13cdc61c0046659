//! Runs loops over streams with faults of the broker. The loops settle, ack, nack, drop and hold their deliveries.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use tokio::task::JoinHandle;
use windlass::clock::{Clock, ControlledClock};
use windlass::consumer::RetryPolicy;
use windlass::crash_test::__private::Random;
use windlass::deliveries::StreamDelivery;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::Nack;
use windlass::{HandlerError, Message, MessageSource};

use crate::faulty::{Failures, LATER, Truth};
use crate::handler::Ledger;

const SECOND: Duration = Duration::from_secs(1);

/// The time on a working broker in which the drops of each message are counted.
const WINDOW: Duration = Duration::from_secs(120);

/// The delays allow 8 deliveries in the window. The last faults can add some.
const MAX_DROPS: u32 = 10;

/// The number of drops after which the loop accepts a message, so that a run ends even if the message circles.
const PATIENCE: u32 = 100;

/// The user's loop.
struct Loop {
    random: Mutex<Random>,
    clock: ControlledClock,
    ledger: Ledger,
    /// The messages that are dropped each time, and the numbers of their drops.
    unwanted: Mutex<BTreeMap<String, u32>>,
}

impl Loop {
    async fn run(self: Arc<Self>, source: Arc<dyn MessageSource>) {
        let mut deliveries = source.deliveries();
        while let Some(Ok(delivery)) = deliveries.next().await {
            if self.is_unwanted(delivery.message().id()) {
                self.note(&delivery, "unwanted");
                continue;
            }
            let (manner, fate, time) = {
                let mut random = self.random.lock().unwrap();
                (random.below(10), random.below(12), random.millis(100_000))
            };
            match manner {
                // The loop goes on while it holds this delivery.
                0..2 => drop(tokio::spawn(Arc::clone(&self).finish(delivery, fate, time))),
                2..5 => Arc::clone(&self).finish(delivery, fate, time / 20).await,
                _ => Arc::clone(&self).finish(delivery, fate, Duration::ZERO).await,
            }
        }
    }

    fn is_unwanted(&self, id: &str) -> bool {
        self.unwanted.lock().unwrap().get_mut(id).is_some_and(|drops| {
            *drops += 1;
            *drops < PATIENCE
        })
    }

    /// Holds a delivery for some time, and then settles or drops it. Ignores errors, because the message then returns.
    async fn finish(self: Arc<Self>, delivery: StreamDelivery, fate: u64, time: Duration) {
        if !time.is_zero() {
            self.clock.sleep(time).await;
        }
        let (name, result) = match fate {
            0..4 => ("ok", Ok(())),
            4..7 => ("failed", Err(HandlerError::failed("simulated"))),
            7 => ("terminal", Err(HandlerError::terminal("simulated"))),
            8 => ("later", Err(HandlerError::later(LATER))),
            9 => ("refused", Err(HandlerError::BackpressureReject)),
            _ => return self.note(&delivery, "dropped"),
        };
        self.note(&delivery, name);
        let uses_settle = self.random.lock().unwrap().percent(50);
        let _ = match result {
            _ if uses_settle => delivery.settle(result, &RetryPolicy::delays([SECOND])).await.map(drop),
            Ok(()) => delivery.ack().await,
            Err(HandlerError::Terminal(_)) => delivery.nack(Nack::dead_letter("terminal")).await,
            Err(HandlerError::Failed(_)) => delivery.nack(Nack::retry(name)).await,
            Err(HandlerError::Later { delay, .. }) => delivery.nack(Nack::requeue_after(delay, name)).await,
            Err(_) => delivery.nack(Nack::requeue_now(name)).await,
        };
    }

    fn note(&self, delivery: &StreamDelivery, result: &'static str) {
        let id = delivery.message().id();
        self.ledger.note(&self.clock, format!("{id}: {result}"));
        self.ledger.results.lock().unwrap().entry(id.into()).or_default().insert(result);
    }
}

struct Run {
    random: Random,
    clock: ControlledClock,
    queue: MemoryQueue,
    truth: Arc<Mutex<Truth>>,
    faults: Arc<Mutex<Option<Random>>>,
    program: Arc<Loop>,
    published: Vec<String>,
    running: Option<(JoinHandle<()>, Arc<dyn MessageSource>)>,
}

/// Runs one simulation, and panics if a message is lost, treated wrongly, or circles.
pub(crate) fn simulate(seed: u64, verbose: bool) {
    crate::block_on(Run::new(seed, verbose).run());
}

/// Returns everything that happened in one simulation.
pub(crate) fn trace(seed: u64) -> Vec<String> {
    crate::block_on(Run::new(seed, false).run())
}

impl Run {
    fn new(seed: u64, verbose: bool) -> Self {
        let (mut random, clock) = (Random::new(seed), ControlledClock::new());
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        if random.percent(50) {
            queue.set_lease(Duration::from_secs(5 + random.below(60)));
        }
        let faults = Arc::new(Mutex::new(Some(Random::new(random.number()))));
        let program = Arc::new(Loop {
            random: Mutex::new(Random::new(random.number())),
            clock: clock.clone(),
            ledger: Ledger { verbose, ..Ledger::default() },
            unwanted: Mutex::default(),
        });
        let (truth, published) = (Arc::default(), Vec::new());
        Self { random, clock, queue, truth, faults, program, published, running: None }
    }

    async fn run(mut self) -> Vec<String> {
        self.replace_loop();
        self.publish();
        for _ in 0..4 + self.random.below(16) {
            match self.random.below(10) {
                0..5 => self.clock.advance(self.random.millis(4_000)).await,
                5 => self.clock.advance(self.random.millis(60_000)).await,
                6..8 => self.publish(),
                8 => {
                    self.note("cut all connections");
                    self.queue.cut_connections();
                }
                _ => self.replace_loop(),
            }
        }
        self.note("the faults end");
        *self.faults.lock().unwrap() = None;
        self.check_drops().await;
        self.check_fates().await;
        self.program.ledger.steps.lock().unwrap().clone()
    }

    fn note(&self, text: &str) {
        self.program.ledger.note(&self.clock, text.into());
    }

    fn publish(&mut self) {
        for _ in 0..1 + self.random.below(8) {
            let id = format!("m-{}", self.published.len());
            if self.random.percent(15) {
                self.program.unwanted.lock().unwrap().insert(id.clone(), 0);
            }
            self.queue.publish(Message::new("").with_id(&id));
            self.published.push(id);
        }
    }

    /// Starts a loop on a new source. Cancels the last loop, and closes or drops its source.
    fn replace_loop(&mut self) {
        self.note("start a loop");
        let failures = Failures {
            largest_fetch: self.random.percent(25).then(|| 1 + self.random.below(2) as usize),
            faults: Arc::clone(&self.faults),
            ..Failures::new(&self.queue, &self.clock, &self.truth)
        };
        let source = failures.into_source();
        let task = tokio::spawn(Arc::clone(&self.program).run(Arc::clone(&source)));
        let Some((task, source)) = self.running.replace((task, source)) else { return };
        assert!(!task.is_finished(), "a stream has ended");
        task.abort();
        if self.random.percent(70) {
            tokio::spawn(async move { source.close().await });
        }
    }

    /// Checks that dropped messages do not circle. Then the loop treats them like the others.
    async fn check_drops(&self) {
        self.program.unwanted.lock().unwrap().values_mut().for_each(|drops| *drops = 0);
        self.clock.advance(WINDOW).await;
        for (id, drops) in std::mem::take(&mut *self.program.unwanted.lock().unwrap()) {
            assert!(drops <= MAX_DROPS, "{id} was dropped {drops} times in {WINDOW:?}");
        }
    }

    async fn check_fates(&self) {
        for _ in 0..1_000 {
            if self.truth.lock().unwrap().finished() < self.published.len() {
                self.clock.advance(SECOND * 5).await;
            }
        }
        assert!(self.running.as_ref().is_some_and(|(task, _)| !task.is_finished()), "the stream has ended");
        let (truth, results) = (self.truth.lock().unwrap(), self.program.ledger.results.lock().unwrap());
        truth.check_all_finished(&self.published, &self.queue);
        for id in &truth.acked {
            assert!(results[id].contains("ok"), "{id} was acked, but the loop did not succeed");
        }
        for (id, letter) in &truth.dead {
            let expected = match letter.cause.code() {
                "terminal" => results[id].contains("terminal"),
                "too_many_deliveries" => true,
                code => {
                    code.starts_with("retry_exhausted:")
                        && letter.attempts > 1
                        && results[id].contains("failed")
                }
            };
            assert!(expected, "{id} was dead-lettered with the cause {}", letter.cause);
        }
    }
}
