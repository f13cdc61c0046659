//! The results of a crash test.

use std::fmt;

use super::REPLAY_VARIABLE;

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
    pub(super) faults: Vec<String>,
    pub(super) cause: String,
    pub(super) seed: u64,
    pub(super) replay: String,
    /// The name of the test, if its thread has one.
    pub(super) test: Option<String>,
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
