//! Prints the result of each test, and a summary with the failures and the slowest tests.

use std::fmt::{self, Display, Formatter};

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

pub(crate) struct Report(pub(crate) Vec<Test>);

impl Report {
    /// Returns false also if no test has run, so that a wrong filter is noticed.
    pub(crate) fn is_success(&self) -> bool {
        self.passed() > 0 && self.failures().count() == 0
    }

    fn passed(&self) -> usize {
        self.0.iter().filter(|test| matches!(test.outcome, Outcome::Passed)).count()
    }

    fn failures(&self) -> impl Iterator<Item = &Test> {
        self.0.iter().filter(|test| test.has_failed())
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
        let mut slowest = Vec::from_iter(self.0.iter().filter(|test| test.seconds > 0.0));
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
        writeln!(f, "{passed} passed, {failed} failed, {} skipped", self.0.len() - passed - failed)
    }
}
