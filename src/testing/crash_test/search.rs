//! Chooses the runs of a crash test, and reduces the one that fails.

use std::env::{self, VarError};
use std::sync::Arc;
use std::thread;

use super::candidates::{draw_plan, possible_faults};
use super::options::Options;
use super::panics::QuietHook;
use super::plan::Plan;
use super::report::{FailedRun, Report};
use super::run::{Outcome, Subject, run};
use super::trace::Trace;
use super::world::World;
use super::{REPLAY_VARIABLE, SEEDS_VARIABLE};

struct Search<'a, 'b> {
    subject: &'a Subject<'b>,
    options: Arc<Options>,
    baseline: Arc<Trace>,
    report: Report,
}

/// Runs the service without faults, then with each possible fault alone, and then with the faults of each seed.
pub(super) async fn search(
    subject: &Subject<'_>,
    options: Options,
    has_until: bool,
) -> Result<Report, FailedRun> {
    let (seeds, replay) =
        read_settings(&options, has_until).map_err(|cause| failure(&Plan::default(), Vec::new(), cause))?;
    let _hook = QuietHook::install();
    let mut search =
        Search { subject, options: Arc::new(options), baseline: Arc::default(), report: Report::default() };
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
    async fn check(&mut self, plan: &Plan, is_quiet: bool) -> Result<Trace, FailedRun> {
        let world = World::new(Arc::clone(&self.options), plan.clone(), Arc::clone(&self.baseline));
        let Outcome { trace, result } = run(self.subject, world, is_quiet).await;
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
