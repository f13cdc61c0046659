//! Decides which dead letters a command selects. Each command asks here, so all of them agree. Does no I/O.

use std::borrow::Cow;
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::action::Action;
use super::breakdown::{is_in_group, pattern};
use super::kinds::{kind_of, shorten};
use crate::message::{HeaderValue, Message};
use crate::operations::body::contains_any;
use crate::queue::origin_of;
use crate::source::{Cause, DeadLetter};

/// A dead letter must meet each condition that is set, with any of its values.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Filter {
    pub(super) causes: Vec<String>,
    pub(super) kinds: Vec<String>,
    pub(super) ids: Vec<String>,
    pub(super) errors: Vec<String>,
    /// Each name is a separate condition.
    pub(super) headers: Vec<(String, Option<String>)>,
    pub(super) texts: Vec<String>,
    pub(super) older_than: Duration,
    pub(super) newer_than: Option<Duration>,
    /// The key of a [`CauseGroup`](super::CauseGroup).
    pub(super) group: Option<u64>,
    pub(super) fingerprints: Option<Arc<HashSet<u64>>>,
}

impl Filter {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn matches(&self, message: &Message, letter: Option<&DeadLetter>, now: SystemTime) -> bool {
        let cause = letter.map(|letter| &letter.cause);
        let error = cause.and_then(Cause::detail);
        let is_in_error =
            |text: &String| error.is_some_and(|error| error.contains(text) || pattern(error).contains(text));
        any_or_none(&self.ids, |id| id == message.id())
            && any_or_none(&self.causes, |code| cause.is_some_and(|cause| has_code(cause, code)))
            && any_or_none(&self.kinds, |kind| kind_of(message, letter) == Some(shorten(kind)))
            && any_or_none(&self.errors, is_in_error)
            && self.matches_age(letter, now)
            && self.matches_headers(message)
            && self.group.is_none_or(|key| is_in_group(cause, key))
            && self.fingerprints.as_ref().is_none_or(|known| known.contains(&fingerprint(message)))
            // The body comes last, because it may have to be decompressed.
            && (self.texts.is_empty() || contains_any(message, &self.texts))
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

    fn matches_headers(&self, message: &Message) -> bool {
        self.headers.iter().all(|(name, _)| {
            let Some(found) = message.headers().get(name) else { return false };
            let mut values = self.headers.iter().filter(|(other, _)| other == name);
            values.any(|(_, value)| value.is_none() || value.as_deref() == scalar_text(found).as_deref())
        })
    }
}

fn any_or_none<T>(values: &[T], matches: impl Fn(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(matches)
}

/// Returns true if the cause has this code, or the last attempt had.
fn has_code(cause: &Cause, code: &str) -> bool {
    let starts_with = |text: &str, code| {
        text.strip_prefix(code).is_some_and(|rest: &str| rest.is_empty() || rest.starts_with(':'))
    };
    let last = cause.detail().filter(|_| starts_with(cause.code(), "retry_exhausted"));
    starts_with(cause.code(), code) || last.is_some_and(|last| starts_with(last, code))
}

/// Returns a header as it is typed on a command line. `None` for lists and tables.
fn scalar_text(value: &HeaderValue) -> Option<Cow<'_, str>> {
    Some(match value {
        HeaderValue::Text(text) => text.into(),
        HeaderValue::RawText(bytes) | HeaderValue::Bytes(bytes) => String::from_utf8_lossy(bytes),
        HeaderValue::Bool(value) => value.to_string().into(),
        HeaderValue::F32(number) => number.to_string().into(),
        HeaderValue::F64(number) => number.to_string().into(),
        HeaderValue::Timestamp(seconds) => seconds.to_string().into(),
        other => other.as_i64()?.to_string().into(),
    })
}

/// Returns a number that identifies a dead letter in this process. Several can have the same id.
///
/// It must be the same in each delivery and in a copy. So it leaves out the attempts, and the headers that a broker
/// writes. Two causes get their time only when the message is read.
pub(crate) fn fingerprint(message: &Message) -> u64 {
    let mut hasher = DefaultHasher::new();
    (message.id(), message.body()).hash(&mut hasher);
    if let Some(DeadLetter { cause, queue, at, .. }) = DeadLetter::of(message) {
        let at = Some(at).filter(|_| !matches!(cause.code(), "invalid_properties" | "unreadable"));
        (cause, queue, at).hash(&mut hasher);
    }
    let is_from_broker =
        |name: &str| name.starts_with("x-") && (name.contains("-death") || name.ends_with("-count"));
    let is_added = |name: &str| DeadLetter::HEADERS.contains(&name) || Message::WITHHELD.contains(&name);
    for (name, value) in message.headers().iter() {
        if let Some(text) = scalar_text(value).filter(|_| !is_added(name) && !is_from_broker(name)) {
            (name, text).hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// A filter, with the facts of one command.
pub(super) struct Selector<'a> {
    pub(super) filter: &'a Filter,
    pub(super) queue: &'a str,
    /// True if other queues may have their dead letters in the same place.
    pub(super) may_be_shared: bool,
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
        let is_named = || self.filter.ids.iter().any(|id| id == message.id());
        match (origin.map(|queue| origin_of(queue).unwrap_or(queue) == self.queue), self.action) {
            (Some(false), _) if self.may_be_shared => Verdict::Neighbour,
            (None, Some(_)) if self.may_be_shared && !is_named() => Verdict::Neighbour,
            (None, Some(Action::Redrive)) if !is_named() => Verdict::Foreign,
            (Some(false), Some(Action::Redrive)) => Verdict::Foreign,
            _ if self.filter.matches(message, letter.as_ref(), self.now) => Verdict::Selected,
            _ => Verdict::Kept,
        }
    }
}
