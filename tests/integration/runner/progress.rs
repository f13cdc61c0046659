//! Turns the output of a test binary into results.

use std::collections::BTreeMap;
use std::process::ExitStatus;

use serde::Deserialize;

use crate::report::{Outcome, Test};

/// A line of libtest's JSON output. An event of the whole binary has no name.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    event: String,
    name: String,
    exec_time: f64,
    stdout: String,
    message: String,
}

#[derive(Default)]
pub(crate) struct Progress<'a> {
    binary: &'a str,
    /// The tests that have started, with the reason if one has said that it is skipped.
    running: BTreeMap<String, Option<String>>,
    ended: Vec<Test>,
}

impl<'a> Progress<'a> {
    pub(crate) fn new(binary: &'a str) -> Self {
        Self { binary, ..Self::default() }
    }

    /// Records an event, and prints any other text. With `--nocapture`, one line can have both.
    pub(crate) fn read(&mut self, line: &str) {
        if self.note_skip(line).is_some() {
            return;
        }
        let (text, json) = line.split_at(line.find(r#"{ "type": ""#).unwrap_or(line.len()));
        match serde_json::from_str(json) {
            Ok(event) => {
                print!("{text}");
                self.record(event);
            }
            Err(_) if line.is_empty() => {}
            Err(_) => println!("{line}"),
        }
    }

    /// Reads a line such as `skipped: <test> on <harness>: <reason>`. libtest counts that test as passed.
    fn note_skip(&mut self, line: &str) -> Option<()> {
        let (test, rest) = line.strip_prefix("skipped: ")?.split_once(" on ")?;
        let (_, reason) =
            self.running.iter_mut().find(|(name, reason)| name.ends_with(test) && reason.is_none())?;
        *reason = Some(rest.split_once(": ")?.1.into());
        Some(())
    }

    fn record(&mut self, Event { event, name, exec_time, stdout, message }: Event) {
        // A child process of another test is no test.
        if name.is_empty() || name.contains("::child_that") {
            return;
        }
        let name = format!("{} {name}", self.binary);
        let outcome = match &*event {
            "started" => {
                self.running.insert(name, None);
                return;
            }
            // The test has run for a minute, and goes on.
            "timeout" => return,
            "ignored" => Outcome::Skipped(message),
            "ok" => self.running.remove(&name).flatten().map_or(Outcome::Passed, Outcome::Skipped),
            _ => Outcome::Failed(stdout + &message),
        };
        self.running.remove(&name);
        self.add(Test { name, seconds: exec_time, outcome });
    }

    fn add(&mut self, test: Test) {
        println!("{test}");
        self.ended.push(test);
    }

    /// Returns all results. Tests that have not ended count as failed, and so does a binary that fails without them.
    pub(crate) fn end(mut self, status: ExitStatus) -> Vec<Test> {
        if !status.success() && self.running.is_empty() && !self.ended.iter().any(Test::has_failed) {
            self.running.insert(self.binary.into(), None);
        }
        while let Some((name, _)) = self.running.pop_first() {
            let outcome = Outcome::Failed(format!("no result, because the binary ended with {status}"));
            self.add(Test { name, seconds: 0.0, outcome });
        }
        self.ended
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;
    use std::time::Duration;

    use super::Progress;
    use crate::report::{Report, Run};

    const PASSED: &str = r#""name": "quick", "event": "ok", "exec_time": 0.5"#;
    const KILLED: i32 = 9;

    fn report(events: &[&str], status: i32) -> Report {
        let mut progress = Progress::new("redis");
        for event in events {
            match event.starts_with('"') {
                true => progress.read(&format!(r#"text{{ "type": "test", {event} }}"#)),
                false => progress.read(event),
            }
        }
        let tests = progress.end(ExitStatus::from_raw(status));
        Report(vec![Run { binary: "redis".into(), time: Duration::from_secs(90), tests }])
    }

    #[test]
    fn the_summary_has_the_time_of_each_binary() {
        let report = report(&[PASSED, PASSED], 0);
        assert!(report.to_string().contains("\n  90.0 s  redis, 2 tests\n"), "{report}");
    }

    #[test]
    fn skipped_tests_do_not_count_as_passed() {
        let ignored = r#""name": "slow", "event": "ignored", "message": "slow""#;
        let skipped = "skipped: new on this server: too old";
        let started = r#""name": "new", "event": "started""#;
        let ended = r#""name": "new", "event": "ok""#;
        let report = report(&[PASSED, ignored, started, skipped, ended], 0);
        assert!(report.is_success());
        assert!(report.to_string().ends_with("\n1 passed, 0 failed, 2 skipped\n"), "{report}");
    }

    #[test]
    fn a_test_that_hangs_is_named() {
        let report = report(&[PASSED, r#""name": "hangs", "event": "started""#], KILLED);
        assert!(!report.is_success());
        assert!(report.to_string().contains("redis hangs\nno result"), "{report}");
    }

    #[test]
    fn a_failure_a_crash_and_a_run_without_tests_are_no_success() {
        assert!(!report(&[PASSED, r#""name": "wrong", "event": "failed""#], 0).is_success());
        assert!(!report(&[PASSED], KILLED).is_success());
        assert!(!report(&[], 0).is_success());
    }
}
