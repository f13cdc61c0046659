//! Tells the dead letters from before a pass from newcomers, in a queue that is sorted by priority. Does no I/O.
//!
//! A newcomer can arrive ahead of them there, and must not use up a place in their count. A redriven message that has failed
//! again is known by its mark. Any other has only its time, which has whole seconds and comes from another clock. So each
//! recent dead letter is a doubt, and lets the pass take one more beyond its count, if that one can have been overtaken.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::overrun::SKEW;
use crate::message::Message;
use crate::message::amqp::{Mark, Overtakers};
use crate::tools::conditions::{fingerprint, time_of_death};

pub(super) struct Overtaking {
    /// The marks of the copies that are redriven, and of those that move behind all others.
    pub(super) redriven: Mark,
    pub(super) put_back: Mark,
    start: SystemTime,
    /// The fingerprints of the dead letters that a plan has found before the start.
    planned: Option<Arc<HashSet<u64>>>,
    counted: Overtakers,
    /// The number and the priorities of the counted dead letters that may have been newcomers.
    doubts: u64,
    doubtful: Overtakers,
}

impl Overtaking {
    pub(super) fn new(start: SystemTime, planned: Option<Arc<HashSet<u64>>>) -> Self {
        Self {
            redriven: Mark::random(),
            put_back: Mark::random(),
            start,
            planned,
            counted: Overtakers::default(),
            doubts: 0,
            doubtful: Overtakers::default(),
        }
    }

    pub(super) fn has_doubts(&self) -> bool {
        self.doubts > 0
    }

    pub(super) fn is_own_copy(&self, message: &Message) -> bool {
        self.redriven.is_on(message) || self.put_back.is_on(message)
    }

    pub(super) fn has_priorities(&self) -> bool {
        self.counted.has_priorities()
    }

    fn is_planned(&self, message: &Message) -> bool {
        self.planned.as_ref().is_some_and(|planned| planned.contains(&fingerprint(message)))
    }

    /// Judges a dead letter within the count. A time in the future only shows that a clock is wrong. One soon after the start
    /// may, too, unless the dead letter is more urgent than one that has arrived before it.
    pub(super) fn has_overtaken(&self, message: &Message, now: SystemTime) -> bool {
        let margin = if self.counted.may_be_passed_by(message) { Duration::ZERO } else { SKEW };
        let since_start =
            time_of_death(message).filter(|at| *at <= now).and_then(|at| at.duration_since(self.start).ok());
        self.is_own_copy(message)
            || since_start.is_some_and(|time| time > margin) && !self.is_planned(message)
    }

    /// Judges a dead letter beyond the count.
    pub(super) fn was_overtaken(&self, message: &Message) -> bool {
        let is_old = time_of_death(message).is_none_or(|at| at <= self.start);
        !self.is_own_copy(message)
            && (is_old && self.doubtful.may_have_passed(message) || self.is_planned(message))
    }

    pub(super) fn note_within_count(&mut self, message: &Message) {
        self.counted.note(message);
        let age = time_of_death(message).and_then(|at| self.start.duration_since(at).ok());
        if age.is_none_or(|age| age < SKEW) {
            self.doubts += 1;
            self.doubtful.note(message);
        }
    }

    pub(super) fn note_beyond_count(&mut self) {
        self.doubts = self.doubts.saturating_sub(1);
    }
}

#[cfg(all(test, any(feature = "amqp10", feature = "rabbitmq")))]
mod tests {
    use std::collections::HashSet;
    use std::sync::Arc;
    use std::time::{Duration, SystemTime};

    use super::{Overtaking, fingerprint};
    use crate::message::Message;
    use crate::message::amqp::Properties;
    use crate::source::{Cause, DeadLetter};

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn letter(cause: &'static str, seconds: u64, priority: Option<u8>) -> Message {
        let message = Message::new("").with_metadata(Properties { priority, ..Properties::default() });
        DeadLetter::new(Cause::new(cause), 1, "orders", at(seconds)).write_to(&message)
    }

    #[test]
    fn a_newcomer_is_known_by_its_mark_or_by_a_time_that_can_be_true() {
        let pass = Overtaking::new(at(1_000), None);
        let has_overtaken = |message| pass.has_overtaken(&message, at(1_100));
        assert!(has_overtaken(pass.redriven.put_on(letter("terminal", 900, None))));
        assert!(!has_overtaken(
            Overtaking::new(at(1_000), None).redriven.put_on(letter("terminal", 900, None))
        ));
        assert_eq!(
            [1_000, 1_005, 1_061, 1_101].map(|at| has_overtaken(letter("terminal", at, None))),
            [false, false, true, false]
        );
        assert!(!has_overtaken(letter("unreadable", 1_100, None)));
    }

    #[test]
    fn a_time_soon_after_the_start_shows_a_newcomer_only_if_that_is_more_urgent_than_an_earlier_one() {
        let mut pass = Overtaking::new(at(1_000), None);
        pass.note_within_count(&letter("terminal", 900, None));
        assert!(!pass.has_overtaken(&letter("terminal", 1_005, None), at(1_010)));
        assert!(pass.has_overtaken(&letter("terminal", 1_005, Some(5)), at(1_010)));
    }

    #[test]
    fn a_planned_dead_letter_is_no_newcomer_until_it_fails_again() {
        let planned = letter("terminal", 1_090, None);
        let pass = Overtaking::new(at(1_000), Some(Arc::new(HashSet::from([fingerprint(&planned)]))));
        assert!(!pass.has_overtaken(&planned, at(1_100)) && pass.was_overtaken(&planned));
        let again = pass.redriven.put_on(planned);
        assert!(pass.has_overtaken(&again, at(1_100)) && !pass.was_overtaken(&again));
    }

    #[test]
    fn a_pass_goes_beyond_its_count_only_for_what_a_recent_dead_letter_can_have_overtaken() {
        let mut pass = Overtaking::new(at(1_000), None);
        pass.note_within_count(&letter("terminal", 900, Some(9)));
        assert!(!pass.has_doubts());
        pass.note_within_count(&letter("terminal", 1_000, Some(5)));
        assert!(pass.has_doubts() && pass.was_overtaken(&letter("terminal", 900, None)));
        assert!(!pass.was_overtaken(&letter("terminal", 1_000, Some(5))));
        assert!(!pass.was_overtaken(&letter("terminal", 1_001, None)));
        assert!(!pass.was_overtaken(&pass.redriven.put_on(letter("terminal", 1_000, None))));
        pass.note_beyond_count();
        assert!(!pass.has_doubts());
    }
}
