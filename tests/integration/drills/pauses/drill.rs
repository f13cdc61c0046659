//! One run of a test: its broker, its replicas, its random numbers and its findings.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fastrand::Rng;
use windlass::clock::{Clock, SystemClock};

use crate::ledger::Ledger;
use crate::replica::Replica;
use crate::service::Order;
use crate::site::{Pause, Site};

/// The limit for each wait. It outlasts the 180 s after which RabbitMQ sends an unconfirmed dead letter again.
pub(crate) const PATIENCE: Duration = Duration::from_secs(300);

/// What hits a stage.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Trouble {
    pause: Pause,
    /// The replica that is killed and replaced during the pause.
    victim: Option<usize>,
}

impl From<Pause> for Trouble {
    fn from(pause: Pause) -> Self {
        Self { pause, victim: None }
    }
}

pub(crate) struct Drill {
    /// Comes first, so that no replica outlives its broker.
    replicas: Vec<Replica>,
    pub(crate) site: Site,
    pub(crate) seed: u64,
    pub(crate) random: Rng,
    /// The names of the batches of messages. A batch is known by its index.
    pub(crate) batches: Vec<&'static str>,
    pub(crate) deleted: Vec<String>,
    ledger: Arc<Mutex<Ledger>>,
    orders: usize,
    findings: Vec<String>,
    started_at: Instant,
}

impl Drill {
    /// Runs a test once for each seed, and prints its figures. Fails after the last run if any has had a finding.
    pub(crate) async fn repeat(test: impl AsyncFn(&mut Self)) {
        Self::repeat_with(&[], test).await;
    }

    /// Like [`repeat`](Self::repeat), with these [settings](Site::start) of the broker.
    pub(crate) async fn repeat_with(settings: &[&str], test: impl AsyncFn(&mut Self)) {
        let first = setting("WINDLASS_PAUSE_SEED", 0);
        let mut findings = Vec::new();
        for seed in first..first + setting("WINDLASS_PAUSE_RUNS", 1) {
            let mut drill = Self::start(seed, settings).await;
            drill.note(drill.site.describe());
            Box::pin(test(&mut drill)).await;
            drill.audit().await;
            findings.extend(drill.findings.iter().map(|finding| format!("seed {seed}: {finding}")));
        }
        assert!(findings.is_empty(), "\n{}", findings.join("\n"));
    }

    async fn start(seed: u64, settings: &[&str]) -> Self {
        Self {
            replicas: Vec::new(),
            site: Site::start(setting("WINDLASS_PAUSE_NODES", 1), settings).await,
            seed,
            random: Rng::with_seed(seed),
            batches: Vec::new(),
            deleted: Vec::new(),
            ledger: Arc::default(),
            orders: 0,
            findings: Vec::new(),
            started_at: SystemClock.now(),
        }
    }

    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }

    pub(crate) fn note(&self, text: String) {
        println!("seed {}, {:5.1} s: {text}", self.seed, (SystemClock.now() - self.started_at).as_secs_f64());
    }

    /// Makes the test fail in the end, so that it still prints all figures.
    pub(crate) fn fail(&mut self, finding: String) {
        self.note(format!("FAILED: {finding}"));
        self.findings.push(finding);
    }

    pub(crate) fn add_replicas(&mut self, count: usize) {
        for replica in 0..count {
            self.replicas.push(Replica::start(&self.site.url(replica), Arc::clone(&self.ledger)));
        }
    }

    pub(crate) fn replicas(&self) -> Range<usize> {
        0..self.replicas.len()
    }

    /// Sends an order, and returns its number.
    pub(crate) fn order(&mut self, replica: usize, order: Order) -> usize {
        self.orders += 1;
        self.replicas[replica].send(self.orders, order);
        self.orders
    }

    pub(crate) fn order_all(&mut self, order: &Order) -> Vec<usize> {
        self.replicas().map(|replica| self.order(replica, order.clone())).collect()
    }

    /// Sends an order, and waits until it is done.
    pub(crate) async fn ask(&mut self, replica: usize, order: Order) {
        let order = self.order(replica, order);
        self.until_done(&[order]).await;
    }

    pub(crate) async fn ask_all(&mut self, order: Order) {
        let orders = self.order_all(&order);
        self.until_done(&orders).await;
    }

    pub(crate) async fn until_done(&self, orders: &[usize]) {
        let mut all = self.replicas.iter().flat_map(|replica| &replica.orders);
        let (_, order) = all.find(|(number, _)| orders.contains(number)).unwrap();
        let what = format!("{:.60}… is done", format!("{order:?}"));
        self.until(&what, |ledger| orders.iter().all(|order| ledger.done.contains(order))).await;
    }

    /// Looks at the ledger often, because the moment of a pause counts from here.
    pub(crate) async fn until(&self, what: &str, is_done: impl Fn(&Ledger) -> bool) {
        let end = SystemClock.now() + PATIENCE;
        while !is_done(&self.ledger()) {
            if SystemClock.now() > end {
                self.print_warnings();
                let errors = self.ledger().errors.clone();
                panic!("seed {}: not within {PATIENCE:?}: {what}; errors: {errors:#?}", self.seed);
            }
            SystemClock.sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns either kind of pause. One in three also kills a replica.
    pub(crate) fn any_trouble(&mut self) -> Trouble {
        let pause = if self.random.u8(..3) == 0 { Pause::Throttle } else { Pause::Stop };
        let victim = (self.random.u8(..3) == 0).then(|| self.random.usize(self.replicas()));
        Trouble { pause, victim }
    }

    /// Pauses the broker after a random number of milliseconds, and returns when it runs again.
    pub(crate) async fn strike(&mut self, stage: &str, trouble: Trouble, millis: Range<u64>) {
        let wait = Duration::from_millis(self.random.u64(millis));
        SystemClock.sleep(wait).await;
        let kill = || {
            if let Some(victim) = trouble.victim {
                replace(&mut self.replicas[victim], &self.site.url(victim), &self.ledger);
            }
        };
        let pause = self.site.pause(trouble.pause, &mut self.random, kill).await;
        let kill =
            trouble.victim.map(|victim| format!(", and replica {victim} was killed")).unwrap_or_default();
        self.note(format!("{stage}: after {wait:?}, the broker was paused for {pause}{kill}"));
    }

    pub(crate) fn print_warnings(&self) {
        for (count, text) in self.ledger().warnings.values() {
            println!("    {count} × {text:.300}");
        }
    }
}

/// Kills a replica. Its successor starts the same consumers, and repeats the orders that were not done.
fn replace(replica: &mut Replica, url: &str, ledger: &Arc<Mutex<Ledger>>) {
    let orders = std::mem::take(&mut replica.orders);
    *replica = Replica::start(url, Arc::clone(ledger));
    let done = ledger.lock().unwrap().done.clone();
    for (number, order) in orders {
        if matches!(order, Order::Consume(..)) || !done.contains(&number) {
            replica.send(number, order);
        }
    }
}

fn setting(variable: &str, default: u64) -> u64 {
    let parse =
        |text: String| text.parse().unwrap_or_else(|_| panic!("{variable} is {text:?}; use a number"));
    std::env::var(variable).map_or(default, parse)
}
