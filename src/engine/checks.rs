//! Describes a look at the broker, and decides when the next one is due.

use std::mem::replace;
use std::time::{Duration, Instant};

use crate::clock::after;

/// The time between two looks while nothing happens.
const INTERVAL: Duration = Duration::from_secs(60);

/// The shortest time between two looks, however many calls fail.
const GAP: Duration = Duration::from_secs(5);

/// The argument of [`Driver::check`](super::Driver::check).
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Check {
    /// The operation for errors.
    pub operation: &'static str,
    /// True while the source opens. An error then reaches the caller. Later, it reaches the log and the health.
    pub is_first: bool,
}

/// The warnings of one [check](super::Driver::check). The engine logs each one when it appears, and not again while it lasts.
#[derive(Debug, Default)]
pub struct Findings {
    warnings: Vec<(&'static str, String)>,
    pub(super) blockage: Option<String>,
    /// Asks for the next look in a few seconds, to confirm a suspicion or to see the end of a fault.
    pub is_provisional: bool,
    /// The time between two looks while the source has messages, if a changed setting can harm them.
    pub busy_interval: Option<Duration>,
}

impl Findings {
    /// Adds a warning. `subject` identifies it, because its text can contain a number that changes.
    pub fn warn(&mut self, subject: &'static str, text: impl Into<String>) {
        self.warnings.push((subject, text.into()));
    }

    /// Warns that messages wait which the source cannot get. An idle consumer then counts as stalled.
    pub fn block(&mut self, subject: &'static str, text: impl Into<String>) {
        let text = self.blockage.insert(text.into()).clone();
        self.warn(subject, text);
    }
}

/// The schedule of the looks of one source. At most one look runs.
pub(super) struct CheckSchedule {
    /// The end of the last look. `None` while one runs.
    last: Option<Instant>,
    is_wanted: bool,
    busy_interval: Option<Duration>,
    /// The number of lost connections that the last look has seen. `None` if it did not reach the broker.
    lost_connections: Option<u64>,
    /// The subjects of the warnings that have been logged, and still apply.
    subjects: Vec<&'static str>,
}

impl CheckSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last: Some(now),
            is_wanted: false,
            busy_interval: None,
            lost_connections: None,
            subjects: Vec::new(),
        }
    }

    /// Returns the time of the next look. `None` while one runs. `is_busy` is true while the source has messages.
    pub(super) fn due(&self, is_busy: bool) -> Option<Instant> {
        let usual = if self.is_wanted { GAP } else { INTERVAL };
        let interval = self.busy_interval.filter(|_| is_busy).map_or(usual, |busy| busy.min(usual));
        self.last.map(|last| after(last, interval))
    }

    /// Follows the wishes of a look for the time of the next one.
    pub(super) fn schedule(&mut self, findings: &Findings) {
        self.is_wanted |= findings.is_provisional;
        self.busy_interval = findings.busy_interval;
    }

    /// Asks for a look soon. One that runs already does not count, because it may have missed the change.
    pub(super) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Notes that the broker replies. Asks for a look if a connection was lost since the last one.
    pub(super) fn reached(&mut self, lost_connections: u64) {
        self.is_wanted |= self.lost_connections.replace(lost_connections) != Some(lost_connections);
    }

    /// Notes that the broker does not reply, so the next look waits until it is [reached](Self::reached).
    pub(super) fn lose(&mut self) {
        self.lost_connections = None;
    }

    pub(super) fn begin(&mut self, lost_connections: u64) {
        (self.last, self.is_wanted, self.lost_connections) = (None, false, Some(lost_connections));
    }

    pub(super) fn end(&mut self, now: Instant) {
        self.last = Some(now);
    }

    /// Returns the texts of the warnings that are new, and the subjects of those that no longer apply.
    pub(super) fn compare(
        &mut self,
        Findings { warnings: found, .. }: Findings,
    ) -> (Vec<String>, Vec<&'static str>) {
        let mut known = replace(&mut self.subjects, found.iter().map(|(subject, _)| *subject).collect());
        let new = found.into_iter().filter(|(subject, _)| !known.contains(subject));
        let new = new.map(|(_, text)| text).collect();
        known.retain(|subject| !self.subjects.contains(subject));
        (new, known)
    }
}

#[cfg(test)]
mod tests {
    use super::{CheckSchedule, Findings};
    use crate::clock::{Clock, SystemClock};

    #[test]
    fn a_warning_is_new_only_when_it_appears() {
        let mut checks = CheckSchedule::new(SystemClock.now());
        let changes = [Some("for 1 min"), Some("for 2 min"), None, Some("again")].map(|text| {
            let mut findings = Findings::default();
            text.into_iter().for_each(|text| findings.warn("snapshot", text));
            let (new, ended) = checks.compare(findings);
            (new.concat(), ended.concat())
        });
        let expected = [("for 1 min", ""), ("", ""), ("", "snapshot"), ("again", "")];
        assert_eq!(changes, expected.map(|(new, ended)| (new.to_owned(), ended.to_owned())));
    }
}
