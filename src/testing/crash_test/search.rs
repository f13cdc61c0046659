//! Chooses the runs of a crash test, reduces the one that fails, and reports the result.
//!
//! The first run has no faults. Its trace, the baseline, shows which faults are possible: see [`possible_faults`].

use std::env::{self, VarError};
use std::sync::Arc;
use std::{fmt, thread};

use super::panics::QuietHook;
use super::plan::{Fault, Plan, Site};
use super::random::Random;
use super::run::{Fixture, Outcome, run};
use super::trace::{Trace, TracedMessage};
use super::world::World;
use super::{Options, REPLAY_VARIABLE, SEEDS_VARIABLE};

/// The number of other messages with which each one is handled concurrently. Otherwise, the runs would grow with the
/// square of the messages.
const PARTNERS: usize = 4;

/// The numbers of a crash test that has passed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The number of runs, each with fresh state.
    pub runs: u64,
    /// The number of [points](super::point) and other waits in the run without faults. The service has crashed at each.
    pub points: u64,
    /// The number of faults in all runs, with the crashes.
    pub faults: u64,
    /// The number of crashes in all runs.
    pub crashes: u64,
    /// The number of dead-lettered messages in all runs.
    pub dead_letters: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { runs, points, faults, crashes, dead_letters } = self;
        write!(
            f,
            "runs: {runs}, points: {points}, faults: {faults}, crashes: {crashes}, dead letters: {dead_letters}"
        )
    }
}

/// A run that has failed, with the fewest faults that make it fail.
///
/// `Display` and `Debug` both print the faults, the cause, and the command that repeats the run.
#[derive(Clone)]
pub struct FailedRun {
    faults: Vec<String>,
    cause: String,
    seed: u64,
    replay: String,
    /// The name of the test, if its thread has one.
    test: Option<String>,
}

impl FailedRun {
    /// Returns one sentence for each fault, in the order in which they happened.
    pub fn faults(&self) -> &[String] {
        &self.faults
    }

    /// Returns the text of the assertion that has failed, or another reason, such as a dead letter.
    pub fn cause(&self) -> &str {
        &self.cause
    }

    /// Returns the seed of the run. With 0, concurrent calls take turns.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the text for [`CrashTest::replay`](super::CrashTest::replay).
    pub fn replay(&self) -> &str {
        &self.replay
    }
}

impl fmt::Display for FailedRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { faults, cause, seed, replay, test } = self;
        match faults.len() {
            0 if *seed == 0 => writeln!(f, "The crash test has failed without any fault.")?,
            0 => writeln!(
                f,
                "The crash test has failed without any fault, when concurrent calls ran in the order of seed {seed}."
            )?,
            1 => writeln!(f, "The crash test has failed with 1 fault (seed {seed}):")?,
            count => writeln!(f, "The crash test has failed with {count} faults (seed {seed}):")?,
        }
        faults.iter().zip(1..).try_for_each(|(fault, number)| writeln!(f, "  {number}. {fault}"))?;
        write!(f, "\n{cause}\n\nRepeat this run: {REPLAY_VARIABLE}={replay} cargo test")?;
        test.iter().try_for_each(|test| write!(f, " {test} -- --exact"))
    }
}

impl fmt::Debug for FailedRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for FailedRun {}

struct Search<'a, 'b> {
    fixture: &'a Fixture<'b>,
    options: Arc<Options>,
    baseline: Arc<Trace>,
    report: Report,
}

/// Runs the service without faults, then with each possible fault alone, and then with the faults of each seed.
pub(super) async fn search(
    fixture: &Fixture<'_>,
    options: Options,
    has_until: bool,
) -> Result<Report, FailedRun> {
    let (seeds, replay) =
        read_settings(&options, has_until).map_err(|cause| failure(&Plan::default(), Vec::new(), cause))?;
    let _hook = QuietHook::install();
    let mut search =
        Search { fixture, options: Arc::new(options), baseline: Arc::default(), report: Report::default() };
    search.baseline = Arc::new(search.check(&Plan::default(), false).await?);
    search.report.points = search.baseline.points;
    if let Some(plan) = replay {
        search.check(&plan, false).await?;
        return Ok(search.report);
    }
    let possible = possible_faults(&search.baseline, search.options.has_second_instance);
    let single = possible.iter().flatten().map(|fault| Plan { seed: 0, faults: vec![*fault] });
    for plan in single.chain((1..=seeds).map(|seed| draw_plan(seed, &possible))) {
        if let Err(failure) = search.check(&plan, false).await {
            return Err(search.reduce(&plan).await.unwrap_or(failure));
        }
    }
    Ok(search.report)
}

