//! Prints the result of each test, and a summary with the failures, the time of each binary and the slowest tests.

use std::cmp::Reverse;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

/// The number of slow tests in the summary, and of lines for each failure.
const SHOWN: usize = 10;

pub(crate) enum Outcome {
    Passed,
    /// Has the output of the test.
    Failed(String),
    /// Has the reason.
    Skipped(String),
}

pub(crate) struct Test {
    pub(crate) name: String,
    pub(crate) seconds: f64,
    pub(crate) outcome: Outcome,
}

impl Test {
    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.outcome, Outcome::Failed(_))
    }
}

impl Display for Test {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { name, seconds, outcome } = self;
        match outcome {
            Outcome::Passed => write!(f, "ok     {seconds:6.1} s  {name}"),
            Outcome::Failed(output) => write!(f, "FAILED {seconds:6.1} s  {name}\n{output}"),
            Outcome::Skipped(reason) => write!(f, "skipped          {name}: {reason}"),
        }
    }
}

/// The results of one test binary.
pub(crate) struct Run {
    pub(crate) binary: String,
    pub(crate) time: Duration,
    pub(crate) tests: Vec<Test>,
}

pub(crate) struct Report(pub(crate) Vec<Run>);

impl Report {
    /// Returns false also if no test has run, so that a wrong filter is noticed.
    pub(crate) fn is_success(&self) -> bool {
        self.passed() > 0 && self.failures().count() == 0
    }

    fn tests(&self) -> impl Iterator<Item = &Test> {
        self.0.iter().flat_map(|run| &run.tests)
    }

    fn passed(&self) -> usize {
        self.tests().filter(|test| matches!(test.outcome, Outcome::Passed)).count()
    }

    fn failures(&self) -> impl Iterator<Item = &Test> {
        self.tests().filter(|test| test.has_failed())
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n==> summary")?;
        // Later tests have pushed the failures out of sight.
        for failure in self.failures() {
            for line in failure.to_string().lines().take(SHOWN) {
                writeln!(f, "{line:.400}")?;
            }
        }
        let mut runs = Vec::from_iter(&self.0);
        runs.sort_by_key(|run| Reverse(run.time));
        writeln!(f, "The time of each binary:")?;
        for Run { binary, time, tests } in runs {
            writeln!(f, "{:6.1} s  {binary}, {} tests", time.as_secs_f64(), tests.len())?;
        }
        let mut slowest = Vec::from_iter(self.tests().filter(|test| test.seconds > 0.0));
        slowest.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
        match slowest.is_empty() {
            true => writeln!(f, "No test has run. Check the filter; a slow test also needs `--ignored`.")?,
            false => writeln!(f, "The slowest tests:")?,
        }
        for Test { name, seconds, .. } in slowest.into_iter().take(SHOWN) {
            writeln!(f, "{seconds:6.1} s  {name}")?;
        }
        let passed = self.passed();
        let failed = self.failures().count();
        writeln!(f, "{passed} passed, {failed} failed, {} skipped", self.tests().count() - passed - failed)
    }
}
