//! A handler that succeeds, fails, panics and hangs, and checks each call against the limits of its consumer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use windlass::clock::{Clock, ControlledClock};
use windlass::crash_test::__private::Random;
use windlass::handler::BatchResult;
use windlass::{Context, HandlerError};

use crate::faulty::{LATER, Truth};

/// A record of the calls of handlers.
#[derive(Default)]
pub(crate) struct Ledger {
    /// The results of each message: `ok`, `failed`, `terminal`, `panic` or `cancelled`.
    pub(crate) results: Mutex<BTreeMap<String, BTreeSet<&'static str>>>,
    pub(crate) steps: Mutex<Vec<String>>,
    /// A rule that a call of the handler broke.
    pub(crate) broken: Mutex<Option<String>>,
    pub(crate) verbose: bool,
}

impl Ledger {
    pub(crate) fn note(&self, clock: &ControlledClock, text: String) {
        let time = clock.wall().duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap();
        let line = format!("{:>9} ms  {text}", time.as_millis() % 1_000_000_000);
        if self.verbose {
            println!("{line}");
        }
        self.steps.lock().unwrap().push(line);
    }
}

/// The key of a message in consumers that limit keys.
pub(crate) fn key(id: &str) -> Option<String> {
    let number: u64 = id.strip_prefix("m-")?.parse().ok()?;
    (!number.is_multiple_of(4)).then(|| format!("key-{}", number % 3))
}

/// The limits of a consumer, and the calls that count toward them.
#[derive(Default)]
pub(crate) struct Limits {
    pub(crate) is_paused: bool,
    pub(crate) workers: usize,
    pub(crate) batch_size: usize,
    pub(crate) per_key: Option<usize>,
    pub(crate) rate: Option<(u32, Duration)>,
    /// The starts since the last change of the rate.
    pub(crate) starts: Vec<Instant>,
    /// The ids in each call.
    pub(crate) running: Vec<Vec<String>>,
}

impl Limits {
    /// Adds a call. Returns the limit that it breaks. The messages that are `doubled` may run twice at once.
    fn begin(&mut self, ids: &[String], doubled: &BTreeSet<String>, now: Instant) -> Option<&'static str> {
        self.running.push(ids.to_vec());
        let is_twice = |id: &String| self.running.iter().flatten().filter(|other| *other == id).count() > 1;
        self.starts.push(now);
        let running_of =
            |wanted| self.running.iter().flatten().filter(|id| key(id).as_ref() == Some(&wanted)).count();
        let most_of_a_key = ids.iter().filter_map(|id| key(id)).map(running_of).max().unwrap_or(0);
        let started_within = |period| self.starts.iter().filter(|at| now - **at < period).count();
        let limits = [
            ("pause", self.is_paused),
            ("max_concurrent", self.running.len() > self.workers),
            (
                "one call at a time for each message",
                ids.iter().any(|id| is_twice(id) && !doubled.contains(id)),
            ),
            ("max_batch_size", !(1..=self.batch_size).contains(&ids.len())),
            ("max_per_key", self.per_key.is_some_and(|max| most_of_a_key > max)),
            ("rate_limit", self.rate.is_some_and(|(calls, period)| started_within(period) > calls as usize)),
        ];
        limits.into_iter().find(|(_, is_broken)| *is_broken).map(|(name, _)| name)
    }
}

pub(crate) struct Simulated {
    /// All calls fail until then.
    pub(crate) down_until: Instant,
    pub(crate) random: Mutex<Random>,
    pub(crate) clock: ControlledClock,
    pub(crate) truth: Arc<Mutex<Truth>>,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) limits: Arc<Mutex<Limits>>,
}

/// Notes that a call has ended.
struct Ended<'a> {
    ids: &'a [String],
    limits: &'a Mutex<Limits>,
}

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        let running = &mut self.limits.lock().unwrap().running;
        running.remove(running.iter().position(|ids| ids == self.ids).unwrap());
    }
}

impl Simulated {
    pub(crate) async fn handle_batch(&self, contexts: &[Context]) -> BatchResult {
        let shape = self.random.lock().unwrap().below(10);
        match (self.handle(contexts, shape > 4).await, shape) {
            (_, 0) => {
                contexts.iter().for_each(|context| self.note(context, "failed"));
                BatchResult::Each(vec![Ok(()); contexts.len() + 1])
            }
            (mut results, 1..=4) => BatchResult::All(results.remove(0)),
            (results, _) => BatchResult::Each(results),
        }
    }

    /// Returns a result for each message. They are all the same, unless they `differ`.
    pub(crate) async fn handle(&self, contexts: &[Context], differ: bool) -> Vec<Result<(), HandlerError>> {
        let ids: Vec<_> = contexts.iter().map(|context| context.message().id().to_owned()).collect();
        self.check(contexts, &ids);
        let _ended = Ended { ids: &ids, limits: &self.limits };
        let (fate, time) = self.draw();
        self.ledger.note(&self.clock, format!("{ids:?}: {fate} after {time:?}"));
        if !time.is_zero() {
            self.clock.sleep(time).await;
        }
        match fate {
            85..90 => {
                contexts.iter().for_each(|context| self.note(context, "panic"));
                panic!("simulated")
            }
            93..97 => {
                let patience = self.clock.sleep(Duration::from_secs(60));
                contexts.iter().for_each(|context| self.note(context, "failed"));
                contexts[0].cancellation().run_until_cancelled(patience).await;
            }
            // Ignores a shutdown.
            97.. => self.clock.sleep(Duration::from_secs(100)).await,
            _ => {}
        }
        contexts
            .iter()
            .map(|context| self.result(context, if differ { self.draw().0 } else { fate }))
            .collect()
    }

    fn draw(&self) -> (u64, Duration) {
        if self.clock.now() < self.down_until {
            return (70, Duration::ZERO);
        }
        let mut random = self.random.lock().unwrap();
        (random.below(100), if random.percent(50) { random.millis(8_000) } else { Duration::ZERO })
    }

    fn result(&self, context: &Context, fate: u64) -> Result<(), HandlerError> {
        let (name, result) = match fate {
            0..60 | 97.. => ("ok", Ok(())),
            60..65 => ("later", Err(HandlerError::later(LATER))),
            80..85 => ("terminal", Err(HandlerError::terminal("simulated"))),
            90..93 => ("refused", Err(HandlerError::BackpressureReject)),
            _ => ("failed", Err(HandlerError::failed("simulated"))),
        };
        self.note(context, name);
        result
    }

    fn note(&self, context: &Context, result: &'static str) {
        self.ledger.results.lock().unwrap().entry(context.message().id().into()).or_default().insert(result);
    }

    fn check(&self, contexts: &[Context], ids: &[String]) {
        let truth = self.truth.lock().unwrap();
        let is_wrong = |context: &Context| {
            truth.attempt(context.message().id()).is_some_and(|attempt| attempt != context.attempt())
        };
        let broken = self.limits.lock().unwrap().begin(ids, &truth.doubled, self.clock.now());
        if let Some(rule) = broken.or(contexts.iter().any(is_wrong).then_some("the number of the attempt")) {
            self.ledger.broken.lock().unwrap().get_or_insert(format!("{ids:?} broke {rule}"));
        }
    }
}
