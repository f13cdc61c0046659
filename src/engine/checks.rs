//! The types of a periodic [check](super::Driver::check) of the broker, and the schedule of such checks. Does no I/O.
//!
//! Permissions, settings and leaders change while a source is open, so its driver reads them again. `sweep.rs` runs the
//! checks.

use std::mem::replace;
use std::time::{Duration, Instant};

use crate::clock::after;

/// The time between two checks while nothing happens.
const INTERVAL: Duration = Duration::from_secs(60);

/// The shortest time between two checks, however many calls fail.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// The argument of [`Driver::check`](super::Driver::check).
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Check {
    /// The name of the operation, for the errors that the driver creates.
    pub operation: &'static str,
    /// True while the source opens, when an error fails [`Engine::open`](super::Engine::open). A later error is logged,
    /// and shows in the health of the source.
    pub is_first: bool,
}

/// The result of one [check](super::Driver::check). Start with the default, which reports nothing.
///
/// Report each warning in every check for as long as it applies. The engine logs it once when it appears, and again when
/// it is gone.
#[derive(Debug, Default)]
pub struct Findings {
    warnings: Vec<(&'static str, String)>,
    pub(super) blockage: Option<String>,
    /// Asks for the next check in a few seconds instead of a minute, to confirm a suspicion or to see the end of a fault.
    /// Default: false.
    pub is_provisional: bool,
    /// A shorter time between two checks while the source holds messages. Set it if a changed setting can harm them, as a
    /// shorter lease can. Default: none.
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

/// The schedule of the checks of one source. At most one check runs.
pub(super) struct CheckSchedule {
    /// The end of the last check. `None` while one runs.
    last: Option<Instant>,
    /// True if the next check is due after [`MIN_INTERVAL`].
    is_wanted: bool,
    busy_interval: Option<Duration>,
    /// The number of lost connections that the last check has seen. `None` if it did not reach the broker.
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

    /// Returns the time of the next check. `None` while one runs. `is_busy` is true while the source has messages.
    pub(super) fn due(&self, is_busy: bool) -> Option<Instant> {
        let usual = if self.is_wanted { MIN_INTERVAL } else { INTERVAL };
        let interval = self.busy_interval.filter(|_| is_busy).map_or(usual, |busy| busy.min(usual));
        self.last.map(|last| after(last, interval))
    }

    /// Applies what the findings ask for the time of the next check.
    pub(super) fn schedule(&mut self, findings: &Findings) {
        self.is_wanted |= findings.is_provisional;
        self.busy_interval = findings.busy_interval;
    }

    /// Asks for a check soon. One that runs already does not count, because it may have missed the change.
    pub(super) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Notes that the broker replies. Asks for a check if a connection was lost since the last one.
    pub(super) fn reached(&mut self, lost_connections: u64) {
        self.is_wanted |= self.lost_connections.replace(lost_connections) != Some(lost_connections);
    }

    /// Notes that the broker does not reply, so the next check waits until it is [reached](Self::reached).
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
