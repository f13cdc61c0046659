//! The faults of the driver, and the record of the settlements that reach the broker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use windlass::clock::{Clock, ControlledClock};
use windlass::crash_test::__private::{Faulty, Injector, Random};
use windlass::engine::{Action, Driver, Engine, Fetch, SourceFacts};
use windlass::memory::MemoryQueue;
use windlass::source::DeadLetter;
use windlass::{Error, ErrorKind, Message, MessageSource, Result};

/// The settlements that the broker has carried out, even if it reported an error.
#[derive(Default)]
pub(crate) struct Truth {
    /// The attempt of the next delivery of each message.
    pub(crate) attempts: BTreeMap<String, u32>,
    /// True if the run has retries in place. Then the attempts do not follow from the settlements.
    pub(crate) hides_attempts: bool,
    /// The messages whose retry was refused. They count their attempts in the process, until it lets them go.
    pub(crate) held: BTreeSet<String>,
    /// The deliveries whose retry was stored.
    pub(crate) retried: BTreeSet<u64>,
    /// The messages whose retry was stored, and refused when it was repeated. So both the broker and the source have it.
    pub(crate) doubled: BTreeSet<String>,
    pub(crate) acked: Vec<String>,
    pub(crate) dead: Vec<(String, DeadLetter)>,
    /// The delays of the retries and delayed requeues of each message.
    pub(crate) delays: BTreeMap<String, Vec<Duration>>,
}

impl Truth {
    pub(crate) fn attempt(&self, id: &str) -> Option<u32> {
        (!self.hides_attempts && !self.held.contains(id)).then(|| self.attempts.get(id).copied().unwrap_or(1))
    }

    /// Returns the number of acks and dead letters.
    pub(crate) fn finished(&self) -> usize {
        self.acked.len() + self.dead.len()
    }

    /// Panics unless each message was acked or dead-lettered, once.
    pub(crate) fn check_all_finished(&self, published: &[String], queue: &MemoryQueue) {
        let mut gone: Vec<_> = self.acked.iter().chain(self.dead.iter().map(|(id, _)| id)).collect();
        gone.sort();
        let mut published: Vec<_> = published.iter().collect();
        published.sort();
        assert_eq!(gone, published, "these messages were acked or dead-lettered; all must be, once");
        assert_eq!(queue.dead_letters().len(), self.dead.len(), "dead letters are missing");
        assert_eq!(queue.stats().in_flight, Some(0), "a message is still claimed");
    }
}

/// The delay that handlers ask for. It is no attempt, and no retry has the same delay.
pub(crate) const LATER: Duration = Duration::from_secs(3);

/// Makes the calls of a driver fail in every possible way.
pub(crate) struct Failures {
    pub(crate) queue: MemoryQueue,
    pub(crate) leased: bool,
    /// The size of a fetch, if it is limited. Then several run at once.
    pub(crate) largest_fetch: Option<usize>,
    pub(crate) clock: ControlledClock,
    pub(crate) truth: Arc<Mutex<Truth>>,
    /// Shared by all drivers of a run, and `None` once the faults have ended.
    pub(crate) faults: Arc<Mutex<Option<Random>>>,
    /// A fault of every call, while it is set.
    pub(crate) lasting: Arc<Mutex<Option<Fault>>>,
    /// The messages that were delivered.
    pub(crate) ids: Mutex<BTreeMap<u64, String>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    None,
    /// The connection is lost before the broker gets the request.
    LostBefore,
    /// The connection is lost after the broker has acted.
    LostAfter,
    Late(Duration),
    PanicBefore,
    PanicAfter,
    Refused,
}

impl Failures {
    /// There are no faults until the fields set some.
    pub(crate) fn new(queue: &MemoryQueue, clock: &ControlledClock, truth: &Arc<Mutex<Truth>>) -> Self {
        Self {
            leased: false,
            queue: queue.clone(),
            largest_fetch: None,
            clock: clock.clone(),
            truth: Arc::clone(truth),
            faults: Arc::default(),
            lasting: Arc::default(),
            ids: Mutex::default(),
        }
    }

    pub(crate) fn into_source(self) -> Arc<dyn MessageSource> {
        let (driver, clock) = (self.queue.driver(), Arc::new(self.clock.clone()));
        let leased = driver.facts().capabilities.lease.is_some();
        Arc::new(Engine::new(Faulty::new(driver, Self { leased, ..self }), clock))
    }