impl Search<'_, '_> {
    /// Runs one plan, and adds its numbers to the report.
    async fn check(&mut self, plan: &Plan, is_quiet: bool) -> Result<Trace, FailedRun> {
        let world = World::new(Arc::clone(&self.options), plan.clone(), Arc::clone(&self.baseline));
        let Outcome { trace, result } = run(self.fixture, world, is_quiet).await;
        self.report.runs += 1;
        self.report.faults += trace.faults.len() as u64;
        self.report.crashes += trace.crashes;
        self.report.dead_letters += trace.dead_letters.len() as u64;
        match result {
            Ok(()) => Ok(trace),
            Err(cause) => Err(failure(plan, trace.faults, cause)),
        }
    }

    /// Returns the failure of the smallest part of a plan that still fails, unless that is the whole plan.
    async fn reduce(&mut self, plan: &Plan) -> Option<FailedRun> {
        for smaller in plan.reductions() {
            if let Err(failure) = self.check(&smaller, true).await {
                return Some(failure);
            }
        }
        None
    }
}

fn failure(plan: &Plan, faults: Vec<String>, cause: String) -> FailedRun {
    // The test harness names each thread after its test.
    let test = thread::current().name().filter(|name| *name != "main").map(str::to_owned);
    FailedRun { faults, cause, seed: plan.seed, replay: plan.to_string(), test }
}

/// Returns the number of seeds, and the plan to repeat. The environment overrides the options.
fn read_settings(options: &Options, has_until: bool) -> Result<(u64, Option<Plan>), String> {
    if options.messages.is_empty() && !has_until {
        let text = "The test has no messages. Add some with `CrashTest::publish`, or wait for those of a schedule with \
                    `CrashTest::until`.";
        return Err(text.to_owned());
    }
    let seeds = variable(SEEDS_VARIABLE)?.map_or(Ok(options.seeds), |text| {
        text.parse().map_err(|_| format!("{SEEDS_VARIABLE} is {text:?}. Set it to a number."))
    })?;
    let replay = variable(REPLAY_VARIABLE)?.or_else(|| options.replay.clone()).map(|text| {
        Plan::parse(&text).ok_or_else(|| {
            format!("The replay value {text:?} is invalid. Copy it from the output of a failed test.")
        })
    });
    Ok((seeds, replay.transpose()?))
}

fn variable(name: &str) -> Result<Option<String>, String> {
    match env::var(name) {
        Ok(text) => Ok(Some(text).filter(|text| !text.is_empty())),
        Err(VarError::NotPresent) => Ok(None),
        Err(error) => Err(format!("{name} cannot be read: {error}")),
    }
}

/// Returns one list for each kind of fault. Those that are easy to understand come first.
fn possible_faults(trace: &Trace, has_second_instance: bool) -> Vec<Vec<Fault>> {
    // A service that fails by itself may need all of its attempts, and a timeout or a failed publish would cost one.
    let may_time_out = trace.serial.is_empty() && trace.messages.iter().all(|traced| !traced.was_retried);
    let is_unordered_input = |message, traced: &TracedMessage| {
        message < trace.initial_count && !traced.runs_alone && !trace.has_order(&traced.queue)
    };
    let kinds = [
        for_messages(trace, Fault::Duplicate, |_, _| true),
        for_messages(trace, Fault::LostAck, |_, _| true),
        trace.sites.iter().copied().map(Fault::Crash).collect(),
        for_messages(trace, Fault::Concurrent, |_, traced| has_second_instance && !traced.runs_alone),
        at_waits(trace, Fault::LeaseEnd, |_| true),
        for_messages(trace, Fault::Late, |message, traced| trace.may_be_late(message, &traced.queue)),
        if has_second_instance { interruptions(trace, Fault::Meanwhile) } else { Vec::new() },
        if has_second_instance { pairs(trace) } else { Vec::new() },
        for_messages(trace, Fault::AdjacentDuplicate, |_, traced| !traced.runs_alone),
        for_messages(trace, Fault::Early, is_unordered_input),
        for_messages(trace, Fault::DelayedDuplicate, |_, _| true),
        for_messages(trace, Fault::Returned, |_, traced| !traced.was_retried),
        at_waits(trace, Fault::Shutdown, |traced| trace.with_consumer.contains(&traced.queue)),
        at_publishes(trace, Fault::RefusedPublish, &trace.before_publishes),
        at_publishes(trace, Fault::UnconfirmedPublish, &trace.after_publishes),
        at_waits(trace, Fault::Slow, |_| may_time_out),
        at_waits(trace, Fault::CutOff, |traced| may_time_out && !trace.has_order(&traced.queue)),
        if has_second_instance && may_time_out { interruptions(trace, Fault::Overtaken) } else { Vec::new() },
    ];
    kinds.into_iter().filter(|faults| !faults.is_empty()).collect()
}

