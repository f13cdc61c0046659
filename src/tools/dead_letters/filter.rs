//! Decides which dead letters a command selects. Each command asks here, so all of them agree. Does no I/O.

use std::time::{Duration, SystemTime};

use super::action::Action;
use super::breakdown::is_in_group;
use crate::codec::queue::origin_of;
use crate::error::text::duration;
use crate::message::Message;
use crate::source::expiry::{EXPIRED, is_expired_letter};
use crate::source::{Cause, DeadLetter};
use crate::tools::conditions::{Conditions, any_or_none};
use crate::tools::scope::any_of;

/// A dead letter must meet each condition that is set, with any of its values.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Filter {
    pub(super) conditions: Conditions,
    pub(super) causes: Vec<String>,
    pub(super) older_than: Duration,
    pub(super) newer_than: Option<Duration>,
    /// The key of a [`CauseGroup`](super::CauseGroup).
    pub(super) group: Option<u64>,
}

impl Filter {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true if the filter names some dead letters, and not simply all.
    pub(super) fn narrows(&self) -> bool {
        let Self { conditions, causes, older_than, newer_than, group } = self;
        conditions.narrows()
            || !causes.is_empty()
            || !older_than.is_zero()
            || newer_than.is_some()
            || group.is_some()
    }

    /// Returns true if the filter names the cause `expired`, and the message has it.
    pub(super) fn asks_for_expired(&self, message: &Message) -> bool {
        self.causes.iter().any(|code| code == EXPIRED)
            && DeadLetter::of(message).is_some_and(|letter| letter.cause.code() == EXPIRED)
    }

    pub(super) fn describe(&self) -> Vec<String> {
        let Self { conditions, causes, older_than, newer_than, group } = self;
        let own = [
            any_of("cause", causes),
            group.map(|_| "the chosen cause and error".to_owned()),
            (!older_than.is_zero()).then(|| format!("older than {}", duration(*older_than))),
            newer_than.map(|age| format!("newer than {}", duration(age))),
        ];
        own.into_iter().flatten().chain(conditions.describe()).collect()
    }

    fn matches(&self, message: &Message, letter: Option<&DeadLetter>, now: SystemTime) -> bool {
        let cause = letter.map(|letter| &letter.cause);
        any_or_none(&self.causes, |code| cause.is_some_and(|cause| has_code(cause, code)))
            && self.matches_age(letter, now)
            && self.group.is_none_or(|key| is_in_group(cause, key))
            && self.conditions.matches(message, letter, cause.and_then(Cause::detail))
    }

    fn matches_age(&self, letter: Option<&DeadLetter>, now: SystemTime) -> bool {
        match letter.map(|letter| letter.at).filter(|at| *at > SystemTime::UNIX_EPOCH) {
            Some(at) => {
                let age = now.duration_since(at).unwrap_or_default();
                self.older_than <= age && self.newer_than.is_none_or(|limit| age < limit)
            }
            None => self.older_than.is_zero() && self.newer_than.is_none(),
        }
    }
}

/// Returns true if the cause has this code, or the last attempt had.
fn has_code(cause: &Cause, code: &str) -> bool {
    let starts_with = |text: &str, code| {
        text.strip_prefix(code).is_some_and(|rest: &str| rest.is_empty() || rest.starts_with(':'))
    };
    let ends_retries =
        ["retry_exhausted", "would_expire", EXPIRED].into_iter().any(|end| starts_with(cause.code(), end));
    let last = cause.detail().filter(|_| ends_retries);
    starts_with(cause.code(), code) || last.is_some_and(|last| starts_with(last, code))
}

/// A filter, with the facts of one command.
pub(super) struct Selector<'a> {
    pub(super) filter: &'a Filter,
    pub(super) queue: &'a str,
    /// True if other queues may have their dead letters in the same place.
    pub(super) may_be_shared: bool,
    pub(super) includes_unknown_origin: bool,
    pub(super) includes_expired: bool,
    /// `None` for a command that only looks.
    pub(super) action: Option<Action>,
    /// The time from which ages count. It is fixed, so that a long run selects the same as a short one.
    pub(super) now: SystemTime,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Selected,
    /// The filter does not match.
    Kept,
    /// The filter matches, but a redrive would have the message handled after its expiry.
    Expired,
    /// The message cannot be redriven, because it names another queue or none.
    Foreign,
    /// The message may belong to another queue that shares the dead-letter queue.
    Neighbour,
}

impl Selector<'_> {
    /// Returns true if the filter asks for a message with this verdict, which no command for another queue would take.
    pub(super) fn leaves_behind(&self, message: &Message, verdict: Verdict) -> bool {
        if !matches!(verdict, Verdict::Foreign | Verdict::Neighbour) {
            return false;
        }
        let letter = DeadLetter::of(message);
        let has_other_owner =
            self.may_be_shared && letter.as_ref().is_some_and(|letter| !letter.queue.is_empty());
        !has_other_owner && self.filter.matches(message, letter.as_ref(), self.now)
    }

    pub(super) fn judge(&self, message: &Message) -> Verdict {
        let letter = DeadLetter::of(message);
        let origin = letter.as_ref().map(|letter| &*letter.queue).filter(|queue| !queue.is_empty());
        let is_named = || self.filter.conditions.ids.as_ref().is_some_and(|ids| ids.contains(message.id()));
        let is_adopted = || self.includes_unknown_origin || is_named();
        match (origin.map(|queue| origin_of(queue).unwrap_or(queue) == self.queue), self.action) {
            (Some(false), _) if self.may_be_shared => Verdict::Neighbour,
            (None, Some(_)) if self.may_be_shared && !is_adopted() => Verdict::Neighbour,
            (None, Some(Action::Redrive)) if !is_adopted() => Verdict::Foreign,
            (Some(false), Some(Action::Redrive)) => Verdict::Foreign,
            _ if !self.filter.matches(message, letter.as_ref(), self.now) => Verdict::Kept,
            (_, Some(Action::Redrive)) if self.is_too_late(message) => Verdict::Expired,
            _ => Verdict::Selected,
        }
    }

    fn is_too_late(&self, message: &Message) -> bool {
        !self.includes_expired
            && is_expired_letter(message, self.now)
            && !self.filter.asks_for_expired(message)
    }
}