    fn draw(&self) -> Fault {
        if let Some(fault) = *self.lasting.lock().unwrap() {
            return fault;
        }
        let mut faults = self.faults.lock().unwrap();
        let Some(random) = faults.as_mut() else { return Fault::None };
        if !random.percent(25) {
            return Fault::None;
        }
        match random.below(8) {
            0 => Fault::LostBefore,
            1 => Fault::LostAfter,
            2..4 => Fault::Late(random.millis(2_000)),
            4 => Fault::Late(random.millis(90_000)),
            5 => Fault::PanicBefore,
            6 => Fault::PanicAfter,
            _ => Fault::Refused,
        }
    }

    /// Without leases, a lost connection ends its deliveries.
    fn lose_connection(&self) -> Error {
        if !self.leased {
            self.queue.cut_connections();
        }
        Error::new(ErrorKind::Disconnected, "simulate")
    }

    /// Runs a call of the driver with a fault around it.
    async fn with_fault<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let fault = self.draw();
        match fault {
            Fault::LostBefore => return Err(self.lose_connection()),
            Fault::Refused => return Err(Error::new(ErrorKind::Refused, "simulate")),
            Fault::PanicBefore => panic!("simulated"),
            Fault::Late(time) => self.clock.sleep(time / 2).await,
            Fault::None | Fault::LostAfter | Fault::PanicAfter => {}
        }
        let result = call.await;
        match fault {
            Fault::Late(time) => self.clock.sleep(time / 2).await,
            Fault::LostAfter => return Err(self.lose_connection()),
            Fault::PanicAfter => {
                // Otherwise, the fetched messages would stay in flight.
                self.lose_connection();
                panic!("simulated");
            }
            _ => {}
        }
        result
    }

    fn record(&self, delivery: u64, action: &Action) {
        let id = self.ids.lock().unwrap()[&delivery].clone();
        let mut truth = self.truth.lock().unwrap();
        if let Action::Retry { delay, .. } = action {
            truth.retried.insert(delivery);
            truth.delays.entry(id.clone()).or_default().push(*delay);
        }
        match action {
            Action::Remove => truth.acked.push(id),
            // Without a delay, it is the copy that resets the delivery count after many lost connections.
            Action::Retry { delay: LATER | Duration::ZERO, .. } => {}
            // A dead letter that was refused is offered again later, as the same attempt.
            Action::Retry { message, .. } if DeadLetter::of(message).is_none() => {
                *truth.attempts.entry(id).or_insert(1) += 1;
            }
            Action::DeadLetter(letter) => truth.dead.push((id, DeadLetter::of(letter).unwrap())),
            Action::Retry { .. } | Action::Requeue | Action::Extend => {}
        }
    }
}

impl<D: Driver<Token = u64>> Injector<D> for Failures {
    async fn fetch(&self, driver: &D, request: Fetch) -> Result<Vec<(Message, u64)>> {
        let fetched = self.with_fault(driver.fetch(Fetch::new(request.max))).await?;
        let ids = fetched.iter().map(|(message, delivery)| (*delivery, message.id().to_owned()));
        self.ids.lock().unwrap().extend(ids);
        Ok(fetched)
    }

    async fn settle(&self, driver: &D, batch: &[(u64, Action)]) -> Result<Vec<Result<()>>> {
        let settle = async {
            let results = driver.settle(batch).await?;
            for ((delivery, action), result) in batch.iter().zip(&results) {
                if result.is_ok() {
                    self.record(*delivery, action);
                }
            }
            Ok(results)
        };
        let results = self.with_fault(settle).await;
        if results.as_ref().is_err_and(|error| error.kind() == ErrorKind::Refused) {
            let (ids, mut truth) = (self.ids.lock().unwrap(), self.truth.lock().unwrap());
            for (delivery, _) in batch.iter().filter(|(_, action)| matches!(action, Action::Retry { .. })) {
                truth.held.insert(ids[delivery].clone());
                if truth.retried.contains(delivery) {
                    truth.doubled.insert(ids[delivery].clone());
                }
            }
        }
        results
    }

    fn facts(&self, driver: &D) -> SourceFacts {
        let mut facts = driver.facts();
        facts.largest_fetch = self.largest_fetch.unwrap_or(usize::MAX);
        facts.concurrent_fetches = 4;
        facts
    }
}