/// Returns the messages for which a handler was called, each with its index.
fn handled(trace: &Trace) -> impl Iterator<Item = (usize, &TracedMessage)> {
    trace.messages.iter().enumerate().filter(|(_, traced)| traced.calls > 0)
}

/// Returns the waits in calls, each with the message of its call.
fn waits(trace: &Trace) -> impl Iterator<Item = (Site, usize)> {
    trace.sites.iter().filter_map(|site| match *site {
        Site::Call { message, wait: 1.., .. } => Some((*site, message)),
        _ => None,
    })
}

fn for_messages(
    trace: &Trace,
    fault: fn(usize) -> Fault,
    applies: impl Fn(usize, &TracedMessage) -> bool,
) -> Vec<Fault> {
    handled(trace)
        .filter(|(message, traced)| applies(*message, traced))
        .map(|(message, _)| fault(message))
        .collect()
}

fn at_waits(trace: &Trace, fault: fn(Site) -> Fault, applies: impl Fn(&TracedMessage) -> bool) -> Vec<Fault> {
    waits(trace)
        .filter(|(_, message)| applies(&trace.messages[*message]))
        .map(|(site, _)| fault(site))
        .collect()
}

/// Returns this fault for each of the sites. Leaves out the calls whose retry could be the last one, or would break the
/// order that the test has promised.
fn at_publishes(trace: &Trace, fault: fn(Site) -> Fault, sites: &[Site]) -> Vec<Fault> {
    let allowed = sites.iter().copied().filter(|site| match *site {
        Site::Call { message, .. } => {
            let traced = &trace.messages[message];
            !traced.was_retried && !trace.serial.contains(&traced.queue)
        }
        Site::Task(_) => true,
    });
    allowed.map(fault).collect()
}

/// Returns the nearest messages that a second instance may handle while the first one handles `message`.
fn partners(trace: &Trace, message: usize) -> Vec<usize> {
    let movable = handled(trace).filter(|(other, traced)| trace.may_move(*other, &traced.queue));
    let mut others = Vec::from_iter(movable.map(|(other, _)| other));
    others.retain(|other| *other != message && !trace.follows(*other, message));
    others.sort_by_key(|other| other.abs_diff(message));
    others.truncate(PARTNERS);
    others
}

/// Returns this fault for each wait, and each message that a second instance may handle during it.
fn interruptions(trace: &Trace, fault: fn(Site, usize) -> Fault) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (site, message) in waits(trace) {
        faults.extend(partners(trace, message).into_iter().map(|other| fault(site, other)));
    }
    faults
}

fn pairs(trace: &Trace) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (message, _) in handled(trace) {
        faults.extend(partners(trace, message).into_iter().map(|other| Fault::Together(message, other)));
    }
    faults
}

/// Returns the plan of a seed, with some of the `possible` faults.
fn draw_plan(seed: u64, possible: &[Vec<Fault>]) -> Plan {
    // The scheduler draws the order of the calls from `seed`, and this uses `!seed`, so that the order does not
    // depend on the faults that a reduction removes.
    let (mut random, mut faults) = (Random::new(!seed), Vec::new());
    for _ in 0..=random.below(Plan::MAX_FAULTS as u64) {
        let Some(mut fault) = random.choose(possible).and_then(|kind| random.choose(kind)).copied() else {
            break;
        };
        // The other faults cause further calls for a message, and those can crash, too.
        if let Fault::Crash(Site::Call { call, .. }) | Fault::LeaseEnd(Site::Call { call, .. }) = &mut fault {
            *call += random.below(faults.len() as u64 + 1).min(random.below(3)) as usize;
        }
        if !faults.iter().any(|other| fault.excludes(*other)) {
            faults.push(fault);
        }
    }
    Plan { seed, faults }
}
